"""The functions that test_hosts_overlap.py runs on each rank."""

from __future__ import annotations

import io
from contextlib import redirect_stderr

import hora.torch as hvd
import torch
from torch import nn

NUMEL = 4096
STEPS = 3
KINDS = {
    "plain": lambda: {},
    "groups": lambda: {"groups": 2},
    "Int8": lambda: {"compression": hvd.Int8()},
    "fp16": lambda: {"compression": hvd.Compression.fp16},
    "ShardedUpdate": lambda: {"algorithm": hvd.ShardedUpdate()},
    "float16": lambda: {},
}


def _make(kind, **options):
    dtype = torch.float16 if kind == "float16" else torch.float32
    parameters = [nn.Parameter(torch.zeros(NUMEL, dtype=dtype)) for _ in range(4)]
    sgd = torch.optim.SGD(parameters, lr=1.0)
    return parameters, hvd.DistributedOptimizer(sgd, **KINDS[kind](), **options)


def _loss(parameters, after_last=lambda _: None):
    """Returns a loss whose gradients, rank + 1, arrive from the last parameter to the first."""
    hidden = parameters[0] + parameters[1] + parameters[2]
    hidden.register_hook(after_last)
    return (hidden + parameters[3]).mul(hvd.rank() + 1.0).sum()


