"""The operations of a ``torch.distributed`` process group, implemented on hora's engine.

All ranks make the same calls in the same order, so operations are unnamed and match by their order
within each kind. Methods that PyTorch 2.13 renamed exist under both names.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch._C._distributed_c10d import (
    AllreduceOptions,
    Backend,
    BroadcastOptions,
    ErrorType,
    GatherOptions,
    ReduceOptions,
    ReduceScatterOptions,
    _allow_inflight_collective_as_graph_input,
)
from torch.distributed import ReduceOp as TorchOp

from hora import _core
from hora.errors import UsageError
from hora.torch.distributed.communicator import Communicator, GroupSpec
from hora.torch.distributed.p2p import ANY_RANK, PointToPoint, monitored_barrier
from hora.torch.distributed.reductions import (
    bitwise_function,
    fast_path_options,
    op_of,
    reduction_options,
)
from hora.torch.distributed.work import CompletionThread, Work, fill, is_in_backward
from hora.torch.operations.handle import Handle
from hora.torch.operations.profiling import profiling
from hora.torch.operations.submission import (
    Options,
    gathered_tensor,
    start,
    start_gathering,
    start_group_in_place,
    start_in_place,
)

Tensors = list[torch.Tensor]
_BUCKET_WAIT_S = 0.02  # how long backward waits for a bucket before it continues


class Collectives:
    """Mixin that implements a process group for PyTorch's ``ProcessGroup`` or ``BackendBase``."""

    rank: Callable[[], int]  # both provided by the PyTorch base class
    size: Callable[[], int]
    _communicator: Communicator | None = None  # None until the group has formed

    def _connect(self, spec: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        communicator = Communicator(spec)
        self._communicator = communicator
        self._attach(spec, communicator.number)

    def _attach(self, spec: GroupSpec, number: int) -> None:
        """Sets up the state for the engine's group with ID ``number``."""
        self._spec = spec
        self._group = self.number = number
        is_on_one_host = self._communicator is not None and self._communicator.is_on_one_host
        self._completions = CompletionThread(spec.size, is_on_one_host=is_on_one_host)
        self._p2p_completions = CompletionThread(spec.size)  # a recv may wait for a long time
        self._p2p = PointToPoint(spec, self._group, self._p2p_completions)
        self.models = itertools.count()  # model numbers for the operation names of DDP hooks
        self._allgather_options = Options(_core.ALLGATHER, process_set=self._group)
        self._fast_options = fast_path_options(self._group)
        self._done = Work(self._completions, [], [])
        self._sequence_number = 0  # collectives started so far

    @property
    def last_error(self) -> Exception | None:
        """The last error of a future. PyTorch's C++ code reraises it as a plain RuntimeError."""
        return self._completions.last_error

    # --- Backend interface -----------------------------------------------------------------------

    def getBackendName(self) -> str:
        """Returns "hora"."""
        return "hora"

    @property
    def options(self) -> Backend.Options:
        """The options for creating another group like this one."""
        return Backend.Options("hora", timedelta(seconds=self._spec.timeout_s))

    supports_splitting = True
    # Features that only NCCL has.
    supports_coalescing = supports_shrinking = supports_time_estimate = False

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        """Returns False: the backend has no allocator of its own."""
        return False

    def get_error(self) -> ErrorType:
        """Returns SUCCESS: errors are raised by the affected operation and are not stored."""
        return ErrorType.SUCCESS

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Does nothing: the ranks connect when the group is created."""

    def perform_nocolor_split(self, device: torch.device) -> None:
        """Does nothing: non-members do not take part in creating a subgroup."""

    def _get_sequence_number_for_group(self) -> int:
        return self._sequence_number

    def _set_sequence_number_for_group(self) -> None:
        """Does nothing: every rank starts counting at 0."""

    def set_timeout(self, timeout: timedelta) -> None:
        """Sets the timeout of operations started from now on. Call this on every rank."""
        self._spec.timeout_s = timeout.total_seconds()
        if self._communicator is not None:
            self._communicator.apply_timeout()

    def shutdown(self) -> None:
        """Leaves the group. Called by ``destroy_process_group``."""
        try:
            if self._communicator is not None:
                self._communicator.leave()
        finally:
            self._completions.close()
            self._p2p_completions.close()

    def abort(self) -> None:
        """Fails the pending operations on all ranks and shuts the group down."""
        if self._communicator is not None:
            self._communicator.abort("has aborted the process group")
        self.shutdown()

    # --- Reductions ------------------------------------------------------------------------------

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduces one or more tensors in place."""
        tensors = tensors if isinstance(tensors, list) else [tensors]
        opts = opts or AllreduceOptions()
        if len(tensors) == 1 and (work := self._allreduce_fast_path(tensors, opts)) is not None:
            return work
        blocking = _is_blocking(opts)
        op = op_of(opts)
        if combine := bitwise_function(op):
            return self._reduce_by_allgather(tensors, combine)
        if tensors[0].layout is torch.sparse_coo:
            return self._allreduce_sparse(tensors[0], op)
        options = reduction_options(_core.ALLREDUCE, opts, self._group)
        handle: Handle[Any]
        if len(tensors) == 1:
            handle = start_in_place(None, _detached(tensors[0]), options, blocking=blocking)
        else:
            values = [_detached(tensor) for tensor in tensors]
            handle = start_group_in_place(None, values, options, blocking=blocking)
        return self._work([handle], tensors)

    allreduce_coalesced = allreduce_sparse = allreduce

    def reduce_parts(self, parts: Sequence[tuple[str, Tensors, Options]], outputs: Tensors) -> Work:
        """Reduces each (name, tensors, options) part in place. The result is ``outputs``."""
        handles = [start_group_in_place(name, group, options) for name, group, options in parts]
        return self._work(handles, outputs)

    def _allreduce_fast_path(self, tensors: Tensors, opts: Any) -> Work | None:
        """Starts a SUM or AVG of one tensor. Returns None if the general path is needed."""
        options = self._fast_options.get(hash(getattr(opts, "reduceOp", opts)))
        if options is None:
            return None
        (tensor,) = tensors
        if getattr(opts, "asyncOp", True):
            run_inline = self._completions.prefers_inline and tensor.is_cpu and is_in_backward()
            run_inline = run_inline and not profiling()  # a profiled wait has no timeout
            handle = _core.submit(None, tensor, tensor, options, False, run_inline)
            work = None if handle is None else self._work([handle], tensors)
            if run_inline and work is not None:
                work.is_done_within(_BUCKET_WAIT_S)
            return work
        # A blocking call needs neither a handle nor a new Work.
        if _core.run(None, tensor, tensor, options) is None:
            return None
        self._sequence_number += 1
        return self._done

    def reduce(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduces into the root's tensor. The other ranks' tensors are unchanged."""
        opts = opts or ReduceOptions()
        (tensor,) = tensors
        if bitwise_function(op_of(opts)):
            copy = tensor.clone() if self.rank() != opts.rootRank else tensor
            return self.allreduce([copy], opts)
        options = reduction_options(_core.ALLREDUCE, opts, self._group)
        if self.rank() == opts.rootRank:
            return self._work([start_in_place(None, _detached(tensor), options)], tensors)
        return self._work([start(None, _detached(tensor), options)], tensors)

    def reduce_scatter_single(
        self, output: torch.Tensor, operand: torch.Tensor, opts: Any = None
    ) -> Work:
        """Reduces ``operand`` and writes this rank's equal part of the result to ``output``."""
        opts = opts or ReduceScatterOptions()
        self._check_parts(operand, output, "reduce_scatter")
        rows = _detached(operand).reshape(self.size(), -1)
        if combine := bitwise_function(op_of(opts)):
            summed = rows.clone()
            work = self._reduce_by_allgather([summed], combine)
            return work.into(output, summed[self.rank()])
        options, blocking = (
            reduction_options(_core.REDUCESCATTER, opts, self._group),
            _is_blocking(opts),
        )
        if _can_write_directly(output, rows) and _are_disjoint(output, rows):
            row = _detached(output).view(1, -1)
            if (direct := _core.submit(None, rows, row, options, False, blocking)) is not None:
                return self._work([direct], [output])
        handle = start(None, rows, options, blocking=blocking)
        return self._work([handle], [output], lambda: fill(output, handle.wait()))

    _reduce_scatter_base = reduce_scatter_single

    def reduce_scatter(self, outputs: Tensors, operands: list[Tensors], opts: Any = None) -> Work:
        """Reduces the i-th input of all ranks into the output of rank i. Sizes may differ."""
        (output,), (parts,) = outputs, operands
        if len({part.numel() for part in parts}) == 1:
            return self.reduce_scatter_single(output, torch.cat(_flat(parts)), opts)
        whole = torch.cat(_flat(parts))
        begin = sum(part.numel() for part in parts[: self.rank()])
        work = self.allreduce([whole], opts or ReduceScatterOptions())
        return work.into(output, whole[begin : begin + output.numel()])

    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, operands: Tensors, opts: Any = None
    ) -> Work:
        """Runs ``reduce_scatter_single`` for each pair of output and input."""
        pairs = zip(outputs, operands, strict=True)
        return self._combine([self.reduce_scatter_single(*pair, opts) for pair in pairs])

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _allreduce_sparse(self, tensor: torch.Tensor, op: Any) -> Work:
        """Reduces a sparse tensor by gathering all entries and summing them on every rank."""
        if op != TorchOp.SUM:
            raise UsageError(f"sparse tensors support only SUM, not {op}")
        local = _detached(tensor).coalesce()
        parts = [local.indices().t().contiguous(), local.values()]
        handle = start_gathering(None, parts, self._allgather_options)

        def finish() -> None:
            indices, values = (gathered.tensor for gathered in handle.wait())
            with torch.no_grad():
                tensor.copy_(torch.sparse_coo_tensor(indices.t(), values, tensor.shape).coalesce())

        return self._work([handle], [tensor], finish)

    def _reduce_by_allgather(
        self, tensors: Tensors, combine: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
    ) -> Work:
        """Gathers all operands, in one operation, and combines them on every rank."""
        handle = start_gathering(None, _flat(tensors), self._allgather_options)

        def finish() -> None:
            for tensor, gathered in zip(tensors, handle.wait(), strict=True):
                result, *others = gathered.tensor.reshape(self.size(), -1)
                for other in others:
                    result = combine(result, other)
                fill(tensor, result)

        return self._work([handle], tensors, finish)

    # --- Data movement ---------------------------------------------------------------------------

    def broadcast(self, tensors: Tensors, opts: Any = None) -> Work:
        """Overwrites the tensor with the root's."""
        opts = opts or BroadcastOptions()
        (tensor,) = tensors
        options = Options(_core.BROADCAST, root_rank=opts.rootRank, process_set=self._group)
        handle = start_in_place(None, _detached(tensor), options, blocking=_is_blocking(opts))
        return self._work([handle], tensors)

    def allgather(self, outputs: list[Tensors], operands: Tensors, opts: Any = None) -> Work:
        """Gathers one tensor from every rank. Sizes may differ."""
        return self._combine(
            [
                self._start_allgather(operand, output, opts)
                for output, operand in zip(outputs, operands, strict=True)
            ]
        )

    def allgather_coalesced(
        self, outputs: list[Tensors], operands: Tensors, opts: Any = None
    ) -> Work:
        """Gathers several tensors from every rank. ``outputs`` has one list per rank."""
        by_tensor = [list(column) for column in zip(*outputs, strict=True)]
        return self.allgather(by_tensor, operands)

    def all_gather_single(
        self, output: torch.Tensor, operand: torch.Tensor, opts: Any = None
    ) -> Work:
        """Concatenates the tensors of all ranks into ``output``."""
        self._check_parts(output, operand, "all_gather")
        return self._start_allgather(operand, [output], opts)

    _allgather_base = all_gather_single

    def all_gather_single_coalesced(
        self, outputs: Tensors, operands: Tensors, opts: Any = None
    ) -> Work:
        """Runs ``all_gather_single`` for each pair of output and input."""
        pairs = zip(outputs, operands, strict=True)
        return self._combine([self.all_gather_single(*pair) for pair in pairs])

    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def _start_allgather(self, operand: torch.Tensor, outputs: Tensors, opts: Any) -> Work:
        return self._start_receiving(
            _detached(operand).reshape(-1), self._allgather_options, outputs, opts
        )

    def all_to_all_single(
        self,
        output: torch.Tensor,
        operand: torch.Tensor,
        output_splits: Sequence[int] = (),
        input_splits: Sequence[int] = (),
        opts: Any = None,
    ) -> Work:
        """Sends rows of ``operand`` to each rank and receives into ``output`` in rank order."""
        rows = _detached(operand)
        if not input_splits and rows.shape[0] % self.size():
            raise UsageError(
                f"all_to_all_single: {rows.shape[0]} rows cannot be split evenly among "
                f"{self.size()} ranks; pass input_split_sizes"
            )
        return self._start_alltoall(rows, list(input_splits) or None, [output], opts)

    alltoall_base = all_to_all_single

    def alltoall(self, outputs: Tensors, operands: Tensors, opts: Any = None) -> Work:
        """Sends one tensor to each rank and receives one from each rank."""
        sizes = [operand.numel() for operand in operands]
        return self._start_alltoall(torch.cat(_flat(operands)), sizes, outputs, opts)

    def gather(self, outputs: list[Tensors], operands: Tensors, opts: Any = None) -> Work:
        """Gathers one tensor from every rank on the root."""
        root = (opts or GatherOptions()).rootRank
        (operand,) = _flat(operands)
        sizes = [operand.numel() if rank == root else 0 for rank in range(self.size())]
        return self._start_alltoall(operand, sizes, outputs[0] if outputs else [], opts)

    def gather_single(self, output: torch.Tensor, operand: torch.Tensor, opts: Any = None) -> Work:
        """Concatenates the tensors of all ranks into the root's ``output``."""
        opts = opts or GatherOptions()
        if self.rank() != opts.rootRank:  # ``output`` is ignored on other ranks
            return self.gather([], [operand], opts)
        self._check_parts(output, operand, "gather")
        return self.gather([[output]], [operand], opts)

    gather_into_tensor = gather_single

    def scatter(self, outputs: Tensors, operands: list[Tensors], opts: Any = None) -> Work:
        """Sends one of the root's tensors to each rank."""
        parts = _flat(operands[0]) if operands else [outputs[0].new_empty(0)] * self.size()
        return self._start_alltoall(
            torch.cat(parts), [part.numel() for part in parts], outputs, opts
        )

    def _start_alltoall(
        self, rows: torch.Tensor, sizes: list[int] | None, outputs: Tensors, opts: Any
    ) -> Work:
        options = Options(_core.ALLTOALL, process_set=self._group, splits=sizes)
        return self._start_receiving(rows, options, outputs, opts)

    def _start_receiving(
        self, rows: torch.Tensor, options: Options, outputs: Tensors, opts: Any
    ) -> Work:
        """Starts an allgather or alltoall, without a copy if a single output fits the result."""
        is_direct = len(outputs) == 1 and _can_write_directly(outputs[0], rows)
        if not is_direct:
            handle = start_gathering(None, [rows], options, blocking=_is_blocking(opts))
            return self._work(
                [handle], outputs, lambda: _split_into(handle.wait()[0].tensor, outputs)
            )
        direct = _core.submit(None, rows, outputs[0], options, False, _is_blocking(opts))

        def finish() -> None:
            (received,) = direct.gathered()
            if received.nbytes or not any(received.first_dims):
                _split_into(
                    gathered_tensor(received, rows.dtype, rows.shape[1:], rows.device), outputs
                )

        return self._work([direct], outputs, finish)

    def barrier(self, opts: Any = None) -> Work:
        """Completes once all ranks have arrived and all earlier CPU collectives are done."""
        earlier = list(self._completions.pending.values())

        def finish() -> None:
            for work in earlier:
                work.is_done_within(None)
                work.is_completed()

        options = Options(_core.BARRIER, process_set=self._group)
        handle = _core.submit(None, None, None, options)
        return self._work([handle], [torch.empty(0)], finish)

    # --- Point-to-point --------------------------------------------------------------------------

    def send(self, tensors: Tensors, to: int, tag: int = 0) -> Work:
        """Sends a tensor. Sends and receives with the same tag match in call order."""
        return self._p2p.send(_detached(tensors[0]), to, tag)

    def recv(self, tensors: Tensors, source: int, tag: int = 0) -> Work:
        """Receives a tensor. Sends and receives with the same tag match in call order."""
        return self._p2p.receive(_detached(tensors[0]), source, tag)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        """Receives a tensor from the first rank that sends one with this tag."""
        return self._p2p.receive(_detached(tensors[0]), ANY_RANK, tag)

    def monitored_barrier(self, limit: Any = None, wait_all_ranks: bool = False) -> None:
        """Runs a barrier in which rank 0 reports the ranks that did not arrive in time.

        ``limit`` is a timedelta, options with a ``timeout``, or None for the group's timeout.
        """
        timeout = getattr(limit, "timeout", limit)
        timeout_s = self._spec.timeout_s if timeout is None else timeout.total_seconds()
        monitored_barrier(self._p2p, self.rank(), self.size(), timeout_s, wait_all_ranks)

    # --- Shared code -----------------------------------------------------------------------------

    def _work(
        self,
        handles: Sequence[_core.Handle],
        outputs: Tensors,
        finish: Callable[[], None] | None = None,
    ) -> Work:
        self._sequence_number += 1
        work = Work(self._completions, handles, outputs, finish, self._sequence_number)
        if _allow_inflight_collective_as_graph_input():
            work.register()
        return work

    def _combine(self, works: Sequence[Work]) -> Work:
        return works[0] if len(works) == 1 else Work.combine(self._completions, works)

    def _check_parts(self, whole: torch.Tensor, part: torch.Tensor, op_name: str) -> None:
        if whole.numel() != part.numel() * self.size() or whole.dtype != part.dtype:
            raise UsageError(
                f"{op_name}: size or dtype mismatch: the full tensor has {whole.numel()} elements "
                f"of {whole.dtype}, but {self.size()} ranks with {part.numel()} elements each need "
                f"{part.numel() * self.size()} elements of {part.dtype}"
            )


def _is_blocking(opts: Any) -> bool:
    """Returns whether the call is synchronous, so that the caller's thread can run it."""
    return not getattr(opts, "asyncOp", True)


def _detached(tensor: torch.Tensor) -> torch.Tensor:
    """Detaches the tensor: as in other backends, autograd does not see the writes."""
    return tensor.detach() if tensor.requires_grad else tensor


def _flat(tensors: Tensors) -> Tensors:
    return [_detached(tensor).reshape(-1) for tensor in tensors]


def _can_write_directly(output: torch.Tensor, rows: torch.Tensor) -> bool:
    """Returns whether the engine can read ``rows`` and write ``output`` without a copy."""
    return all(
        tensor.is_cpu and tensor.numel() and _core.can_read(tensor) for tensor in (output, rows)
    )


def _are_disjoint(tensor: torch.Tensor, other: torch.Tensor) -> bool:
    return not -tensor.nbytes < tensor.data_ptr() - other.data_ptr() < other.nbytes


def _split_into(gathered: torch.Tensor, outputs: Tensors) -> None:
    """Copies consecutive parts of ``gathered`` into the outputs."""
    received, begin = gathered.reshape(-1), 0
    capacity = sum(output.numel() for output in outputs)
    if outputs and received.numel() != capacity:
        raise UsageError(f"received {received.numel()} elements, but the outputs hold {capacity}")
    for output in outputs:
        fill(output, received[begin : begin + output.numel()])
        begin += output.numel()
