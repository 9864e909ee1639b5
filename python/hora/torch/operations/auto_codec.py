"""Whether a codec saves time between the hosts of this job, and which: ``compression="auto"``."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence

import torch

from hora import _core
from hora.codecs import Codec, Int4, Int8
from hora.ops import ReduceOp
from hora.torch.operations.submission import start_in_place
from hora.torch.operations.validation import ALLREDUCE, Options, with_codec

__all__ = ["fastest_codec"]

_logger = logging.getLogger("hora.torch")

_CODECS = Int8(), Int4()  # what loses less comes first
_WORTH = 1.1  # nothing is to be lost for less of a difference in time
_NUMBERS = 1 << 18  # to send
_ROUNDS = 4  # of which the fastest counts


def fastest_codec(terms: Options) -> Codec | None:
    """For sums on these terms; None where numbers travel fastest as they are.

    So they do within one host. Collective over the ranks of the process set, which get the same
    answer; takes a fraction of a second where there are several hosts. The first rank logs why.
    """
    place = _core.topology()
    if place.local_size == place.size or terms.reduce_op not in (ReduceOp.AVERAGE, ReduceOp.SUM):
        return None
    plain = Options(ALLREDUCE, process_set=terms.process_set)
    ways = [plain, *(with_codec(plain, codec, None) for codec in _CODECS)]
    times = _seconds(ways)
    chosen = next(i for i, seconds in enumerate(times) if seconds <= _WORTH * min(times))
    if place.rank == _core.process_sets()[terms.process_set][0]:
        names = ["none", *(type(codec).__name__ for codec in _CODECS)]
        each = ", ".join(f"{1e3 * t:.2f} ms ({name})" for t, name in zip(times, names, strict=True))
        _logger.info("compression='auto' is %s: 1 MiB takes the hosts %s", names[chosen], each)
    return [None, *_CODECS][chosen]


def _seconds(ways: Sequence[Options]) -> list[float]:
    """How long a sum takes in each way; the same figures on all ranks."""
    values = torch.randn(_NUMBERS, device="cpu")
    best = [math.inf] * len(ways)
    for _ in range(_ROUNDS):
        for number, way in enumerate(ways):
            began = time.perf_counter()
            start_in_place("fastest codec", values, way, blocking=True).wait()
            best[number] = min(best[number], time.perf_counter() - began)
    agreed = torch.tensor(best, dtype=torch.float64, device="cpu")
    start_in_place("fastest codec (times)", agreed, ways[0], blocking=True).wait()
    times: list[float] = agreed.tolist()
    return times
