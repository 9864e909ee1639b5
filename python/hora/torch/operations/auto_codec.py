"""Implements ``compression="auto"`` by timing an allreduce with each candidate codec."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence

import torch

from hora import _core
from hora.codecs import Codec, Int4, Int8
from hora.core.ops import ReduceOp
from hora.torch.operations.default_codec import default_codec
from hora.torch.operations.submission import start_in_place
from hora.torch.operations.validation import ALLREDUCE, Options, with_codec

_logger = logging.getLogger("hora.torch")

_CODECS = Int8(), Int4()  # most accurate first
_MIN_SPEEDUP = 1.1  # a less accurate codec must be faster by this factor
_PROBE_NUMEL = 1 << 18
_ROUNDS = 4  # only the fastest round is used
_job_choice = -1  # for --compress auto: 1 for Int8, 0 for no codec, -1 before the measurement


def fastest_codec(options: Options) -> Codec | None:
    """Returns the fastest codec for an allreduce with ``options``, or None for no compression.

    A collective over the process set; all members get the same result, and the first member logs
    the timings. Takes a fraction of a second on several hosts. Returns None at once on one host.
    """
    topology = _core.topology()
    is_sum = options.reduce_op in (ReduceOp.AVERAGE, ReduceOp.SUM)
    if topology.local_size == topology.size or not is_sum:
        return None
    select = codec_of_job if default_codec() == "auto" else measure_codecs
    is_first = topology.rank == _core.process_sets()[options.process_set][0]
    return select(options.process_set, is_first)


def codec_of_job(process_set: int, logs: bool) -> Codec | None:
    """Returns ``Int8`` or None for ``--compress auto``, which measures only once. Collective.

    The members first compare their earlier results, which some may have from another group.
    """
    global _job_choice  # noqa: PLW0603
    known = torch.tensor([_job_choice], device="cpu")
    maximum = Options(ALLREDUCE, reduce_op=ReduceOp.MAX, process_set=process_set)
    start_in_place("fastest codec (known)", known, maximum, blocking=True).wait()
    _job_choice = int(known)
    if _job_choice < 0:
        _job_choice = int(measure_codecs(process_set, logs, [Int8()]) is not None)
    return Int8() if _job_choice else None


def measure_codecs(process_set: int, logs: bool, codecs: Sequence[Codec] = _CODECS) -> Codec | None:
    """Returns the fastest codec for the process set or process group with this ID. Collective."""
    plain = Options(ALLREDUCE, process_set=process_set)
    candidates = [plain, *(with_codec(plain, codec, None) for codec in codecs)]
    times = _measure(candidates)
    chosen = next(i for i, seconds in enumerate(times) if seconds <= _MIN_SPEEDUP * min(times))
    if logs:
        names = ["none", *(type(codec).__name__ for codec in codecs)]
        timings = ", ".join(
            f"{1e3 * t:.2f} ms ({name})" for t, name in zip(times, names, strict=True)
        )
        _logger.info(
            "compression='auto' selected %s: 1 MiB allreduce takes %s", names[chosen], timings
        )
    return [None, *codecs][chosen]


def codec_named(name: str) -> Codec | None:
    """Returns the result of ``fastest_codec`` whose class has this name."""
    return next((codec for codec in _CODECS if type(codec).__name__ == name), None)


def _measure(candidates: Sequence[Options]) -> list[float]:
    """Returns the allreduce time in seconds for each candidate, averaged over the ranks."""
    generator = torch.Generator()  # the script's random numbers must not depend on the measurement
    values = torch.randn(_PROBE_NUMEL, generator=generator, device="cpu")
    best = [math.inf] * len(candidates)
    for _ in range(_ROUNDS):
        for index, candidate in enumerate(candidates):
            # The transport would pack the rounded result of a codec better than a gradient.
            probe = values.clone()
            start = time.perf_counter()
            start_in_place("fastest codec", probe, candidate, blocking=True).wait()
            best[index] = min(best[index], time.perf_counter() - start)
    mean = torch.tensor(best, dtype=torch.float64, device="cpu")
    start_in_place("fastest codec (times)", mean, candidates[0], blocking=True).wait()
    times: list[float] = mean.tolist()
    return times
