"""Reads the job key from a private file, for jobs whose launcher cannot distribute one."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from hora._internal.memfd import memfd_create
from hora.membership import native

VARIABLE = "HORA_SECRET_FILE"


@dataclass(frozen=True)
class Secret:
    """A public job id and the secret job key (32 bytes in hex)."""

    job_id: str
    key: str = field(repr=False)

    @classmethod
    def of(cls, key: bytes) -> Secret:
        """Returns ``key`` with an id that is derived from it, and so equal on all ranks."""
        return cls(native.job_id_of_key(key), key.hex())


def read_secret(path: Path) -> Secret:
    """Reads a key of 64 hexadecimal digits. Raises UsageError, which never quotes the file."""
    return Secret.of(native.read_secret_file(str(path)))


def write_secret_to_memfd(key: str) -> str:
    """Returns the path of an in-memory file with ``key``, readable until this process exits."""
    descriptor = memfd_create("hora-secret")
    os.fchmod(descriptor, 0o600)
    os.write(descriptor, key.encode())
    return f"/proc/{os.getpid()}/fd/{descriptor}"


@contextlib.contextmanager
def temporary_secret_file(key: str) -> Iterator[str]:
    """Yields the path of an in-memory file with ``key``. A killed process does not leave it."""
    path = write_secret_to_memfd(key)
    try:
        yield path
    finally:
        os.close(int(os.path.basename(path)))
