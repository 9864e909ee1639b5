"""Random operations, layouts, streams, releases and allocations give the results of one process.

All ranks make the same random choices. Sleep kernels delay the streams, so that a missing wait, or
memory that is reused too early, changes a value. The simulator also reports the race itself.
"""

from __future__ import annotations

import os
import random
from dataclasses import dataclass

import pytest
import torch

pytestmark = [pytest.mark.depends_on_backend, pytest.mark.depends_on_size]
IS_SIMULATED = "CUDA_SIMULATOR_DIRECTORY" in os.environ
SEEDS = range(3 if IS_SIMULATED else 8)
ACTIONS = 250 if IS_SIMULATED else 1000
DELAY_CYCLES = 200_000 if IS_SIMULATED else 4_000_000  # a few milliseconds
COLUMNS = 64 if IS_SIMULATED else 1024
LAYOUTS = ("contiguous", "strided", "transposed")
KINDS = (
    *("allreduce", "allreduce_", "broadcast", "broadcast_", "grouped_allreduce_"),
    *("allgather", "alltoall", "reducescatter"),
)


@dataclass
class Pending:
    label: str
    handle: object
    expected: torch.Tensor  # on the CPU
    operands: list[torch.Tensor]  # the script's references, which it may drop


class Program:
    """One rank's random sequence of actions."""

    def __init__(self, hvd, seed: int) -> None:
        self._hvd = hvd
        self._random = random.Random(seed)
        self._streams = [torch.cuda.current_stream(), torch.cuda.Stream(), torch.cuda.Stream()]
        self._pending: list[Pending] = []
        self._bystanders: list[tuple[str, torch.Tensor, torch.Tensor]] = []
        self._checks: list[tuple[str, torch.Tensor, torch.Tensor]] = []
        self._number = 0

    def run(self) -> list[str]:
        """Returns the labels of the tensors that have wrong values."""
        actions = [self._submit, self._wait, self._release, self._allocate, self._delay]
        for self._number in range(ACTIONS):
            with torch.cuda.stream(self._random.choice(self._streams)):
                self._random.choices(actions, weights=[3, 4, 2, 4, 2])[0]()
        while self._pending:
            self._wait()
        torch.cuda.synchronize()
        checks = self._checks + self._bystanders
        assert len(checks) > ACTIONS // 4
        return [label for label, actual, expected in checks if not actual.cpu().equal(expected)]

    def _values(self, rank: int, rows: int, device: str) -> torch.Tensor:
        """Returns small integers that depend on the action, the rank and the position."""
        positions = torch.arange(rows * COLUMNS, device=device).view(rows, COLUMNS)
        return (positions % 251 + (self._number + 1000 * rank)).float()

    def _operand(self, layout: str, rows: int) -> torch.Tensor:
        if layout == "strided":
            memory = torch.empty(rows, COLUMNS, 2, device="cuda")[..., 0]
        elif layout == "transposed":
            memory = torch.empty(COLUMNS, rows, device="cuda").t()
        else:
            memory = torch.empty(rows, COLUMNS, device="cuda")
        return memory.copy_(self._values(self._hvd.rank(), rows, "cuda"))

    def _submit(self) -> None:
        hvd, rank, size = self._hvd, self._hvd.rank(), self._hvd.size()
        kind, layout = self._random.choice(KINDS), self._random.choice(LAYOUTS)
        # splits[sender][receiver]. Few different sizes make the allocator reuse its blocks.
        splits = [[2] * size] * size
        if kind in ("allgather", "alltoall"):
            splits = [self._random.choices([0, 2, 4], k=size) for _ in range(size)]
        inputs = [self._values(sender, sum(splits[sender]), "cpu") for sender in range(size)]
        operands = [self._operand(layout, sum(splits[rank]))]
        start = getattr(hvd, kind.removesuffix("_") + "_async" + "_" * kind.endswith("_"))
        if kind == "allgather":
            handle, expected = start(operands[0]), torch.cat(inputs)
        elif kind == "alltoall":
            handle = start(operands[0], splits[rank])
            expected = torch.cat([x.split(splits[sender])[rank] for sender, x in enumerate(inputs)])
        elif kind == "reducescatter":
            handle, expected = start(operands[0], op=hvd.Sum), sum(inputs).chunk(size)[rank]
        elif kind.startswith("broadcast"):
            root = self._random.randrange(size)
            handle, expected = start(operands[0], root), inputs[root]
        elif kind.startswith("grouped"):
            operands.append(self._operand(self._random.choice(LAYOUTS), 2 * size))
            handle, expected = start(operands, op=hvd.Sum), sum(inputs).repeat(2, 1)
        else:
            handle, expected = start(operands[0], op=hvd.Sum), sum(inputs)
        label = f"action {self._number}: {kind}, {layout}"
        self._pending.append(Pending(label, handle, expected, operands))

    def _wait(self) -> None:
        """Reads a result on the current stream. The handle may stay for a further wait."""
        if not self._pending:
            return
        index = self._random.randrange(len(self._pending))
        pending = self._pending[index] if self._random.random() < 0.3 else self._pending.pop(index)
        if self._random.random() < 0.5:
            self._delay()
        result = pending.handle.wait()
        if isinstance(result, tuple):  # an alltoall also returns the splits
            result = result[0]
        parts = result if isinstance(result, list) else [result]
        self._checks.append((pending.label, torch.cat(parts), pending.expected))

    def _release(self) -> None:
        if self._pending:
            self._random.choice(self._pending).operands.clear()

    def _allocate(self) -> None:
        """Fills new tensors that no operation may change, on every stream."""
        rows = self._random.choice([2, 4]) * self._hvd.size()
        for stream in self._streams:
            with torch.cuda.stream(stream):
                bystander = torch.full((rows, COLUMNS), -1.0, device="cuda")
            label = f"action {self._number}: an unrelated tensor"
            self._bystanders.append((label, bystander, torch.full((rows, COLUMNS), -1.0)))

    def _delay(self) -> None:
        torch.cuda._sleep(DELAY_CYCLES)


@pytest.mark.parametrize("seed", SEEDS)
def test_results_equal_those_of_one_process_and_other_tensors_are_unchanged(hvd, seed):
    torch.cuda.empty_cache()  # so that a new tensor gets the memory of a recently released one
    assert Program(hvd, seed).run() == []
