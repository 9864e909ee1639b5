"""Gathers the rows of all ranks' parts: tensors, and objects that may hold tensors."""

from __future__ import annotations

import math
from collections.abc import Sequence
from struct import Struct
from typing import Any, NamedTuple

import torch

from hora.errors import UsageError
from hora.process_sets import rank_in_set
from hora.torch.operations.devices import receiving_gpu
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import (
    GatherResult,
    run_group_gathering,
    run_group_gathering_into,
    start_gathering,
)
from hora.torch.operations.validation import ALLGATHER, Options
from hora.torch.parts import held_tensors
from hora.torch.parts.held_tensors import Serialized, as_bytes
from hora.torch.parts.results import Attach, BatchResults

# The lengths of an object's content and of its tensors' specs. Without specs, the content is the
# text of an error.
_LENGTHS = Struct("<qq")


class GatheredRows(NamedTuple):
    """The rows of all ranks for one tensor."""

    whole: torch.Tensor  # an ordinary tensor, without a gradient
    counts: list[int]  # the number of rows from each rank
    has_grad: bool  # the tensor needs a gradient on any rank


class GatheredObjects:
    """The rows of all ranks for one sequence of objects.

    Attributes:
        error: Why this rank's objects cannot be serialized, or "". ``gather_rows`` replaces it with
            the errors of all ranks.
    """

    def __init__(self, batch: BatchResults, own: Any, *, with_grad: bool) -> None:
        """Serializes ``own``, a list or an array. A rank that repeats a sample sends nothing."""
        self._batch = batch
        self._own = own if batch.part.size else own[:0]
        self._sent: Serialized | None = None
        self.error = ""
        self._received: list[tuple[bytes, list[tuple[bool, Any]], torch.Tensor]] = []
        self._on_gpu: Sequence[torch.Tensor] = ()
        self._has_grad = with_grad and torch.is_grad_enabled()
        self.sources: list[torch.Tensor] = []  # this rank's tensors that need a gradient
        try:
            held = Serialized(own)
            self._sent = held if batch.part.size else Serialized(self._own)
        except UsageError as error:  # the other ranks must not wait
            self.error = str(error)
        else:
            self.sources = [each for each in held.tensors if each.requires_grad]

    def parts(self, attach: Attach | None) -> list[Any]:
        """Returns the objects of each rank. With ``attach``, their tensors keep their gradient."""
        rank = rank_in_set(self._batch.process_set)[0]
        tensors = [
            list(held_tensors.restore_tensors(specs, on_host, on_gpu))
            if index != rank or self.sources
            else []
            for index, ((_, specs, on_host), on_gpu) in enumerate(
                zip(self._received, self._on_gpu, strict=True)
            )
        ]
        places = [
            (index, position)
            for index, (_, specs, _) in enumerate(self._received)
            for position, (has_grad, _) in enumerate(specs)
            if has_grad
        ]
        if attach is not None and places:
            own = [number for number, (index, _) in enumerate(places) if index == rank]
            results = attach(
                [tensors[index][position] for index, position in places],
                self.sources,
                lambda gradients: [gradients[each] for each in own],
            )
            for (index, position), result in zip(places, results, strict=True):
                tensors[index][position] = result
        return [
            held_tensors.deserialize(content, tensors[index])
            if index != rank or self.sources
            else self._own
            for index, (content, _, _) in enumerate(self._received)
        ]

    def _host_bytes(self) -> torch.Tensor:
        sent = self._sent
        content = self.error.encode() if sent is None else sent.content
        specs = b"" if sent is None else sent.encode_specs(self._has_grad)
        head = bytearray().join([_LENGTHS.pack(len(content), len(specs)), content, specs])
        elements = [] if sent is None else sent.elements(is_cuda=False)
        tensor = torch.frombuffer(head, dtype=torch.uint8)
        return torch.cat([tensor, *elements]) if elements else tensor

    def _gpu_bytes(self) -> torch.Tensor | None:
        elements = [] if self._sent is None else self._sent.elements(is_cuda=True)
        return torch.cat(elements) if elements else None

    def _receive(self, gathered: GatherResult) -> bool:
        """Returns whether any rank has tensors on a GPU."""
        failures = []
        parts = gathered.tensor.split_with_sizes(gathered.rows)
        for rank, part in zip(self._batch.process_set.ranks, parts, strict=True):
            data: Any = part.numpy()
            content_length, specs_length = _LENGTHS.unpack_from(data)
            middle = _LENGTHS.size + content_length
            content, end = bytes(data[_LENGTHS.size : middle]), middle + specs_length
            if not specs_length:
                failures.append(f"rank {rank} ({content.decode()})")
                continue
            specs = held_tensors.decode_specs(bytes(data[middle:end]))
            self._received.append((content, specs, part[end:]))
        self.error = ", ".join(failures)
        self._on_gpu = parts  # never read, unless the operation on the GPU replaces them
        return any(held_tensors.needs_gpu(specs) for _, specs, _ in self._received)


