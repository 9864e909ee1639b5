"""The fine-tuning steps on rows of different lengths. The functions run on the ranks."""

from __future__ import annotations

import contextlib
import copy
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import hora.torch as hvd
import numpy
import torch
from hora.torch.divided.balancing.costs import divide_by_cost
from torch import nn

from benchmarks.goals import scaling_steps, text_lengths, worker
from benchmarks.goals.balance_models import TASKS, Rows, load_model, make_optimizer, random_rows
from benchmarks.goals.results import (
    AUTO_SHARES,
    BOTH_OPTIONS,
    DDP_ON_GLOO,
    DIVIDED,
    FIXED_SHARES,
    GROUPED,
    MASKED,
    ONE_PROCESS_MASKED,
    ONE_PROCESS_SORTED,
    REBALANCED,
    SORTED_PASSES,
    UNEQUAL_DDP,
    UNEQUAL_PARTS,
    UNPADDED,
)

WARMUP_STEPS = 2  # on the shortest rows; DDP rebuilds its buckets in the second step
SETTLING_STEPS = 10  # of shares="auto"
DDP_VARIANTS = (DDP_ON_GLOO, REBALANCED, GROUPED, UNEQUAL_DDP)
_MASK = {"mask": True}  # stands for the task's options
# The options of each variant that uses data_parallel.
OPTIONS: dict[str, dict[str, Any]] = {
    DIVIDED: {},
    UNPADDED: {},
    MASKED: _MASK,
    ONE_PROCESS_MASKED: _MASK,
    AUTO_SHARES: {"shares": "auto"},
    BOTH_OPTIONS: _MASK | {"shares": "auto"},
    **{name: {"shares": shares} for name, shares in FIXED_SHARES.items()},
}

_models: list[nn.Module] = []  # that of the current row, which outlasts its step


@dataclass(frozen=True)
class Case:
    """A model and its data."""

    model: str
    lengths: str  # a kind of text_lengths.py
    batch_size: int  # of all ranks together
    turns: int
    is_tiny: bool = False  # whether a tiny random model replaces the real one
    passes: int = 1  # the backward passes of a rank's step with batch_rebalance

    @property
    def name(self) -> str:
        return f"{self.model}, {self.lengths}, batch {self.batch_size}"

    def row_lengths(self, count: int, variant: str = "") -> list[list[tuple[int, ...]]]:
        """Returns the lengths of a variant's rows in ``count`` batches."""
        if variant == GROUPED:
            batches = text_lengths.grouped_batches(self.lengths, self.batch_size, count)
            return [list(zip(batch)) for batch in batches]
        rows = text_lengths.random_rows(self.lengths, self.batch_size, count)
        return list(map(text_lengths.evened, rows)) if variant == UNPADDED else rows

    def warmup_lengths(self) -> list[list[tuple[int, ...]]]:
        """Returns the lengths of the rows that precede the timed batches."""
        row = tuple(text_lengths.MIN_LENGTH for _ in self.row_lengths(1)[0][0])
        return [[row] * self.batch_size] * WARMUP_STEPS


Step = Callable[[Case, Rows], None]


def _loss_function(name: str, model: Any, variant: str = "") -> Callable[[Rows], Any]:
    if (options := OPTIONS.get(variant)) is None:
        return TASKS[name].make_loss(model, lambda function: function)
    options = options | TASKS[name].mask_options if "mask" in options else options
    return TASKS[name].make_loss(model, hvd.data_parallel(**options))


def _pieces_of(case: Case, variant: str, rows: Rows, rank: int, ranks: int) -> list[Rows]:
    """Returns the rows that a rank pads and computes together."""
    lengths = list(map(TASKS[case.model].positions, rows))
    if variant == REBALANCED:
        from transformers.trainer_pt_utils import BatchRebalanceSampler as Sampler

        sampler = Sampler(lengths, len(rows), ranks, case.passes, shuffle=False, rank=rank)
        return [[rows[index] for index in piece] for piece in sampler]
    if variant == MASKED:
        order, runs = divide_by_cost([lengths], [1], [1.0] * ranks, None)
        indices = iter(order)
        pieces = [(owner, [rows[next(indices)] for _ in range(size)]) for owner, size in runs]
        return [piece for owner, piece in pieces if owner == rank]
    if variant == ONE_PROCESS_SORTED:
        ordered, size = sorted(rows, key=TASKS[case.model].positions), len(rows) // SORTED_PASSES
        return [ordered[first : first + size] for first in range(0, len(rows), size)]
    if variant == UNEQUAL_DDP:
        first = sum(UNEQUAL_PARTS[:rank])
        return [rows[first : first + UNEQUAL_PARTS[rank]]]
    return [rows[rank::ranks]]


