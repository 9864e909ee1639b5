"""The command-line options of ``hora bench``."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from hora.cli.arguments import ArgumentParser

OPERATIONS = ("allreduce", "allgather", "broadcast", "reducescatter", "alltoall")
REDUCTIONS = ("sum", "average", "min", "max", "product")
_ITEM_BYTES = {
    "float32": 4,
    "float64": 8,
    "float16": 2,
    "bfloat16": 2,
    "uint8": 1,
    "int8": 1,
    "int16": 2,
    "int32": 4,
    "int64": 8,
}
_DTYPES = tuple(_ITEM_BYTES)
_UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}


def parse_bytes(text: str) -> int:
    """Parses a size such as ``64M``. Raises ``argparse.ArgumentTypeError``."""
    match = re.fullmatch(r"(\d+)([KMG]?)(i?B)?", text.strip(), re.IGNORECASE)
    if match is None or int(match[1]) == 0:
        raise argparse.ArgumentTypeError(f"invalid size {text!r}: expected e.g. 4, 64K, 1M or 2G")
    return int(match[1]) * _UNITS[match[2].upper()]


def _at_least(minimum: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if not text.isdigit() or int(text) < minimum:
            raise argparse.ArgumentTypeError(f"{text!r} is not an integer of at least {minimum}")
        return int(text)

    return number


def sizes_between(minimum: int, maximum: int, factor: int) -> list[int]:
    """Returns a geometric series of sizes that includes both bounds. Raises ``ValueError``."""
    if minimum > maximum:
        raise ValueError(f"--min-bytes {minimum} is more than --max-bytes {maximum}")
    sizes = [minimum]
    while sizes[-1] * factor <= maximum:
        sizes.append(sizes[-1] * factor)
    return sizes if sizes[-1] == maximum else [*sizes, maximum]


def make_parser() -> ArgumentParser:
    """Returns the parser. Flags have the names that nccl-tests uses, where it has them."""
    parser = ArgumentParser(
        prog="hora bench",
        description="Benchmark collectives on this host from Python, in the output format of "
        "nccl-tests. A size is the larger of the bytes that a rank sends and receives.",
        epilog="To plot the autotuner's log, run: hora bench plot LOG",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "collectives",
        nargs="*",
        metavar="COLLECTIVE",
        default=["allreduce"],
        help=f"{', '.join(OPERATIONS)}, or all (default: allreduce)",
    )
    number: dict[str, Any] = {"type": _at_least(1), "metavar": "N"}
    size: dict[str, Any] = {"type": parse_bytes, "metavar": "SIZE"}
    default = " (default: %(default)s)"
    add("-np", "--num-proc", **number, default=2, help="number of ranks" + default)
    add("-b", "--min-bytes", **size, default="8", help="smallest size" + default)
    add("-e", "--max-bytes", **size, default="64M", help="largest size" + default)
    add(
        "-f",
        "--step-factor",
        type=_at_least(2),
        default=4,
        metavar="N",
        help="factor between consecutive sizes" + default,
    )
    add("-o", "--op", choices=REDUCTIONS, default="sum", help="reduction operation" + default)
    add("-d", "--dtype", choices=_DTYPES, default="float32", help="element type" + default)
    add("-n", "--iters", **number, default=20, help="timed calls in each of 5 rounds" + default)
    add("-w", "--warmup", type=_at_least(0), default=5, metavar="N", help="warmup calls" + default)
    add("--zero-copy", action="store_true", help="allocate in-place tensors in symmetric memory")
    add("--peers", choices=["gloo"], help="also measure torch.distributed's Gloo, interleaved")
    add("--json", type=Path, metavar="FILE", help="also write the results to FILE as JSON lines")
    return parser


def select_operations(collectives: Sequence[str]) -> list[str]:
    """Validates the names of collectives and expands "all". Raises ``ValueError``."""
    if "all" in collectives:
        return list(OPERATIONS)
    for name in collectives:
        if name not in OPERATIONS:
            raise ValueError(
                f"unknown collective {name!r}; choose from {', '.join(OPERATIONS)}, all"
            )
    return list(collectives)


def min_elements(operation: str, ranks: int) -> int:
    """Returns the smallest element count of a collective. Every count is a multiple of it."""
    return 1 if operation in ("allreduce", "broadcast") else ranks


def check_measurable(max_bytes: int, operations: Sequence[str], dtype: str, ranks: int) -> None:
    """Raises ``ValueError`` if ``max_bytes`` is too small for all of the collectives."""
    needed = _ITEM_BYTES[dtype] * min(min_elements(each, ranks) for each in operations)
    if max_bytes < needed:
        raise ValueError(
            f"--max-bytes {max_bytes} is too small to measure {', '.join(operations)} of {dtype}. "
            f"Pass at least {needed}"
        )
