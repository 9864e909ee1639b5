"""Training loops with wrap_optimizer, and the work of their steady steps, on the default device."""

from __future__ import annotations

import os
import sys
import weakref
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import hora
import hora.torch as hvd
import torch
from hora import _core
from hora.torch.divided.gradients import backward
from torch import nn

_PACKAGE = os.path.dirname(hora.__file__)
_WARMUP_STEPS = 5


class Training:
    """A model with four parameters and one normalization layer per block."""

    def __init__(self, blocks, overlap=None):
        torch.manual_seed(0)
        layers = (nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(blocks))
        self.model = nn.Sequential(*layers)
        self.overlap = overlap
        self.optimizer = self.wrap(self.model.parameters())
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 100)
        self.scaler = torch.amp.GradScaler(torch.get_default_device().type, init_scale=4)
        self.steps = 0

    def wrap(self, parameters):
        optimizer = torch.optim.SGD(parameters, lr=1e-3)
        # The comparison of the replicas is rare, and on a GPU it ends in an unknown later step.
        return hvd.wrap_optimizer(optimizer, self.model, overlap=self.overlap, check_replicas=False)

    def loss(self, model=None):
        inputs = torch.arange(12.0).view(3, 4).add(hvd.rank() + self.steps).sin()
        return (model or self.model)(inputs).cos().mean()

    def run(self, loop):
        getattr(self, loop)()
        self.steps += 1

    def finish(self):
        self.optimizer.step()
        self.optimizer.zero_grad()

    def plain(self):
        self.loss().backward()
        self.finish()

    def scheduler_and_model_zero_grad(self):
        self.loss().backward()
        self.optimizer.step()
        self.model.zero_grad()
        self.scheduler.step()

    def no_sync(self):
        with self.optimizer.no_sync():
            self.loss().backward()
        self.plain()

    def accumulation(self):
        self.loss().backward()
        self.plain()

    def clipping(self):
        self.loss().backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1e-3)
        self.finish()

    def weights(self):
        self.optimizer.set_weight(1 + hvd.rank() + self.steps)
        self.plain()

    def frozen_half(self):
        self.model[::2].requires_grad_(False)
        self.plain()

    def frozen_end(self):
        self.model[1:].requires_grad_(False)
        self.plain()

    def half_outside_the_optimizer(self):
        if not self.steps:
            self.model[::2].requires_grad_(False)
            self.optimizer = self.scheduler = None
            self.optimizer = self.wrap(self.model[1::2].parameters())
        self.plain()

    def unused_block(self):
        self.loss(self.model[1:]).backward()
        self.finish()

    def two_optimizers(self):
        if not self.steps:
            self.optimizer = self.scheduler = None
            self.optimizer = self.wrap(self.model[::2].parameters())
            self.second = self.wrap(self.model[1::2].parameters())
        self.plain()
        self.second.step()
        self.second.zero_grad()

    def scaler_step(self, between=None):
        self.scaler.scale(self.loss()).backward()
        if between:
            self.scaler.unscale_(self.optimizer)
            between()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()

    def unscale_and_clip(self):
        self.scaler_step(lambda: nn.utils.clip_grad_norm_(self.model.parameters(), 1e-3))


def warmed_up(loop, blocks, overlap=None):
    training = Training(blocks, overlap)
    for _ in range(_WARMUP_STEPS):
        training.run(loop)
    return training


def python_lines(loop, blocks, overlap=None):
    """Returns how many lines each function of hora runs in a steady step."""
    training = warmed_up(loop, blocks, overlap)
    # While a result of another test's divided call exists, each backward pass checks its graph.
    no_calls = mock.patch.object(backward, "_live_calls", weakref.WeakSet())
    with no_calls, torch.autograd.set_multithreading_enabled(False), traced() as lines:
        training.run(loop)
    return lines


def votes(loop, overlap=None):
    """Returns the number of votes in a steady step."""
    training = warmed_up(loop, 2, overlap)
    with mock.patch.object(_core, "Vote", side_effect=_core.Vote) as vote:
        training.run(loop)
    return vote.call_count


@contextmanager
def traced():
    """Returns a context that counts the lines that each function of hora runs on this thread."""
    lines = Counter()

    def trace(frame, _event, _argument):
        code = frame.f_code
        if not code.co_filename.startswith(_PACKAGE):
            return None
        lines[f"{os.path.basename(code.co_filename)}:{code.co_firstlineno} {code.co_name}"] += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield lines
    finally:
        sys.settrace(before)
