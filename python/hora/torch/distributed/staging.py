"""Runs the collectives that the extension cannot run on the caller's own tensors.

Each becomes one or more native calls on staging buffers, followed by a copy into the outputs.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed import ReduceOp

from hora import _core
from hora.errors import UsageError
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.host_only_calls import HostOnlyCalls
from hora.torch.distributed.methods import METHODS, inputs_of, outputs_of, tensors_in
from hora.torch.distributed.output_copy import OutputCopy, fill, hidden_from_torch
from hora.torch.distributed.reductions import combine, op_of
from hora.torch.distributed.work import CombinedWork, CompletionThread, EngineWork, Work
from hora.torch.operations.submission import gathered_tensor
from hora.torch.operations.tensors import may_overlap

Tensors = list[torch.Tensor]
Copies = list[tuple[torch.Tensor, torch.Tensor]]  # pairs of an output and its buffer
_MAX_SIGNATURE = 1000  # the sizes in a longer signature are replaced by their hash


class StagedCall:
    """One call of a ``ProcessGroup`` method in the long form."""

    def __init__(
        self,
        group: tuple[GroupSpec, _core.GroupCalls, CompletionThread],
        method: str,
        arguments: tuple[Any, ...],
    ) -> None:
        self._group = group
        self._spec, self._calls, self._completions = group
        self._method = method
        self._name = _core.method_names(method)[0]  # for messages
        self._arguments = arguments
        self._opts = arguments[-1]
        self._signature: str | None = None  # equal on all ranks; None derives it from the call
        self._outputs = outputs_of(method, arguments)

    def start(self) -> Work:
        """Starts the call. Raises ``UsageError`` if its arguments are invalid."""
        tensors = [*self._outputs, *inputs_of(self._method, self._arguments)]
        for tensor in tensors:
            if not isinstance(tensor, torch.Tensor):
                raise TypeError(f"{self._name}: expected a tensor, not {type(tensor).__name__}")
        with hidden_from_torch():
            if any(tensor.layout is not torch.strided for tensor in tensors):
                return self._sparse()
            if self._method.endswith("_coalesced") and not METHODS[self._method].is_in_place:
                return self._coalesced()
            special: Callable[[], Work | None] | None = getattr(self, f"_{self._method}", None)
            return (special and special()) or self._with_buffers()

    # --- Calls that the engine has, on tensors that it cannot use in place -----------------------

    def _with_buffers(self) -> Work:
        first, *rest = self._arguments
        if not METHODS[self._method].is_in_place:
            first = _map(self._empty_like, first)  # the outputs may overlap any tensor of the call
            rest[0] = _map(self._readable, rest[0])
        elif len(self._outputs) > 1:  # they may overlap each other
            first = _map(self._copy_of, first)
        else:
            first = _map(self._readable, first)
        return self._call(self._method, (first, *rest), self._writer(tensors_in(first)))

    def _writer(self, buffers: Tensors) -> Callable[[Any], None]:
        """Returns a function that copies ``buffers`` into the outputs.

        The order of the copies is Gloo's. It decides the result if outputs overlap.
        """
        pairs = zip(self._outputs, buffers, strict=True)
        copies = [pair for pair in pairs if pair[0] is not pair[1] and self._writes_outputs()]
        for output, _ in copies:
            if may_overlap(output):
                raise UsageError(
                    f"{self._name}: elements of an output share memory (shape "
                    f"{tuple(output.shape)}, strides {output.stride()}). Pass a clone()"
                )
        if self._method == "all_gather_single_coalesced":
            copies = _by_rank(copies, self._spec.size)

        def write(_: Any) -> None:
            for output, buffer in copies:
                fill(output, buffer)

        return write

    def _empty_like(self, tensor: torch.Tensor, *shape: int) -> torch.Tensor:
        """Returns a buffer that the engine can use, by default of the tensor's shape."""
        device = "cpu" if self._needs_host_copy(tensor) else tensor.device
        return torch.empty(shape or tensor.shape, dtype=tensor.dtype, device=device)

    def _readable(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the tensor if the engine can use it in place, else a row-major copy.

        A copy to the host waits for the current stream.
        """
        if _core.can_read(tensor) and not self._needs_host_copy(tensor):
            return tensor
        return self._copy_of(tensor)

    def _copy_of(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._empty_like(tensor).copy_(tensor)

    def _needs_host_copy(self, tensor: torch.Tensor) -> bool:
        return tensor.is_cuda and isinstance(self._calls, HostOnlyCalls)

    def _writes_outputs(self) -> bool:
        if self._method not in ("reduce", "broadcast"):
            return True
        return bool((self._opts.rootRank == self._spec.rank) == (self._method == "reduce"))

    def _call(self, method: str, arguments: tuple[Any, ...], write: Callable[[Any], None]) -> Work:
        copy = OutputCopy(write, self._outputs)
        return self._submit(method, arguments, self._method, copy).set_staged(self._outputs, copy)

    def _submit(
        self, method: str, arguments: tuple[Any, ...], original: str, copy: OutputCopy | None
    ) -> EngineWork:
        """Starts ``method`` on buffers. The engine's messages name the ``original`` method."""
        work: EngineWork | None = self._calls.call(
            method, arguments, original, self._signature, copy
        )
        if work is None:
            tensors = [*self._outputs, *inputs_of(self._method, self._arguments)]
            found = {f"{tensor.dtype} on {tensor.device}" for tensor in tensors}
            raise UsageError(
                f"{self._name}: unsupported tensors ({', '.join(sorted(found))}). Pass CPU or "
                "CUDA tensors of an unpacked dtype"
            )
        return work

    # --- Calls that the engine lacks; a method returns None to use _with_buffers instead ---------

    def _allreduce(self) -> Work | None:
        """As on Gloo, several tensors of one shape are reduced together, like further ranks."""
        tensors = self._outputs
        if len(tensors) < 2 or len({(tensor.shape, tensor.dtype) for tensor in tensors}) > 1:
            self._method = "allreduce" if len(tensors) == 1 else "allreduce_coalesced"
            return None
        total = combine(op_of(self._opts), tensors)
        return self._reduce_copy("all_reduce", [total], lambda result: _fill_all(tensors, result))

    def _reduce_scatter(self) -> Work | None:
        (parts,) = self._arguments[1]
        sizes = [part.numel() for part in parts]
        if len(set(sizes)) == 1:
            return None
        (output,) = self._outputs
        rank = self._spec.rank
        if sizes[rank] != output.numel():
            raise UsageError(
                f"reduce_scatter: the output has {output.numel()} elements, but the input for this "
                f"rank has {sizes[rank]}"
            )
        return self._reduce_copy(
            "reduce_scatter", parts, lambda result: fill(output, torch.split(result, sizes)[rank])
        )

    def _reduce_copy(
        self, name: str, parts: Tensors, write: Callable[[torch.Tensor], None]
    ) -> Work:
        """Reduces the concatenation of ``parts`` over all ranks and passes it to ``write``."""
        op = op_of(self._opts)
        flat = self._readable(torch.cat([p.reshape(-1) for p in parts]))
        sizes = tuple(part.numel() for part in parts)
        if len(parts) > 1:
            shown = list(sizes) if len(str(sizes)) < _MAX_SIGNATURE else f"hash {hash(sizes)}"
            self._signature = f"{name}(op={op.name}, sizes={shown})"
        return self._call("allreduce", ([flat], self._opts), lambda _: write(flat))

    def _sparse(self) -> Work:
        """Sums sparse tensors by gathering all entries and adding them on every rank."""
        tensors = self._outputs
        tensor = self._outputs[0] if self._outputs else None
        if self._method != "allreduce" or tensor is None or not all(t.is_sparse for t in tensors):
            raise UsageError(
                f"{self._name}: only all_reduce supports sparse tensors, in the COO layout. "
                "Call to_dense()"
            )
        if (op := op_of(self._opts)) != ReduceOp.SUM:
            raise UsageError(f"all_reduce: sparse tensors support only SUM, not {op.name}")
        self._check_alike(tensors)
        local = combine(op, tensors).coalesce()
        dtype = local.dtype
        shape = local.shape
        dims = local.sparse_dim()
        self._signature = f"all_reduce(sparse {dtype}{list(shape)}, sparse_dim={dims})"
        # An entry is a row of bytes: its indices, followed by its values.
        widths = [dims * torch.int64.itemsize, shape[dims:].numel() * dtype.itemsize]
        parts = zip((local.indices().t(), local.values()), widths, strict=True)
        rows = torch.cat([_as(torch.uint8, part, local._nnz(), n) for part, n in parts], dim=1)
        rows = self._readable(rows)

        def write(received: _core.Gathered) -> None:
            entries = gathered_tensor(received, torch.uint8, (), rows.device).view(-1, sum(widths))
            indices, values = torch.split(entries, widths, dim=1)
            total = torch.sparse_coo_tensor(
                _as(torch.int64, indices, len(entries), dims).t(),
                _as(dtype, values, len(entries), *shape[dims:]),
                shape,
                check_invariants=False,
            ).coalesce()
            for output in tensors:
                with torch.inference_mode(output.is_inference()), torch.no_grad():
                    output.copy_(total)

        return self._call("allgather_unsized", (rows, self._opts), write)

    def _broadcast(self) -> Work | None:
        """As on Gloo, the root's tensor number ``rootTensor`` replaces all tensors."""
        tensors = self._outputs
        index = self._opts.rootTensor
        if len(tensors) == 1:
            return None
        self._check_alike(tensors)
        if not 0 <= index < len(tensors):
            raise UsageError(f"broadcast: invalid root tensor {index} of {len(tensors)} tensors")
        buffer = self._copy_of(tensors[index])
        return self._call("broadcast", ([buffer], self._opts), lambda _: _fill_all(tensors, buffer))

    def _allgather(self) -> Work | None:
        """As on Gloo, with several inputs each output list receives all inputs of all ranks."""
        lists, inputs = self._arguments[:2]
        if len(inputs) == 1:
            return None
        if not inputs:
            raise UsageError("all_gather: the list of inputs is empty")
        if all(len(outputs) == self._spec.size for outputs in lists):
            buffers = _map(self._empty_like, lists)
            outputs = [[each] for each in buffers]
            return self._each("allgather", outputs, [[each] for each in inputs], buffers)
        self._check_alike([*inputs, *self._outputs], compares_shapes=False)
        sizes = [tensor.numel() for tensor in inputs] * self._spec.size
        if any([output.numel() for output in outputs] != sizes for outputs in lists):
            raise UsageError(f"all_gather: each output list needs tensors of {sizes} elements")
        flat = self._readable(torch.cat([tensor.reshape(-1) for tensor in inputs]))
        whole = flat.new_empty(sum(sizes))

        def write(_: Any) -> None:
            for outputs in lists:
                for output, part in zip(outputs, torch.split(whole, sizes), strict=True):
                    fill(output, part)

        return self._call("all_gather_single", (whole, flat, self._opts), write)

    def _gather_single(self) -> Work:
        whole, part, opts = self._arguments
        self._method = "gather"
        if opts.rootRank != self._spec.rank:  # the output is ignored on other ranks
            self._outputs = []
            return self._call("gather", ([], [self._readable(part)], opts), lambda _: None)
        size = self._spec.size
        if whole.numel() != part.numel() * size or whole.dtype != part.dtype:
            raise UsageError(
                f"{self._name}: size or dtype mismatch: the full tensor has {whole.numel()} "
                f"elements of {whole.dtype}, but {size} ranks with {part.numel()} elements each "
                f"need {part.numel() * size} elements of {part.dtype}"
            )
        rows = self._empty_like(whole, size, part.numel())
        arguments = ([list(rows)], [self._readable(part)], opts)
        return self._call("gather", arguments, lambda _: fill(whole, rows))

    def _coalesced(self) -> Work:
        outputs, inputs = self._arguments[:2]
        buffers = _map(self._empty_like, outputs)
        method = self._method.removesuffix("_coalesced")
        if method != "allgather":
            return self._each(method, buffers, inputs, buffers)
        if len(outputs) != self._spec.size or {len(row) for row in outputs} != {len(inputs)}:
            raise UsageError(
                f"all_gather_coalesced: the outputs must be {self._spec.size} lists, one for each "
                f"rank, of {len(inputs)} tensors each"
            )
        columns = [[list(column)] for column in zip(*buffers, strict=True)]
        return self._each(method, columns, [[tensor] for tensor in inputs], buffers)

    def _each(self, method: str, outputs: list[Any], inputs: list[Any], buffers: list[Any]) -> Work:
        """Starts ``method`` for each pair of output and input. The engine fuses the calls.

        ``outputs`` consists of the ``buffers``, which are arranged like the caller's outputs. Those
        are written after the last pair, because they may overlap the tensors of any pair.
        """
        if len(outputs) != len(inputs):
            raise UsageError(f"{self._name}: got {len(outputs)} outputs for {len(inputs)} inputs")
        copy = OutputCopy(self._writer(tensors_in(buffers)), self._outputs)
        reduce_op = getattr(self._opts, "reduceOp", None)
        opts = SimpleNamespace(asyncOp=True, timeout=self._opts.timeout, reduceOp=reduce_op)
        self._signature = f"{self._method}({len(inputs)} tensors)"  # as in group_calls.cc
        readable = _map(self._readable, inputs)
        works = [
            self._submit(method, (*pair, opts), method, copy if number == len(inputs) else None)
            for number, pair in enumerate(zip(outputs, readable, strict=True), 1)
        ]
        for last in works[-1:]:
            last.set_staged(self._outputs, copy)
        work = CombinedWork(self._completions, works)
        work._outputs = self._outputs
        return work

    def _check_alike(self, tensors: Tensors, compares_shapes: bool = True) -> None:
        """Rejects tensors that a copy between them would convert silently."""
        kinds = {f"{each.dtype}{list(each.shape) if compares_shapes else ''}" for each in tensors}
        if len(kinds) > 1:
            raise UsageError(
                f"{self._name}: the tensors of one call differ ({', '.join(sorted(kinds))}). "
                "Make a separate call for each kind"
            )


def _by_rank(copies: Copies, size: int) -> Copies:
    """Splits the copies of gathered tensors into the parts of each rank, those of rank 0 first."""
    if any(output.dim() == 0 or len(output) % size for output, _ in copies):
        return copies  # Gloo rejects these shapes
    parts = [(output.tensor_split(size), buffer.tensor_split(size)) for output, buffer in copies]
    return [(outputs[rank], buffers[rank]) for rank in range(size) for outputs, buffers in parts]


def _fill_all(outputs: Tensors, result: torch.Tensor) -> None:
    for output in outputs:
        fill(output, result)


def _map(function: Callable[[torch.Tensor], torch.Tensor], operand: Any) -> Any:
    if isinstance(operand, torch.Tensor):
        return function(operand)
    return [_map(function, item) for item in operand]


def _as(dtype: torch.dtype, tensor: torch.Tensor, *shape: int) -> torch.Tensor:
    """Returns a copy of the tensor's bytes as ``dtype`` and ``shape``."""
    result = torch.empty(shape, dtype=dtype, device=tensor.device)
    if result.numel():
        result.view(-1).view(tensor.dtype).view(tensor.shape).copy_(tensor)
    return result