def gather_rows(
    batch: BatchResults,
    tensors: Sequence[torch.Tensor],
    lists: Sequence[GatheredObjects],
    digest: int,
    needs_grad: Sequence[bool] = (),
    *,
    outputs: Sequence[torch.Tensor] = (),
) -> list[GatheredRows]:
    """Gathers all fields at once, without a wait for a GPU. Collective.

    Args:
        batch: The call.
        tensors: This rank's rows, without a gradient.
        lists: The sequences of objects, which receive those of the other ranks.
        digest: A number of 32 bits, on which the ranks must agree.
        needs_grad: Empty, or whether each of the ``tensors`` needs a gradient on this rank.
        outputs: Empty, or the memory for the results of the first tensors on the CPU. Each of those
            tensors is a slice of its output.

    Raises:
        MismatchError: The ranks' digests, dtypes or shapes of rows differ.
    """
    host_rows = [each for each in tensors if not each.is_cuda]
    gpu_rows = [each for each in tensors if each.is_cuda]
    gpu_bytes = [each._gpu_bytes() for each in lists]
    on_gpu = None
    if gpu_rows or any(each is not None for each in gpu_bytes):
        on_gpu = _start_on_gpu(batch, gpu_rows, gpu_bytes)
    sent = _with_one_dtype([*host_rows, *(each._host_bytes() for each in lists)])
    dtype = sent[0].dtype if sent else torch.uint8
    # The shapes of empty tensors carry the flags and the digest.
    shapes = [*((int(each), 0) for each in needs_grad), (0, digest)]
    sent += [torch.empty(each, dtype=dtype, device="cpu") for each in shapes]
    options = Options(ALLGATHER, process_set=batch.process_set)
    with batch.ending_on_mismatch(on_gpu):
        if outputs:
            targets = [x if x.dtype is dtype else _rows_of_bytes(x) for x in outputs]
            missing = [None] * (len(sent) - len(targets))
            from_host = run_group_gathering_into(batch.operation, sent, targets + missing, options)
        else:
            from_host = run_group_gathering(batch.operation, sent, options)
    host_lists = from_host[len(host_rows) :]
    needs_gpu = [x._receive(y) for x, y in zip(lists, host_lists, strict=False)]
    if on_gpu is None and any(needs_gpu):  # only other ranks have such tensors
        on_gpu = _start_on_gpu(batch, gpu_rows, gpu_bytes)
    from_gpu = [] if on_gpu is None else on_gpu.wait()
    for each, gathered in zip(lists, from_gpu[len(gpu_rows) :], strict=False):
        each._on_gpu = gathered.tensor.split_with_sizes(gathered.rows)
    for each in lists:
        if each.error:
            raise UsageError(f"{batch.call}: cannot serialize the object of {each.error}")
    flags = [any(each.rows) for each in host_lists[len(lists) : -1]] or [False] * len(tensors)
    results = iter(from_host), iter(from_gpu)
    return [_restore(next(results[x.is_cuda]), x, y) for x, y in zip(tensors, flags, strict=True)]


def _start_on_gpu(
    batch: BatchResults, rows: list[torch.Tensor], elements: list[torch.Tensor | None]
) -> Handle[list[GatherResult]]:
    devices = (each.device for each in (*rows, *elements) if each is not None)
    empty = torch.empty(0, dtype=torch.uint8, device=next(devices, None) or receiving_gpu())
    sent = _with_one_dtype([*rows, *(empty if each is None else each for each in elements)])
    options = Options(ALLGATHER, process_set=batch.process_set)
    return start_gathering(batch.gpu_operation, sent, options)


def _with_one_dtype(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns tensors with different dtypes as bytes, because each dtype takes its round trips."""
    if len({each.dtype for each in tensors}) <= 1:
        return tensors
    return [each if each.dtype is torch.uint8 else _rows_of_bytes(each) for each in tensors]


def _rows_of_bytes(rows: torch.Tensor) -> torch.Tensor:
    return as_bytes(rows).view(len(rows), math.prod(rows.shape[1:]) * rows.element_size())


def _restore(gathered: GatherResult, own: torch.Tensor, has_grad: bool) -> GatheredRows:
    whole = gathered.tensor
    if whole.dtype != own.dtype:
        # Unlike a view, the result of detach() accepts any change in place.
        whole = as_bytes(whole).view(own.dtype).view(len(whole), *own.shape[1:]).detach()
    return GatheredRows(whole, gathered.rows, has_grad)
