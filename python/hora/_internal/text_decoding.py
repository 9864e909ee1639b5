"""Text files as people save them: Notepad's, PowerShell's and spreadsheets' encodings."""

from __future__ import annotations

import codecs
from pathlib import Path

__all__ = ["UNKNOWN", "decode", "read_text"]

UNKNOWN = "\ufffd"  # in place of a character

# UTF-32 first: its mark begins with UTF-16's.
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def read_text(path: Path, *, with_unknown: bool = False) -> str:
    """The file's text, its lines ended by newlines. Raises OSError, and ValueError as decode."""
    return decode(path.read_bytes(), with_unknown=with_unknown)


def decode(data: bytes, *, with_unknown: bool = False) -> str:
    """UTF-8, UTF-16 or UTF-32 by their marks; without one UTF-8, UTF-16, or else Windows-1252.

    ``with_unknown``: in a file of another code page, characters beyond ASCII may be ``UNKNOWN``.
    Raises ValueError that says what to do about anything else; it never repeats the data.
    """
    for encoding in _encodings(data):
        try:
            text = data.decode(encoding)
        except UnicodeError:
            continue
        if "\0" not in text:
            # Files that were put together have marks inside, too.
            return _plain(text)
    if with_unknown and encoding == "cp1252" and b"\0" not in data:
        return _plain(data.decode(encoding, errors="replace"))
    raise ValueError("not a text file, or in an unknown encoding (save it as UTF-8)")


def _plain(text: str) -> str:
    return text.replace("\ufeff", "").replace("\r\n", "\n").replace("\r", "\n")


def _encodings(data: bytes) -> tuple[str, ...]:
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return (encoding,)
    if b"\0" in data:  # every second byte of ASCII characters
        return ("utf-16-be",) if data.startswith(b"\0") else ("utf-16-le",)
    return "utf-8", "cp1252"
