"""Reads the job key from a private file, for jobs whose launcher cannot distribute one."""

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
_CREATE_COMMAND = "(umask 077; openssl rand -hex 32 > FILE)"
_LIMIT_BYTES = 4096
_KEY_BYTES = 32
_KEY = re.compile(r"\b[0-9a-fA-F]{64}\b")


@dataclass(frozen=True)
class Secret:
    """A public job id and the secret job key (32 bytes in hex)."""

    job_id: str
    key: str = field(repr=False)

    @classmethod
    def of(cls, key: bytes) -> Secret:
        """Returns ``key`` with an id that is derived from it, and so equal on all ranks."""
        return cls(hmac.new(key, b"hora job id", hashlib.sha256).hexdigest()[:16], key.hex())


def read_secret(path: Path) -> Secret:
    """Reads a key of 64 hexadecimal digits. Raises UsageError, which never quotes the file."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise UsageError(
            f"secret file {path}: {error.strerror}; make one with {_CREATE_COMMAND}"
        ) from None
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise UsageError(f"secret file {path} is not a file")
        if status.st_mode & 0o077:
            mode = stat.S_IMODE(status.st_mode)
            raise UsageError(
                f"secret file {path} has mode {mode:04o}: other users can access it "
                f"(chmod 600 {path})"
            )
        if status.st_uid not in (os.geteuid(), 0):
            raise UsageError(f"secret file {path} belongs to user {status.st_uid}, not to you")
        content = os.read(descriptor, _LIMIT_BYTES)
    finally:
        os.close(descriptor)
    key = _extract_key(content)
    if len(key) != _KEY_BYTES:
        raise UsageError(
            f"secret file {path} is not 64 hexadecimal digits; make one with {_CREATE_COMMAND}"
        )
    return Secret.of(key)


def write_secret_to_memfd(key: str) -> str:
    """Returns the path of an in-memory file with ``key``, readable until this process exits."""
    descriptor = os.memfd_create("hora-secret")
    os.fchmod(descriptor, 0o600)
    os.write(descriptor, key.encode())
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def _extract_key(content: bytes) -> bytes:
    """Returns the only key in the file, or else all of its hex digits. Returns b"" if invalid."""
    try:
        text = decode(content)
        found = _KEY.findall(text)
        return bytes.fromhex(found[0] if len(found) == 1 else text)
    except ValueError:
        return b""
