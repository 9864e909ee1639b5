"""The job's key from a file that only its owner can read, where no launcher reaches all hosts."""

from __future__ import annotations

import hashlib
import hmac
import os
import re
import stat
from dataclasses import dataclass, field
from pathlib import Path

from hora._internal.text_decoding import decode
from hora.errors import UsageError

VARIABLE = "HORA_SECRET_FILE"
_HOW = "(umask 077; openssl rand -hex 32 > FILE)"
_LIMIT_BYTES = 4096
_KEY_BYTES = 32
_KEY = re.compile(r"\b[0-9a-fA-F]{64}\b")


@dataclass(frozen=True)
class Secret:
    """A job's id, which is public, and its key, 32 bytes in hex."""

    job_id: str
    key: str = field(repr=False)

    @classmethod
    def of(cls, key: bytes) -> Secret:
        """The id is derived from the key, so that all who know that agree on it."""
        return cls(hmac.new(key, b"hora job id", hashlib.sha256).hexdigest()[:16], key.hex())


def read_secret(path: Path) -> Secret:
    """Returns what the file holds: 64 hexadecimal digits. Raises UsageError; never repeats them."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise UsageError(f"secret file {path}: {error.strerror}; make one with {_HOW}") from None
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise UsageError(f"secret file {path} is not a file")
        if status.st_mode & 0o077:
            mode = stat.S_IMODE(status.st_mode)
            raise UsageError(
                f"secret file {path} has mode {mode:04o}: others can reach it (chmod 600 {path})"
            )
        if status.st_uid not in (os.geteuid(), 0):
            raise UsageError(f"secret file {path} belongs to user {status.st_uid}, not to you")
        content = os.read(descriptor, _LIMIT_BYTES)
    finally:
        os.close(descriptor)
    key = _key_in(content)
    if len(key) != _KEY_BYTES:
        raise UsageError(f"secret file {path} is not 64 hexadecimal digits; make one with {_HOW}")
    return Secret.of(key)


def write_secret_to_memfd(key: str) -> str:
    """Puts a key where this user's processes can read it as long as this one lives.

    Returns the path, of a file that lies in memory.
    """
    descriptor = os.memfd_create("hora-secret")
    os.fchmod(descriptor, 0o600)
    os.write(descriptor, key.encode())
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def _key_in(content: bytes) -> bytes:
    """The file's only key, whatever stands around it; else all of its digits; b"" for no text."""
    try:
        text = decode(content)
        found = _KEY.findall(text)
        return bytes.fromhex(found[0] if len(found) == 1 else text)
    except ValueError:
        return b""
