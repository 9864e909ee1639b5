"""``hora bench plot``: plots the autotuner's log."""

from __future__ import annotations

import csv
import importlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from hora._internal.text_decoding import read_text
from hora.cli.arguments import ArgumentParser

_PARAMETERS = ("fusion_threshold_bytes", "chunk_bytes", "small_allreduce_bytes", "urgent_bytes")
_MEASURED = ("sample", "phase", "seconds", "bytes", "gigabytes_per_second", "relative_speed")
_COLUMNS = (*_MEASURED, *_PARAMETERS)
_GROUPED_DIGITS = re.compile(r"\d+|\d{1,3}([.,'\u2019\s])(\d{2,3}\1)*\d{3}")


class NotALogError(ValueError):
    """The file is not an autotuner log."""


@dataclass(frozen=True)
class Sample:
    """One row of the log: the speed measured with one set of parameters."""

    number: int
    phase: str  # warmup, start, screen, duel, check or settled
    relative_speed: float  # Relative to the mean of all steps of similar size.
    parameters: tuple[int, ...]  # bytes, in the order of the log's columns


def read_log(path: Path) -> list[Sample]:
    """Returns the samples of the last run in the log. Skips truncated rows.

    Raises ``NotALogError`` and ``OSError``.
    """
    samples: list[Sample] | None = None
    first = 0  # Index of the first column. A spreadsheet may have inserted columns before it.
    for number, row in enumerate(_rows(read_text(path)), 1):
        if row[-len(_COLUMNS) :] == _COLUMNS:  # Each run appends its own header.
            samples = []
            first = len(row) - len(_COLUMNS)
        elif samples is not None and len(row) == first + len(_COLUMNS):
            try:
                samples.append(_sample(row[first:]))
            except ValueError:
                raise NotALogError(
                    f"{path}:{number}: invalid number in row: {' '.join(row)}"
                ) from None
    if samples is None:
        raise NotALogError(f"{path} is not an autotuner log (see HORA_AUTOTUNE_LOG)")
    if not samples:
        raise NotALogError(f"{path} has no samples yet; the autotuner adds one every few steps")
    return samples


def _rows(text: str) -> Iterator[tuple[str, ...]]:
    """Yields the rows. Also accepts a spreadsheet's separators."""
    separator = next((candidate for candidate in ";\t" if f"phase{candidate}" in text), ",")
    for line in text.split("\n"):
        fields = next(csv.reader([line], delimiter=separator), [])
        while fields and not fields[-1]:  # From a truncated row or a wider sheet.
            fields.pop()
        yield tuple(field.strip() for field in fields)


def _sample(row: tuple[str, ...]) -> Sample:
    marks = re.findall("[.,]", row[2]) or re.findall("[.,]", row[5]) or ["."]
    decimal_mark = marks[-1]  # decimal mark of the seconds, or else of the relative speed
    number, *parameters = (_parse_int(text, decimal_mark) for text in (row[0], *row[6:]))
    return Sample(number, row[1], float(row[5].replace(",", ".")), tuple(parameters))


def _parse_int(text: str, decimal_mark: str) -> int:
    """Parses an integer as a spreadsheet may format it: 262,144 or 1.048.576 or 4 096,00.

    Raises ValueError for a fraction, which would be a thousands separator of another locale.
    """
    whole, fraction = text.split(decimal_mark) if text.count(decimal_mark) == 1 else (text, "")
    if not _GROUPED_DIGITS.fullmatch(whole):
        raise ValueError(text)
    value = float(re.sub(r"\D", "", whole) + "." + fraction)
    if not value.is_integer():
        raise ValueError(text)
    return int(value)


def plot(samples: Sequence[Sample], target: Path) -> None:
    """Plots the speed, the best speed so far, and the parameters for each sample.

    The suffix of ``target`` selects the format. Raises ``ImportError``, ``OSError``,
    and ``ValueError`` for an unknown suffix.
    """
    try:
        figures = importlib.import_module("matplotlib.figure")
    except ImportError:
        raise ImportError("plots need matplotlib: pip install matplotlib") from None
    figure = figures.Figure(figsize=(9, 7), layout="constrained")
    numbers = [sample.number for sample in samples]
    speed, tuning = figure.subplots(2, 1, sharex=True)
    for phase in dict.fromkeys(sample.phase for sample in samples):
        points = [(each.number, each.relative_speed) for each in samples if each.phase == phase]
        speed.plot(*zip(*points, strict=True), "*" if phase == "settled" else "o", label=phase)
    speed.plot(numbers, _best_so_far(samples), drawstyle="steps-post", label="best so far")
    speed.set_ylabel("speed, relative to steps of the same size")
    speed.legend(loc="lower right", ncols=2)
    for index, name in enumerate(_PARAMETERS):
        values = [max(sample.parameters[index], 1) for sample in samples]
        tuning.plot(numbers, values, drawstyle="steps-post", label=name.replace("_", " "))
    tuning.set_yscale("log", base=2)
    tuning.set_xlabel("sample")
    tuning.legend(loc="upper right")
    figure.savefig(target)


def _best_so_far(samples: Sequence[Sample]) -> list[float]:
    best = 0.0
    line = []
    for sample in samples:
        if sample.phase != "warmup":
            best = max(best, sample.relative_speed)
        line.append(best if best else float("nan"))
    return line


def main(argv: Sequence[str]) -> int:
    """Runs ``hora bench plot``. Returns 1 if the log is invalid or matplotlib is missing."""
    parser = ArgumentParser(
        prog="hora bench plot",
        description="Plot the autotuner's log (HORA_AUTOTUNE=1 HORA_AUTOTUNE_LOG=autotune.csv).",
        allow_abbrev=False,
    )
    parser.add_argument("log", type=Path, metavar="LOG", help="the HORA_AUTOTUNE_LOG file")
    parser.add_argument(
        "-o",
        "--output",
        type=Path,
        default=Path("autotune.png"),
        metavar="FILE",
        help="output image: .png, .svg or .pdf (default: %(default)s)",
    )
    args = parser.parse_args(argv)
    try:
        samples = read_log(args.log)
        plot(samples, args.output)
    except (ImportError, OSError, ValueError) as error:
        return parser.fail(error)
    print(f"{args.output}: {len(samples)} samples, {samples[-1].phase}")
    return 0
