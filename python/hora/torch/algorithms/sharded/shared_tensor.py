"""Tensors that the ranks of a host store once, and the script's mappings of them.

The script never writes the memory that another rank reads as a parameter or as state. It sees that
memory through a copy-on-write mapping, which follows the owner's updates and keeps the script's
own writes private. A mapping never changes its address, so aliases of a tensor remain valid.
"""

from __future__ import annotations

import atexit
import ctypes
import mmap
import os
import select
import threading
import weakref
from typing import Any

import torch
from torch import nn

from hora import _core
from hora.torch.algorithms.sharded.retired_storages import set_data
from hora.torch.operations.tensors import is_movable

# Smaller tensors are copied, because a mapping costs system calls and whole pages.
_MIN_MAPPED_BYTES = 32 << 10
_MAX_MAPPINGS = 32_000  # half of Linux's default vm.max_map_count
_CACHE_LINE_BYTES = 64
# Page faults cost more than a copy. A tensor that the script modifies in consecutive steps thus
# stays private, and is mapped again after this many steps.
_PRIVATE_STEPS = 64


class HostMemory(_core.HostMemory):
    """The memory of some ``SharedTensor`` objects.

    Attributes:
        children: The number of forked processes that may still read the memory. The ranks must not
            write it while this is positive, because a child expects the values of its fork.
    """

    def __init__(self, key: int, nbytes: int, members: int) -> None:
        super().__init__(key, nbytes, members)
        self.children = 0
        _memories.add(self)

    def detach_mappings(self) -> None:
        """Gives private copies to the tensors that still map this memory, so that it is freed."""
        for mapping in list(_mappings.values()):
            if mapping.memory is self:
                mapping.detach()


class Mapping(_core.HostMapping):
    """The storage of one of the script's tensors.

    Attributes:
        memory: The mapped memory; None after ``detach``.
        offset: The position in that memory.
        is_shared: Writes reach the memory. Otherwise the mapping is copy-on-write.
    """

    def __init__(self, source: SharedTensor, *, is_shared: bool) -> None:
        self.nbytes = source.tensor.nbytes
        super().__init__(source.memory, source.offset, self.nbytes, is_shared)
        self.memory: HostMemory | None = source.memory
        self.offset = source.offset
        self.is_shared = is_shared
        _mappings[self.address] = self

    def maps(self, source: SharedTensor) -> bool:
        """Returns whether this maps the memory of ``source``."""
        return self.memory is source.memory and self.offset == source.offset

    def follow(self, memory: HostMemory, offset: int) -> None:
        """Discards the current values, and maps a range of memory copy-on-write."""
        self.remap(memory, offset, False)
        self.memory = memory
        self.offset = offset
        self.is_shared = False

    def detach(self) -> None:
        """Replaces the mapped memory by a private copy."""
        super().detach()
        self.memory = None
        self.is_shared = False


class SharedTensor:
    """A tensor in the memory of a host, which stands for one tensor of each rank's script.

    Before an update, each rank calls ``inspect``. After a barrier, the owner of a piece copies that
    piece from the script's tensor unless ``is_current``, and updates it. After another barrier,
    each rank calls ``expose``.

    Attributes:
        tensor: The values. Writes reach all ranks.
        is_current: The script's tensor is an unmodified mapping of ``tensor``.
    """

    def __init__(self, memory: HostMemory, offset: int, template: torch.Tensor) -> None:
        self.memory = memory
        self.offset = offset
        self.tensor = tensor_over(memoryview(memory)[offset:], template)
        self.form = form_of(self.tensor)
        self.is_mappable = _is_large(template)
        self.is_current = False
        self._address = 0  # of the mapping that the script got last
        self._modified_steps = 0  # consecutive ones

    def inspect(self, own: Any) -> None:
        """Sets ``is_current``. Keeps the update from changing a tensor that ``own`` replaced."""
        self.is_current = False
        mapping = _mappings.get(self._address) if self._address else None
        if mapping is None or not mapping.maps(self):
            return
        if self._has_form(own) and own.data_ptr() == self._address:
            self.is_current = not mapping.is_modified()
        else:
            mapping.detach()

    def expose(self, own: torch.Tensor, *, is_loaded: bool = False) -> None:
        """Gives the values to the script's tensor: by a mapping if possible, else by a copy."""
        self._modified_steps = 0 if self.is_current else self._modified_steps + 1
        if self.is_current:
            return
        is_modified_often = self._modified_steps % _PRIVATE_STEPS > 2
        if is_modified_often or not self.map_into(own, is_loaded=is_loaded):
            own.copy_(self.tensor)

    def map_into(self, own: torch.Tensor, *, is_loaded: bool = False) -> bool:
        """Makes the script's tensor a copy-on-write mapping. Returns False if that is impossible.

        A tensor does not leave a storage that something else refers to; see ``is_movable``.
        """
        if not (self.is_mappable and _core.supports_copy_on_write()):
            return False
        if mapping := self._mapping_of(own):
            mapping.follow(self.memory, self.offset)
        elif self._has_form(own) and has_room() and is_movable(own, is_loaded=is_loaded):
            mapping = Mapping(self, is_shared=False)
            set_data(own, tensor_over(memoryview(mapping), self.tensor))
        else:
            return False
        self._address = mapping.address
        return True

    def _has_form(self, own: object) -> bool:
        return isinstance(own, torch.Tensor) and is_plain(own) and form_of(own) == self.form

    def _mapping_of(self, own: torch.Tensor) -> Mapping | None:
        mapping = _mappings.get(own.data_ptr()) if self._has_form(own) else None
        is_whole = mapping is not None and mapping.nbytes == own.nbytes and not mapping.is_shared
        return mapping if is_whole else None