def _make_step(variant: str, name: str, module: nn.Module) -> tuple[Step, torch.optim.Optimizer]:
    optimizer = make_optimizer(module)
    model, optimizer = scaling_steps.distribute(module, optimizer, gradient_as_bucket_view=True)
    loss_of = _loss_function(name, model, variant)
    rank, ranks = (worker.rank, worker.size) if variant in DDP_VARIANTS else (0, 1)
    no_sync = getattr(model, "no_sync", contextlib.nullcontext)

    def step(case: Case, rows: Rows) -> None:
        pieces = [rows] if variant in OPTIONS else _pieces_of(case, variant, rows, rank, ranks)
        terms = TASKS[name].loss_terms
        for piece in pieces:
            # This weight gives the gradients of the whole batch.
            weight = ranks * sum(map(terms, piece)) / sum(map(terms, rows))
            with contextlib.nullcontext() if piece is pieces[-1] else no_sync():
                (loss_of(piece) * weight).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step, optimizer


def prepare(case: Case, variant: str, threads: int = 1) -> None:
    """Selects the step of a variant after its warmup. Each step takes the next batch."""
    _models[:] = [module := load_model(case.model, case.is_tiny)]
    torch.set_num_threads(threads)
    step, optimizer = _make_step(variant, case.model, module)
    if OPTIONS.get(variant, {}).get("shares") == "auto":
        # These steps are consecutive, because the turns of other variants count as a rank's work.
        initial = copy.deepcopy(module.state_dict())
        for rows in random_rows(case.model, module, case.row_lengths(SETTLING_STEPS)):
            step(case, rows)
        module.load_state_dict(initial)
        optimizer.state.clear()
        del initial
    lengths = [*case.warmup_lengths(), *case.row_lengths(case.turns, variant)]
    batches = iter(random_rows(case.model, module, lengths))
    for _ in range(WARMUP_STEPS):
        step(case, next(batches))
    scaling_steps.select_training(lambda: step(case, next(batches)), module)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak of the resident memory


def time_passes(case: Case, counts: Sequence[int]) -> list[list[float]]:
    """Returns the times of ``batch_rebalance`` on each batch, for each number of passes."""
    _models[:] = [module := load_model(case.model, case.is_tiny)]
    step, _ = _make_step(REBALANCED, case.model, module)
    for rows in random_rows(case.model, module, case.warmup_lengths()):
        step(case, rows)
    seconds: dict[int, list[float]] = {count: [] for count in counts}
    batches = random_rows(case.model, module, case.row_lengths(case.turns))
    for index, rows in enumerate(batches):
        for count in counts[:: -1 if index % 2 else 1]:
            start = time.perf_counter()
            step(replace(case, passes=count), rows)
            seconds[count].append(time.perf_counter() - start)
    return list(seconds.values())


def peak_megabytes() -> float:
    """Returns the peak of this process's resident memory since ``prepare``."""
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) * 1024 / 1e6


def save_weights(path: str) -> None:
    torch.save([each.detach() for each in _models[0].parameters()], path)


def distance_from(path: str) -> float:
    """Returns the largest difference between a weight and the saved one.

    It is relative for weights above 1, because the last bit of T5's largest ones exceeds a step.
    With ReLU, the largest hundredth of each tensor's differences does not count. Rounding can
    switch a unit on or off, and AdamW then moves its weights by most of a step, also under DDP.
    """
    share = 0.99 if any(isinstance(each, nn.ReLU) for each in _models[0].modules()) else 1
    pairs = zip(_models[0].parameters(), torch.load(path, mmap=True), strict=True)
    distances = ((own.detach() - saved).abs() / saved.abs().clamp(min=1) for own, saved in pairs)
    return float(numpy.max([numpy.quantile(each.numpy(), share) for each in distances]))


def prepare_pieces(case: Case) -> None:
    """Loads and warms up the model for ``time_pieces``."""
    _models[:] = [module := load_model(case.model, case.is_tiny)]
    rows = random_rows(case.model, module, case.warmup_lengths())[0]
    _loss_function(case.model, module)(rows).backward()


def time_pieces(case: Case, variant: str, turn: int, ranks: int) -> list[float]:
    """Returns the times of the forward and backward passes of some ranks of a larger job.

    The real ranks divide the ranks of that job among them, and do not communicate.
    """
    (module,) = _models
    loss_of = _loss_function(case.model, module)
    (rows,) = random_rows(case.model, module, [case.row_lengths(case.turns)[turn]])
    seconds = []
    for rank in range(worker.rank, ranks, worker.size):
        pieces = _pieces_of(case, variant, rows, rank, ranks)
        module.zero_grad()
        start = time.perf_counter()
        sum(map(loss_of, pieces)).backward()
        seconds.append(time.perf_counter() - start)
    return seconds