def submitted_in_backward(kind, is_weighted):
    """Returns the gradients submitted during each backward pass, and a parameter's last value."""
    parameters, optimizer = _make(kind)

    def wait_for_weights(_):
        if (mean := optimizer._reducer._reductions._factor._mean) is not None:
            mean.wait()

    counts = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        if is_weighted:
            optimizer.set_weight(1000.0 * (hvd.rank() == 1))
        before = hvd.metrics()["submitted_bytes"]
        _loss(parameters, wait_for_weights).backward()
        element_bytes = 2 if kind in ("fp16", "float16") else 4
        counts.append((hvd.metrics()["submitted_bytes"] - before) // (NUMEL * element_bytes))
        optimizer.step()
    return counts, parameters[0].detach().float().mean().item()


def backward_in_turns():
    """Returns a parameter's value. A hook that waited for the other ranks' weights would stall."""
    parameters, optimizer = _make("fp16")
    optimizer.set_weight(1000.0 * (hvd.rank() == 1))
    for rank in range(hvd.size()):
        if rank == hvd.rank():
            _loss(parameters).backward()
        hvd.barrier()
    optimizer.step()
    return parameters[0].detach().mean().item()


def read_on_one_rank():
    """Returns a parameter's value. Rank 0 reduces before the step that selects the codec."""
    parameters, optimizer = _make("plain", compression="auto")
    _loss(parameters).backward()
    if hvd.rank() == 0:
        list(optimizer.param_groups[0]["params"])
    optimizer.step()
    return parameters[0].detach().mean().item()


def restore_in_accumulation():
    """Returns a parameter's value after a step whose first backward pass comes from a commit."""
    parameters, optimizer = _make("plain", backward_passes_per_step=2)
    state = hvd.elastic.TorchState(optimizer=optimizer)
    _loss(parameters).backward()
    state.save()
    _loss(parameters).backward()
    state.restore()
    _loss(parameters).backward()
    optimizer.step()
    return parameters[0].detach().mean().item()


def join_after_backward(kind, is_weighted, others, overlap):
    """Returns a parameter's value after a join and one more step. Rank 2 joins without a step."""
    parameters, optimizer = _make(kind, overlap=overlap)
    if is_weighted:
        optimizer.set_weight(8.0)
    _loss(parameters).backward()
    optimizer.step()
    optimizer.zero_grad()
    if others == "compare first":
        optimizer.synchronize()
    if hvd.rank() == 2:
        _loss(parameters).backward()
    else:
        if others == "compare first":
            optimizer.synchronize()
        for _ in range(2):
            if others != "one is idle" or hvd.rank() == 0:
                _loss(parameters).backward()
            hvd.allreduce(torch.ones(1), name="loss")
            optimizer.step()
            optimizer.zero_grad()
    hvd.join()
    optimizer.step()  # rank 2 still has its local gradient
    return parameters[0].detach().mean().item()


def join_in_first_step(joining):
    """Returns a parameter's value after one step, from which these ranks join after backward()."""
    parameters, optimizer = _make("plain")
    _loss(parameters).backward()
    if hvd.rank() not in joining:
        optimizer.step()
    hvd.join()
    return parameters[0].detach().mean().item()


def clip_unseen(kind, how, first_step=0):
    """Returns the values of a parameter whose local gradients are clipped to 1."""
    parameters, optimizer = _make(kind)
    parameter = parameters[0]
    parameter.grad = torch.zeros(NUMEL)
    alias = parameter.grad.data

    def clip(_):
        parameter.grad.data.clamp_(-1, 1)

    if how == "hook":
        parameter.register_post_accumulate_grad_hook(clip)
    for step in range(STEPS):
        optimizer.zero_grad(set_to_none=False)
        (10 * _loss(parameters)).backward()
        if how == "alias":
            alias.clamp_(-1, 1)
        elif how == "after a read" and step >= first_step and parameter.grad.numel():
            clip(parameter)
        optimizer.step()
    return parameter.detach().unique().tolist()


def log_gradients(logged_steps, steps):
    """Returns rank 0's logged norms, and the gradients submitted in each pass and each step."""
    parameters, optimizer = _make("plain")
    norms = []
    counts = []
    for step in range(steps):
        optimizer.zero_grad()
        in_backward = _count_submitted(_loss(parameters).backward)
        if step in logged_steps and hvd.rank() == 0:
            norms.append(parameters[0].grad.norm().item())
        counts.append((in_backward, _count_submitted(optimizer.step)))
    return norms, counts


def change_gradients(changed_steps, steps):
    """Returns what the rank prints, and the gradients submitted in each pass and each step."""
    parameters, optimizer = _make("plain")
    counts = []
    with redirect_stderr(io.StringIO()) as printed:
        for step in range(steps):
            optimizer.zero_grad()
            in_backward = _count_submitted(_loss(parameters).backward)
            if step in changed_steps and hvd.rank() == 1:
                parameters[2].grad.data.mul_(2)
            counts.append((in_backward, _count_submitted(optimizer.step)))
    return printed.getvalue(), counts


def read_bucket_views():
    """Returns the gradients submitted during the last backward pass, and a value after it."""
    parameters, optimizer = _make("plain", gradient_as_bucket_view=True)
    for _ in range(2):
        optimizer.zero_grad()
        count = _count_submitted(_loss(parameters).backward)
        hvd.barrier()
        value = parameters[0].grad.mean().item()
        optimizer.step()
    return count, value


def restore_with_an_idle_rank(kind):
    """Returns a parameter's value after a step that follows a pass with other weights."""
    parameters, optimizer = _make(kind)
    optimizer.set_weight(1.0)
    state = hvd.elastic.TorchState(optimizer=optimizer)
    state.save()
    if hvd.rank() != 2:
        _loss(parameters).backward()
    state.restore()
    optimizer.set_weight(5.0 * (hvd.rank() == 1))
    _loss(parameters).backward()
    optimizer.step()
    return parameters[0].detach().mean().item()


def compress_with_state():
    """Returns how often a user-defined compressor runs in a step that changes a gradient."""
    calls = []

    class Counting(hvd.Compression.fp16):
        @staticmethod
        def compress(tensor):
            calls.append(None)
            return tensor, None

    parameters, optimizer = _make("plain", compression=Counting)
    _loss(parameters).backward()
    parameters[0].grad.data.mul_(2)
    optimizer.step()
    return len(calls)


def _count_submitted(call):
    before = hvd.metrics()["submitted_bytes"]
    call()
    return (hvd.metrics()["submitted_bytes"] - before) // (4 * NUMEL)
