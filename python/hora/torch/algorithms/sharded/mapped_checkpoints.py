"""Parameters whose memory is a mapped checkpoint file, as after ``from_pretrained``."""

from __future__ import annotations

import ctypes
import mmap
import re
from collections.abc import Sequence

import torch

from hora._internal.kernel_files import read_kernel_file
from hora.torch.algorithms.sharded.retired_storages import set_data
from hora.torch.operations.tensors import has_aliases

# In /proc/self/maps: a private, writable mapping that starts at offset 0 of a file.
_FILE_MAPPING = re.compile(r"^(\w+)-(\w+) rw-p 0+ \S+ [1-9]", re.MULTILINE)
# The start of a file of torch.save (a ZIP archive) or of safetensors (a length, then JSON).
_CHECKPOINT_HEADER = re.compile(rb'PK\x03\x04|.{4}\0{4}\{"', re.DOTALL)
_HEADER_BYTES = 10


def copy_from_mapped_checkpoints(parameters: Sequence[torch.Tensor]) -> None:
    """Gives ordinary storages to the parameters in mapped checkpoints, so that they can be shared.

    A storage that PyTorch does not own normally stays in place, because its owner, such as a NumPy
    array, may still read it. The loaders of checkpoints keep no such reference.
    """
    foreign = [p for p in parameters if not (p.untyped_storage().resizable() or has_aliases(p))]
    if not foreign:
        return
    files = _mapped_files()
    for parameter in foreign:
        storage = parameter.untyped_storage()  # keeps the file mapped
        start, stop = storage.data_ptr(), storage.data_ptr() + storage.nbytes()
        # A storage that covers the whole file may be the parent of other storages.
        if any(first < start < stop <= end and _is_checkpoint(first) for first, end in files):
            set_data(parameter, parameter.data.clone())
            _discard_private_pages(start, stop)


def _mapped_files() -> list[tuple[int, int]]:
    """Returns the address ranges of the files that this process maps copy-on-write."""
    text = read_kernel_file("/proc/self/maps")
    return [(int(first, 16), int(end, 16)) for first, end in _FILE_MAPPING.findall(text)]


def _is_checkpoint(address: int) -> bool:
    return _CHECKPOINT_HEADER.match(ctypes.string_at(address, _HEADER_BYTES)) is not None


def _discard_private_pages(start: int, stop: int) -> None:
    """Frees the written pages within a range. Other tensors may keep the file mapped."""
    start, stop = start + -start % mmap.PAGESIZE, stop - stop % mmap.PAGESIZE
    if start < stop:
        address = ctypes.c_void_p(start)
        length = ctypes.c_size_t(stop - start)
        ctypes.CDLL(None).madvise(address, length, mmap.MADV_DONTNEED)