def is_plain(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor is strided, on the CPU, and not of a subclass."""
    is_strided = tensor.layout is torch.strided and not tensor.is_quantized
    return type(tensor) in (torch.Tensor, nn.Parameter) and is_strided and tensor.is_cpu


def form_of(tensor: torch.Tensor) -> tuple[torch.Size, tuple[int, ...], torch.dtype]:
    """Returns the shape, strides and dtype."""
    return tensor.shape, tensor.stride(), tensor.dtype


def offsets_of(templates: list[torch.Tensor]) -> list[int]:
    """Returns an offset in a ``HostMemory`` for each tensor, followed by the total size."""
    offsets = []
    end = 0
    for template in templates:
        alignment = mmap.PAGESIZE if _is_large(template) else _CACHE_LINE_BYTES
        offsets.append(end + -end % alignment)
        size = max(template.nbytes, 1)
        end = offsets[-1] + size + -size % alignment
    return [*offsets, end]


def tensor_over(buffer: memoryview, template: torch.Tensor) -> torch.Tensor:
    """Returns a tensor in the form of a dense template, whose storage keeps ``buffer`` alive."""
    if not (count := template.numel()):
        return torch.empty_like(template, device="cpu")
    flat = torch.frombuffer(buffer, dtype=template.dtype, count=count)
    # A view would hold a second reference to the storage, through its base.
    return flat.as_strided_(template.shape, template.stride())


def trim_heap() -> None:
    """Returns freed memory to the kernel. glibc would keep that of the tensors that have moved."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


def has_room() -> bool:
    """Returns whether this process may create another mapping."""
    return len(_mappings) < _MAX_MAPPINGS


def is_shareable(tensor: torch.Tensor) -> bool:
    """Returns whether ``SharedTensor.map_into`` can succeed for a tensor."""
    if not (is_plain(tensor) and _is_large(tensor) and _core.supports_copy_on_write()):
        return False
    is_dense = torch.empty_like(tensor, device="meta").stride() == tensor.stride()
    return is_dense and (tensor.data_ptr() in _mappings or is_movable(tensor))


def _is_large(tensor: torch.Tensor) -> bool:
    return tensor.dim() > 0 and tensor.nbytes >= _MIN_MAPPED_BYTES


# --- forked children, such as the workers of a DataLoader ---

_mappings: weakref.WeakValueDictionary[int, Mapping] = weakref.WeakValueDictionary()  # by address
_memories: weakref.WeakSet[HostMemory] = weakref.WeakSet()
# Each child holds the write end of a pipe, so the read end reports its exit.
_inherited: dict[int, list[HostMemory]] = {}  # by read end
_write_ends: dict[int, int] = {}  # by forking thread


def release_exited_children() -> None:
    """Updates ``HostMemory.children``, and frees the memory that only exited children needed."""
    if not _inherited:
        return
    poll = select.poll()
    for read_end in list(_inherited):
        poll.register(read_end, select.POLLIN)
    for read_end, _ in poll.poll(0):
        if (memories := _inherited.pop(read_end, None)) is not None:
            os.close(read_end)
            for memory in memories:
                memory.children -= 1


def _before_fork() -> None:
    release_exited_children()
    if not (memories := list(_memories)):
        return
    for memory in memories:
        memory.children += 1
    for mapping in list(_mappings.values()):
        if mapping.is_shared and mapping.memory is not None:
            mapping.follow(mapping.memory, mapping.offset)
    read_end, _write_ends[threading.get_ident()] = os.pipe()
    _inherited[read_end] = memories


def _after_fork_in_parent() -> None:
    if (write_end := _write_ends.pop(threading.get_ident(), None)) is not None:
        os.close(write_end)


@atexit.register
def _keep_inherited_memory() -> None:
    """Leaks the memory of children that outlive this process; a release would zero it."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(list(_inherited.values())))


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)
