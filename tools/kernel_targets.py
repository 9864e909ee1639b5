#!/usr/bin/env python3
"""Prints the GPU architectures for which a library contains machine code and PTX.

    tools/kernel_targets.py build/release/plugins/hora_cuda.so

Parses the fat binaries that nvcc embeds, so it does not need the CUDA Toolkit. A fat binary has a
header and a list of entries; each entry has a header followed by its (compressed) code.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_MAGIC = struct.pack("<I", 0xBA55ED50)
_FAT = struct.Struct("<4sHHQ")  # magic, version, size of this header, bytes that follow
_ENTRY = struct.Struct("<HHIQ12xI")  # kind, version, header's size, code's size, …, architecture
_PTX = 1
_CODE = 2


class Targets(NamedTuple):
    """Compute capabilities (90 means 9.0) of the machine code and of the PTX."""

    code: frozenset[int]
    ptx: frozenset[int]


def _entries(library: bytes) -> Iterator[tuple[int, int]]:
    begin = library.find(_MAGIC)
    while 0 <= begin <= len(library) - _FAT.size:
        _, _, header, size = _FAT.unpack_from(library, begin)
        offset = begin + header
        end = begin + header + size
        while header == _FAT.size and offset + _ENTRY.size <= min(end, len(library)):
            kind, _, entry_header, code, architecture = _ENTRY.unpack_from(library, offset)
            yield kind, architecture
            if entry_header < _ENTRY.size:
                break  # unknown header format
            offset += entry_header + code
        begin = library.find(_MAGIC, begin + len(_MAGIC))


def targets(path: Path) -> Targets:
    """Returns the architectures of the kernels in ``path``; empty sets if it has no kernels."""
    found = set(_entries(path.read_bytes()))
    return Targets(
        frozenset(architecture for kind, architecture in found if kind == _CODE),
        frozenset(architecture for kind, architecture in found if kind == _PTX),
    )


def main(argv: list[str]) -> int:
    if len(argv) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    found = targets(Path(argv[0]))
    print("code:", *sorted(found.code))
    print("PTX:", *sorted(found.ptx))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
