"""The program that each rank of ``hora bench`` runs. Rank 0 prints the results as JSON lines.

Usage: python -m hora.cli.bench.worker OPTIONS_AS_JSON
"""

from __future__ import annotations

import json
import statistics
import sys
import time
import warnings
from collections.abc import Iterator
from typing import Any

import torch

import hora.torch as hvd
from hora.cli.bench.collectives import (
    Collective,
    GlooLibrary,
    HoraLibrary,
    Library,
    bus_factor,
    random_values,
)
from hora.cli.bench.options import min_elements

ROUNDS = 5  # The libraries are interleaved in each round.


class BenchCase:
    """One library's in-place or out-of-place call, and its measurements."""

    def __init__(self, library: Library, collective: Collective, in_place: bool) -> None:
        self._library = library
        self._collective = collective
        self._in_place = in_place
        self._source = collective.source(hvd.rank(), hvd.size())
        self._target = collective.target(hvd.size())
        if in_place:
            self._target = library.empty(collective.count, collective.dtype)
            self._target.copy_(self._source)
        self.call = library.call(collective, self._source, self._target, in_place)
        self.times_us: list[float] = []  # One per round.
        self.wrong = 0

    def check(self) -> None:
        """Counts the wrong elements of one call, and then selects the input of the timed calls."""
        result = self.call() if self.call else None
        output = self._target if result is None else result
        self.wrong = self._collective.count_wrong(output, hvd.rank(), hvd.size())
        self._source.copy_(random_values(len(self._source), self._source.dtype, hvd.rank()))

    def run(self, iterations: int, keep: bool) -> None:
        """Times back-to-back calls after a barrier, and records the mean if ``keep`` is true."""
        call = self.call or (lambda: None)
        limit = self._collective.calls_per_input(hvd.size()) if self._in_place else None
        calls_per_input = limit or max(1, iterations)
        spent_s = 0.0
        for done in range(0, iterations, calls_per_input):
            if self._in_place:
                self._target.copy_(self._source)
            if done == 0:
                self._library.barrier()
            begin = time.perf_counter()
            for _ in range(min(calls_per_input, iterations - done)):
                call()
            spent_s += time.perf_counter() - begin
        if keep:
            self.times_us.append(spent_s * 1e6 / max(1, iterations))

    def metrics(self) -> dict[str, float]:
        """Returns the median of the slowest rank's times, the bandwidths and the error count."""
        times = hvd.allreduce(
            torch.tensor(self.times_us, dtype=torch.float64), name="bench.times", op=hvd.Max
        )
        wrong = hvd.allreduce(torch.tensor([self.wrong]), name="bench.wrong", op=hvd.Sum)
        time_us = statistics.median(times.tolist())
        algbw = self._collective.nbytes / time_us / 1e3
        return {
            "time_us": time_us,
            "algbw_GBps": algbw,
            "busbw_GBps": algbw * bus_factor(self._collective.op, hvd.size()),
            "wrong": int(wrong.item()),
        }


def measure(
    libraries: dict[str, Library], collective: Collective, iterations: int, warmup: int
) -> dict[str, dict[str, Any]]:
    """Returns each library's ``out_of_place`` and ``in_place`` metrics, where supported."""
    cases: dict[tuple[str, bool], BenchCase] = {}
    for name, library in libraries.items():
        for in_place in (False, True) if collective.can_be_in_place else (False,):
            case = BenchCase(library, collective, in_place)
            if case.call:  # The library supports it.
                cases[name, in_place] = case
    for case in cases.values():
        case.check()
        case.run(warmup, keep=False)
    for _ in range(ROUNDS):
        for case in cases.values():
            case.run(iterations, keep=True)
    results: dict[str, dict[str, Any]] = {name: {} for name in libraries}
    for (name, in_place), case in cases.items():
        results[name]["in_place" if in_place else "out_of_place"] = case.metrics()
    return results


def run_benchmarks(options: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Runs all requested benchmarks and yields their results."""
    libraries: dict[str, Library] = {"hora": HoraLibrary(options["zero_copy"])}
    if options["peers"] == "gloo":
        # torch deprecates these function names, but older versions lack the replacements.
        warnings.filterwarnings("ignore", category=FutureWarning, module="torch")
        torch.distributed.init_process_group("gloo")
        libraries["gloo"] = GlooLibrary()
    dtype: torch.dtype = getattr(torch, options["dtype"])
    for op in options["operations"]:
        unit = min_elements(op, hvd.size())
        for nbytes in options["sizes"]:
            count = nbytes // dtype.itemsize
            count -= count % unit
            if count == 0:
                yield {"skipped": f"{op} of {nbytes} bytes: the minimum is {unit * dtype.itemsize}"}
                continue
            collective = Collective(op, count, dtype, options["op"])
            rows = measure(libraries, collective, options["iters"], options["warmup"])
            for name, row in rows.items():
                yield _make_record(collective, name, row)
    if "gloo" in libraries:
        torch.distributed.destroy_process_group()


def _make_record(collective: Collective, library: str, row: dict[str, Any]) -> dict[str, Any]:
    return {
        "library": library,
        "collective": collective.op,
        "ranks": hvd.size(),
        "bytes": collective.nbytes,
        "count": collective.count,
        "dtype": str(collective.dtype).removeprefix("torch."),
        "redop": collective.reduction if collective.reduces else "none",
        "root": 0 if collective.op == "broadcast" else -1,
        **row,
    }


def main() -> None:
    """Runs one rank."""
    torch.set_num_threads(1)
    hvd.init()
    for record in run_benchmarks(json.loads(sys.argv[1])):
        if hvd.rank() == 0:
            print(json.dumps(record), flush=True)
    hvd.shutdown()


if __name__ == "__main__":
    main()
