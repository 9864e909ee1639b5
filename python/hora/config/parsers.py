"""Parsers for the values of flags, configuration files and HORA_* variables.

A parser ignores case and surrounding spaces, and returns the canonical text that the engine reads.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from hora.errors import UsageError, reraising

# Converts user input to its canonical form. Raises ValueError with a message for the user.
ValueParser = Callable[[str], str]

STALL_CHECKS_DISABLED = {"HORA_STALL_WARNING_SECONDS": "0", "HORA_STALL_ABORT_SECONDS": "0"}
_INTEGER = re.compile(r"[+-]?0*[0-9]{1,18}")
_DECIMAL = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")
_TRUE = ("true", "yes", "on")
_FALSE = ("false", "no", "off")


def int_in_range(low: int, high: int, unit: int = 1) -> ValueParser:
    """Returns a parser that accepts integers from ``low`` to ``high`` and scales by ``unit``."""

    def parse(text: str) -> str:
        # int() alone accepts "5_0" and non-ASCII digits, and is slow for long input.
        found = _INTEGER.fullmatch(text.strip())
        if found and low <= int(found[0]) <= high:
            return str(int(found[0]) * unit)
        raise ValueError(f"{text!r} is not a whole number from {low} to {high}")

    return parse


def number(low: float, high: float, what: str = "a number") -> ValueParser:
    """Returns a parser for decimal numbers from ``low`` to ``high``."""

    def parse(text: str) -> str:
        found = _DECIMAL.fullmatch(text.strip())
        value = float(found[0]) if found else low - 1
        if not low <= value <= high:
            raise ValueError(f"{text!r} is not {what} from {low:.12g} to {high:.12g}")
        return f"{value:.12g}"

    return parse


def seconds(high: float, low: float = 0.01) -> ValueParser:
    """Returns a parser for a duration in seconds, which may have a fraction."""
    return number(low, high, "a number of seconds")


def seconds_or_never(high: float, low: float = 0.01) -> ValueParser:
    """Returns a parser like ``seconds`` that also accepts 0, which means never."""

    def parse(text: str) -> str:
        found = _DECIMAL.fullmatch(text.strip())
        return "0" if found and float(found[0]) == 0 else seconds(high, low)(text)

    return parse


def switch(text: str) -> str:
    """Parses a boolean and returns "1" or "0"."""
    lowered = text.strip().lower()
    if lowered in _TRUE + _FALSE:
        return "1" if lowered in _TRUE else "0"
    try:
        return int_in_range(0, 1)(lowered)
    except ValueError:
        raise ValueError(f"{text!r} is neither 1 nor 0") from None


def one_of(*choices: str) -> ValueParser:
    """Returns a parser that accepts one of ``choices``, which must be lowercase."""

    def parse(text: str) -> str:
        lowered = text.strip().lower()
        if lowered not in choices:
            raise ValueError(f"{text!r} is not one of {', '.join(choices)}")
        return lowered

    return parse


def modules(text: str) -> str:
    """Parses a comma-separated list of Python module names."""
    names = [name.strip() for name in text.split(",")]
    if not all(part.isidentifier() for name in names for part in name.split(".")):
        raise ValueError(f"{text!r} is not a list of modules as in transformers,torchvision")
    return ",".join(names)


def expanded_path(text: str) -> str:
    """Expands ``~``, which a shell leaves unexpanded in ``--flag=~/path``."""
    return os.path.expanduser(text)


def output_file(text: str) -> str:
    """Parses the path of a writable file in an existing folder."""
    if not text:
        raise ValueError("'' is not the name of a file")
    text = expanded_path(text)
    path = Path(text)
    if not path.parent.is_dir():
        raise ValueError(f"{text!r}: there is no folder {str(path.parent)!r}")
    if path.is_dir():
        raise ValueError(f"{text!r} is a folder: name a file, as in {str(path / 'file')!r}")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise ValueError(f"{text!r} may not be written")
    return text


def did_you_mean(text: str, known: Iterable[str]) -> str:
    """Returns ": did you mean …?" with the closest ``known`` name, or "" if none is close."""
    import difflib  # imported lazily: needed only for error messages

    # Strip the common prefixes, which would make all names look similar.
    bare = {name.lstrip("-").removeprefix("HORA_"): name for name in known}
    stripped = text.lstrip("-").removeprefix("HORA_")
    close = difflib.get_close_matches(stripped, list(bare), n=1, cutoff=0.66)
    return f": did you mean {bare[close[0]]}?" if close else ""


def timeline_path(environ: Mapping[str, str], rank: int) -> Path | None:
    """Returns the timeline file that ``init`` opens on ``rank``.

    ``HORA_TIMELINE`` names rank 0's file. Returns None if the variable is unset or ``DYNAMIC``;
    ``start_timeline`` can then start a timeline later.
    """
    path = environ.get("HORA_TIMELINE", "")
    return rank_path(Path(path), rank) if path not in ("", "DYNAMIC") else None


def rank_path(path: Path, rank: int) -> Path:
    """Returns ``path`` for rank 0; for rank 3, ``trace.json`` becomes ``trace.rank3.json``."""
    return path.with_name(f"{path.stem}.rank{rank}{path.suffix}") if rank else path


def marks_cycles(environ: Mapping[str, str]) -> bool:
    """Returns whether HORA_TIMELINE_MARK_CYCLES is on. Raises UsageError if it is invalid."""
    text = environ.get("HORA_TIMELINE_MARK_CYCLES") or "0"
    with reraising(ValueError, UsageError, "HORA_TIMELINE_MARK_CYCLES="):
        return switch(text) == "1"


def host_address(text: str) -> str:
    """Parses the name or the IP address of one host, without a port."""
    try:
        address = ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        if re.fullmatch(r"(?![0-9.]+$)\w[\w.-]*", text, re.ASCII):
            return text
        raise ValueError(f"{text!r} is not a host name or an IP address without a port") from None
    if address.is_unspecified or address.is_multicast:
        raise ValueError(f"{text!r} is not the address of one host")
    return str(address)
