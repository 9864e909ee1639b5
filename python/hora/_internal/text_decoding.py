"""Decodes text files in the encodings that Notepad, PowerShell and spreadsheets produce."""

from __future__ import annotations

import codecs
from pathlib import Path

UNKNOWN = "\ufffd"  # Replaces a character that cannot be decoded.

# UTF-32 comes first, because its byte order mark starts with that of UTF-16.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def read_text(path: Path, *, with_unknown: bool = False) -> str:
    """Reads and decodes a file. Raises OSError, and ValueError like ``decode``."""
    return decode(path.read_bytes(), with_unknown=with_unknown)


def decode(data: bytes, *, with_unknown: bool = False) -> str:
    """Decodes ``data`` and normalizes its line endings.

    A byte order mark selects UTF-8, UTF-16 or UTF-32. Without one, tries UTF-8, UTF-16 and
    Windows-1252. If these fail, raises ValueError, which never quotes the data. With
    ``with_unknown``, other code pages are accepted and undecodable characters become ``UNKNOWN``.
    """
    for encoding in _encodings(data):
        try:
            text = data.decode(encoding)
        except UnicodeError:
            continue
        if "\0" not in text:
            return _normalize(text)
    if with_unknown and encoding == "cp1252" and b"\0" not in data:
        return _normalize(data.decode(encoding, errors="replace"))
    raise ValueError("not a text file, or in an unknown encoding (save it as UTF-8)")


def _normalize(text: str) -> str:
    """Normalizes line endings and removes byte order marks, which concatenated files contain."""
    return text.replace("\ufeff", "").replace("\r\n", "\n").replace("\r", "\n")


def _encodings(data: bytes) -> tuple[str, ...]:
    for mark, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return (encoding,)
    if b"\0" in data:  # In UTF-16, every second byte of ASCII text is zero.
        return ("utf-16-be",) if data.startswith(b"\0") else ("utf-16-le",)
    return "utf-8", "cp1252"
