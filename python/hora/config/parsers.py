"""One grammar for the values of flags, configuration files and HORA_* variables.

A reader takes a value as people write it, with spaces around it, in any case, and returns it as the
engine reads it (csrc/hora/base/config.h).
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from hora.errors import UsageError

__all__ = ["marks_cycles", "rank_path", "timeline_path"]

# Takes a user's word and returns the variable's value; raises ValueError saying what is wrong.
Reader = Callable[[str], str]

LOG_LEVELS = ("trace", "debug", "info", "warning", "error", "off")
LONGEST_WARNING_S = 86400
LONGEST_ABORT_S = 604800
NEVER_STALLED = {"HORA_STALL_WARNING_SECONDS": "0", "HORA_STALL_ABORT_SECONDS": "0"}
BACKENDS = ("tcp", "gloo", "mpi", "flat-tcp", "flat-gloo", "flat-mpi")
_WHOLE = re.compile(r"[+-]?0*[0-9]{1,18}")
_DECIMAL = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")
_TRUE = ("true", "yes", "on")
_FALSE = ("false", "no", "off")


def whole(low: int, high: int, unit: int = 1) -> Reader:
    """Whole numbers from ``low`` to ``high``, multiplied by ``unit``."""

    def read(word: str) -> str:
        # Not int() alone: it takes 5_0 and the digits of all scripts, and is slow for long words.
        found = _WHOLE.fullmatch(word.strip())
        if found and low <= int(found[0]) <= high:
            return str(int(found[0]) * unit)
        raise ValueError(f"{word!r} is not a whole number from {low} to {high}")

    return read


def number(low: float, high: float, what: str = "a number") -> Reader:
    """Decimal numbers from ``low`` to ``high``."""

    def read(word: str) -> str:
        found = _DECIMAL.fullmatch(word.strip())
        value = float(found[0]) if found else low - 1
        if not low <= value <= high:
            raise ValueError(f"{word!r} is not {what} from {low:.12g} to {high:.12g}")
        return f"{value:.12g}"

    return read


def seconds(high: float, low: float = 0.01) -> Reader:
    """Seconds, fractions included."""
    return number(low, high, "a number of seconds")


def seconds_or_never(high: float) -> Reader:
    """Seconds, where 0 means never."""

    def read(word: str) -> str:
        found = _DECIMAL.fullmatch(word.strip())
        return "0" if found and float(found[0]) == 0 else seconds(high)(word)

    return read


def stall_warning(word: str) -> str:
    """Horovod's seconds until a warning; 0 means at once."""
    return f"{max(0.01, float(seconds(LONGEST_WARNING_S, 0)(word))):.12g}"


def stall_abort(word: str) -> str:
    """Horovod's seconds until a stalled job is ended; 0 means never."""
    value = seconds(LONGEST_ABORT_S, 0)(word)
    return "0" if float(value) == 0 else f"{max(0.01, float(value)):.12g}"


def switch(word: str) -> str:
    """Returns "1" or "0"."""
    text = word.strip().lower()
    if text in _TRUE + _FALSE:
        return "1" if text in _TRUE else "0"
    try:
        return whole(0, 1)(text)
    except ValueError:
        raise ValueError(f"{word!r} is neither 1 nor 0") from None


def one_of(*words: str) -> Reader:
    """One of these words, which are in small letters."""

    def read(word: str) -> str:
        text = word.strip().lower()
        if text not in words:
            raise ValueError(f"{word!r} is not one of {', '.join(words)}")
        return text

    return read


def log_level(word: str) -> str:
    """A level's name in any case; Horovod's "fatal" is "off", for there are no fatal messages."""
    text = word.strip().lower()
    if text == "fatal":
        return "off"
    if text not in LOG_LEVELS:
        raise ValueError(f"{word!r} is not one of {', '.join(LOG_LEVELS)}")
    return text


def modules(word: str) -> str:
    """Names of Python modules with commas between them."""
    names = [name.strip() for name in word.split(",")]
    if not all(part.isidentifier() for name in names for part in name.split(".")):
        raise ValueError(f"{word!r} is not a list of modules as in transformers,torchvision")
    return ",".join(names)


def own_path(word: str) -> str:
    """A path, where ``~`` is the home folder also behind an equals sign, where no shell sees it."""
    return os.path.expanduser(word)


def output_file(word: str) -> str:
    """A file that can be written: its folder is there, and it is none itself."""
    if not word:
        raise ValueError("'' is not the name of a file")
    word = own_path(word)
    path = Path(word)
    if not path.parent.is_dir():
        raise ValueError(f"{word!r}: there is no folder {str(path.parent)!r}")
    if path.is_dir():
        raise ValueError(f"{word!r} is a folder: name a file, as in {str(path / 'file')!r}")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise ValueError(f"{word!r} may not be written")
    return word


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Returns ": did you mean …?" when something known is a near miss, else ""."""
    import difflib  # only after a mistake

    # Without what all names begin with, which would make them alike.
    bare = {name.lstrip("-").removeprefix("HORA_"): name for name in known}
    text = word.lstrip("-").removeprefix("HORA_")
    close = difflib.get_close_matches(text, list(bare), n=1, cutoff=0.66)
    return f": did you mean {bare[close[0]]}?" if close else ""


def timeline_path(environ: Mapping[str, str], rank: int) -> Path | None:
    """The file that ``rank`` writes its timeline to from ``init`` on.

    ``HORA_TIMELINE`` names rank 0's. None when it is not set, or ``DYNAMIC``: then a timeline
    begins with ``start_timeline`` (which needs no variable at all).
    """
    path = environ.get("HORA_TIMELINE", "")
    return rank_path(Path(path), rank) if path not in ("", "DYNAMIC") else None


def rank_path(path: Path, rank: int) -> Path:
    """``path`` itself for rank 0; ``trace.rank3.json`` for rank 3 and ``trace.json``."""
    return path.with_name(f"{path.stem}.rank{rank}{path.suffix}") if rank else path


def marks_cycles(environ: Mapping[str, str]) -> bool:
    """Whether HORA_TIMELINE_MARK_CYCLES asks for a mark per batch; raises UsageError."""
    word = environ.get("HORA_TIMELINE_MARK_CYCLES") or "0"
    try:
        return switch(word) == "1"
    except ValueError as error:
        raise UsageError(f"HORA_TIMELINE_MARK_CYCLES={error}") from None
