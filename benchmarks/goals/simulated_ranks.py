"""Runs ``parallel_loader`` and a divided call as rank 0 of a large job, in a job with one rank."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import hora.torch as hvd
import torch
from hora import runtime
from hora.torch.operations.submission import GatherResult
from hora.torch.parallel_loading import exchange
from hora.torch.parts import rows
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.goals import parallel_loader_steps as steps
from benchmarks.goals.results import CALL, NEXT, PARALLEL_DIVIDED


class SimulatedRanks:
    """Replaces the allgathers. Each rank sends what this one sends."""

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._transfer_s = 0.0

    def cpu_s(self) -> float:
        """Returns the CPU time of this thread, without that of the allgathers."""
        return time.thread_time() - self._transfer_s

    @contextmanager
    def installed(self) -> Iterator[None]:
        with (
            mock.patch.object(runtime, "size", self._size),
            mock.patch.object(exchange, "run_gathering", self._gather),
            mock.patch.object(rows, "run_group_gathering", self._gather_group),
        ):
            yield

    def _size(self) -> int:
        return self._ranks

    def _gather(self, _name: str, tensor: torch.Tensor, _options: Any) -> GatherResult:
        start = time.thread_time()
        result = GatherResult(torch.cat([tensor] * self._ranks), [len(tensor)] * self._ranks)
        self._transfer_s += time.thread_time() - start
        return result

    def _gather_group(self, name: str, tensors: list[torch.Tensor], options: Any) -> list[Any]:
        return [self._gather(name, each, options) for each in tensors]


def times_per_step(ranks: int, task: steps.Task, folder: str) -> dict[str, float]:
    """Returns the mean CPU time of ``next`` and of the call in a pass, after one untimed step.

    The time of ``next`` includes the start of the pass, but not the start of the workers.
    """
    simulation = SimulatedRanks(ranks)
    batch_size = task.rows * ranks
    dataset = steps.Photographs(folder, task, task.steps * batch_size)
    loader = steps.make_loader(PARALLEL_DIVIDED, dataset, batch_size, **steps.ONE_WORKER)
    model = hvd.data_parallel(steps.Classifier())
    times = {NEXT: 0.0, CALL: 0.0}
    with simulation.installed():
        model(next(iter(loader))[0])
        start = simulation.cpu_s()
        for images, labels in loader:
            loaded = simulation.cpu_s()
            scores = model(images)
            times[NEXT] += loaded - start
            times[CALL] += simulation.cpu_s() - loaded
            if not len(scores) == len(labels) == batch_size:
                raise AssertionError(f"the call has returned {len(scores)} of {batch_size} rows")
            del scores  # its memory belongs to the transfer
            start = simulation.cpu_s()
    return {name: each / task.steps for name, each in times.items()}


def ddp_time_per_step(ranks: int, task: steps.Task, folder: str) -> float:
    """Returns the mean CPU time of ``next`` with a ``DistributedSampler``, in such a pass."""
    dataset = steps.Photographs(folder, task, task.steps * task.rows * ranks)
    sampler = DistributedSampler(dataset, ranks, 0)
    loader = DataLoader(dataset, task.rows, sampler=sampler, **steps.ONE_WORKER)
    next(iter(loader))
    start = time.thread_time()
    for _ in loader:
        pass
    return (time.thread_time() - start) / task.steps
