"""The collectives of ``torch.distributed`` on hora's engine, for whichever class PyTorch asks for.

Ranks make the same calls in the same order, and operations have no names: the n-th of a kind meets
the n-th of every other rank. Methods that PyTorch 2.13 has renamed are here under both names.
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
from hora.errors import HoraError, UsageError
from hora.torch.distributed.communicator import Members, Membership
from hora.torch.distributed.error_translation import in_job
from hora.torch.distributed.monitored import monitored_barrier
from hora.torch.distributed.p2p import ANY_RANK, Messages
from hora.torch.distributed.reductions import bitwise, op_of, reducing, sums
from hora.torch.distributed.work import Finisher, Work, fill, is_in_backward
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

__all__ = ["Collectives"]

Tensors = list[torch.Tensor]
_FOR_A_BUCKET_S = 0.02  # how long a backward pass waits for other ranks before it goes on


class Collectives:
    """What a process group does, and how it begins and ends; mixed into a class of PyTorch's."""

    rank: Callable[[], int]  # PyTorch's classes have these two
    size: Callable[[], int]
    _members: Members | None = None  # none yet

    def _form(self, membership: Membership) -> None:
        """Blocks until all ranks are there. Raises HoraError."""
        members = Members(membership)
        self._members = members
        self._use(membership, members.number)

    def _use(self, membership: Membership, number: int) -> None:
        """``number`` is what the engine calls the group."""
        self._membership = membership
        self._group = self.number = number
        is_on_one_host = self._members is not None and self._members.is_on_one_host
        self._finisher = Finisher(membership.ranks, is_on_one_host=is_on_one_host)
        self._of_messages = Finisher(membership.ranks)  # one may be awaited for long
        self._messages = Messages(membership, self._group, self._of_messages)
        self.models = itertools.count()  # numbers for those that name their operations
        self._gathering = Options(_core.ALLGATHER, process_set=self._group)
        self._sums = sums(self._group)
        self._done = Work(self._finisher, [], [])
        self._collectives = 0  # how many there have been

    # --- what PyTorch asks of whoever does the work ----------------------------------------------

    def getBackendName(self) -> str:
        """Its name."""
        return "hora"

    @property
    def options(self) -> Backend.Options:
        """Those with which another group like this one can be made."""
        return Backend.Options("hora", timedelta(seconds=self._membership.patience_s))

    supports_splitting = True
    # What only NCCL has.
    supports_coalescing = supports_shrinking = supports_time_estimate = False

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        """Whether the group has memory of its own to offer."""
        return False

    def get_error(self) -> ErrorType:
        """None is kept: each ends the operation that meets it."""
        return ErrorType.SUCCESS

    def eager_connect_single_device(self, device: torch.device) -> None:
        """All ranks are connected as soon as there is a group."""

    def perform_nocolor_split(self, device: torch.device) -> None:
        """Ranks outside of a new group have nothing to do for it."""

    def _get_sequence_number_for_group(self) -> int:
        return self._collectives

    def _set_sequence_number_for_group(self) -> None:
        """Each rank counts from 0 already."""

    def set_timeout(self, timeout: timedelta) -> None:
        """For operations that begin from now on; to be called on every rank."""
        self._membership.patience_s = timeout.total_seconds()
        if self._members is not None:
            self._members.apply_patience()
        self._messages.apply_patience()

    def shutdown(self) -> None:
        """Leaves the group; called by ``destroy_process_group``."""
        self._messages.close()
        if self._members is not None:
            self._members.leave()
        self._finisher.close()
        self._of_messages.close()

    def abort(self) -> None:
        """Ends what is open, on all ranks."""
        if self._members is not None:
            self._members.abort(f"rank {self.rank()} has aborted the process group")
        self.shutdown()

    # --- reductions ------------------------------------------------------------------------------

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        """In place; one tensor, or several at once."""
        tensors = tensors if isinstance(tensors, list) else [tensors]
        opts = opts or AllreduceOptions()
        if len(tensors) == 1 and (work := self._summed(tensors, opts)) is not None:
            return work
        waits = _waits(opts)
        op = op_of(opts)
        if combine := bitwise(op):
            return self._combined(tensors, combine)
        if tensors[0].layout is torch.sparse_coo:
            return self._sum_of_rows(tensors[0], op)
        options = reducing(_core.ALLREDUCE, opts, self._group)
        handle: Handle[Any]
        if len(tensors) == 1:
            handle = start_in_place(None, _values(tensors[0]), options, blocking=waits)
        else:
            values = [_values(tensor) for tensor in tensors]
            handle = start_group_in_place(None, values, options, blocking=waits)
        return self._work([handle], tensors)

    allreduce_coalesced = allreduce_sparse = allreduce

    def reduce_parts(self, parts: Sequence[tuple[str, Tensors, Options]], outputs: Tensors) -> Work:
        """In place, each part under its name: what ``outputs`` are made of."""
        handles = [start_group_in_place(name, group, options) for name, group, options in parts]
        return self._work(handles, outputs)

    def _summed(self, tensors: Tensors, opts: Any) -> Work | None:
        """Most calls are sums of one tensor, and small: those take the shortest way.

        None, with nothing done, for all others.
        """
        options = self._sums.get(hash(getattr(opts, "reduceOp", opts)))
        if options is None:
            return None
        (tensor,) = tensors
        if getattr(opts, "asyncOp", True):
            at_once = self._finisher.works_at_once and tensor.is_cpu and is_in_backward()
            at_once = at_once and not profiling()  # there the engine would wait without a limit
            handle = _core.submit(None, tensor, tensor, options, False, at_once)
            work = None if handle is None else self._work([handle], tensors)
            if at_once and work is not None:
                work.is_done_within(_FOR_A_BUCKET_S)
            return work
        try:  # without a handle, or a work
            if _core.run(None, tensor, tensor, options) is None:
                return None
        except HoraError as error:
            raise in_job(error, self._finisher.ranks) from None
        self._collectives += 1
        return self._done

    def reduce(self, tensors: Tensors, opts: Any = None) -> Work:
        """Leaves the tensors of all ranks but the root as they are."""
        opts = opts or ReduceOptions()
        (tensor,) = tensors
        if bitwise(op_of(opts)):
            copy = tensor.clone() if self.rank() != opts.rootRank else tensor
            return self.allreduce([copy], opts)
        options = reducing(_core.ALLREDUCE, opts, self._group)
        if self.rank() == opts.rootRank:
            return self._work([start_in_place(None, _values(tensor), options)], tensors)
        return self._work([start(None, _values(tensor), options)], tensors)

    def reduce_scatter_single(
        self, output: torch.Tensor, operand: torch.Tensor, opts: Any = None
    ) -> Work:
        """Each rank gets one of ``size`` equal parts of the sum."""
        opts = opts or ReduceScatterOptions()
        self._check_parts(operand, output, "reduce_scatter")
        rows = _values(operand).reshape(self.size(), -1)
        if combine := bitwise(op_of(opts)):
            summed = rows.clone()
            work = self._combined([summed], combine)
            return work.into(output, summed[self.rank()])
        options, waits = reducing(_core.REDUCESCATTER, opts, self._group), _waits(opts)
        if _can_take(output, rows) and _are_apart(output, rows):
            row = _values(output).view(1, -1)
            if (direct := _core.submit(None, rows, row, options, False, waits)) is not None:
                return self._work([direct], [output])
        handle = start(None, rows, options, blocking=waits)
        return self._work([handle], [output], lambda: fill(output, handle.wait()))

    _reduce_scatter_base = reduce_scatter_single

    def reduce_scatter(self, outputs: Tensors, operands: list[Tensors], opts: Any = None) -> Work:
        """Each rank gets the sum of the tensors that the others hold for it; sizes may differ."""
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
        """Several at once."""
        pairs = zip(outputs, operands, strict=True)
        return self._together([self.reduce_scatter_single(*pair, opts) for pair in pairs])

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _sum_of_rows(self, tensor: torch.Tensor, op: Any) -> Work:
        """Of a sparse tensor: every rank gathers what the others have, and adds it up."""
        if op != TorchOp.SUM:
            raise UsageError(f"sparse tensors are reduced by SUM, not by {op}")
        own = _values(tensor).coalesce()
        parts = [own.indices().t().contiguous(), own.values()]
        handle = start_gathering(None, parts, self._gathering)

        def finish() -> None:
            indices, values = (gathered.tensor for gathered in handle.wait())
            with torch.no_grad():
                tensor.copy_(torch.sparse_coo_tensor(indices.t(), values, tensor.shape).coalesce())

        return self._work([handle], [tensor], finish)

    def _combined(
        self, tensors: Tensors, combine: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
    ) -> Work:
        """Gathers all operands, in one operation, and combines them on every rank."""
        handle = start_gathering(None, _flat(tensors), self._gathering)

        def finish() -> None:
            for tensor, gathered in zip(tensors, handle.wait(), strict=True):
                result, *others = gathered.tensor.reshape(self.size(), -1)
                for other in others:
                    result = combine(result, other)
                fill(tensor, result)

        return self._work([handle], tensors, finish)

    # --- moving data -----------------------------------------------------------------------------

    def broadcast(self, tensors: Tensors, opts: Any = None) -> Work:
        """In place, from the root's tensor."""
        opts = opts or BroadcastOptions()
        (tensor,) = tensors
        options = Options(_core.BROADCAST, root_rank=opts.rootRank, process_set=self._group)
        handle = start_in_place(None, _values(tensor), options, blocking=_waits(opts))
        return self._work([handle], tensors)

    def allgather(self, outputs: list[Tensors], operands: Tensors, opts: Any = None) -> Work:
        """A tensor of every rank, whose sizes may differ."""
        return self._together(
            [
                self._gathered(operand, output, opts)
                for output, operand in zip(outputs, operands, strict=True)
            ]
        )

    def allgather_coalesced(
        self, outputs: list[Tensors], operands: Tensors, opts: Any = None
    ) -> Work:
        """Several tensors of every rank; ``outputs`` has a list of them for each rank."""
        by_tensor = [list(of_one) for of_one in zip(*outputs, strict=True)]
        return self.allgather(by_tensor, operands)

    def all_gather_single(
        self, output: torch.Tensor, operand: torch.Tensor, opts: Any = None
    ) -> Work:
        """The tensors of all ranks, one after the other in ``output``."""
        self._check_parts(output, operand, "all_gather")
        return self._gathered(operand, [output], opts)

    _allgather_base = all_gather_single

    def all_gather_single_coalesced(
        self, outputs: Tensors, operands: Tensors, opts: Any = None
    ) -> Work:
        """Several at once."""
        pairs = zip(outputs, operands, strict=True)
        return self._together([self.all_gather_single(*pair) for pair in pairs])

    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def _gathered(self, operand: torch.Tensor, outputs: Tensors, opts: Any) -> Work:
        return self._received(_values(operand).reshape(-1), self._gathering, outputs, opts)

    def all_to_all_single(
        self,
        output: torch.Tensor,
        operand: torch.Tensor,
        output_splits: Sequence[int] = (),
        input_splits: Sequence[int] = (),
        opts: Any = None,
    ) -> Work:
        """Rows of ``operand`` to each rank; ``output`` holds those that come, in rank order."""
        rows = _values(operand)
        if not input_splits and rows.shape[0] % self.size():
            raise UsageError(
                f"all_to_all_single: {rows.shape[0]} rows cannot be split evenly among "
                f"{self.size()} ranks; give input_split_sizes"
            )
        return self._exchanged(rows, list(input_splits) or None, [output], opts)

    alltoall_base = all_to_all_single

    def alltoall(self, outputs: Tensors, operands: Tensors, opts: Any = None) -> Work:
        """A tensor to each rank, and one from each."""
        sizes = [operand.numel() for operand in operands]
        return self._exchanged(torch.cat(_flat(operands)), sizes, outputs, opts)

    def gather(self, outputs: list[Tensors], operands: Tensors, opts: Any = None) -> Work:
        """A tensor of every rank, to the root."""
        root = (opts or GatherOptions()).rootRank
        (operand,) = _flat(operands)
        sizes = [operand.numel() if rank == root else 0 for rank in range(self.size())]
        return self._exchanged(operand, sizes, outputs[0] if outputs else [], opts)

    def gather_single(self, output: torch.Tensor, operand: torch.Tensor, opts: Any = None) -> Work:
        """A tensor of every rank, to the root, one after the other in ``output``."""
        opts = opts or GatherOptions()
        if self.rank() != opts.rootRank:  # which may give one, for nothing
            return self.gather([], [operand], opts)
        self._check_parts(output, operand, "gather")
        return self.gather([[output]], [operand], opts)

    gather_into_tensor = gather_single

    def scatter(self, outputs: Tensors, operands: list[Tensors], opts: Any = None) -> Work:
        """A tensor to every rank, from the root."""
        parts = _flat(operands[0]) if operands else [outputs[0].new_empty(0)] * self.size()
        return self._exchanged(torch.cat(parts), [part.numel() for part in parts], outputs, opts)

    def _exchanged(
        self, rows: torch.Tensor, sizes: list[int] | None, outputs: Tensors, opts: Any
    ) -> Work:
        options = Options(_core.ALLTOALL, process_set=self._group, splits=sizes)
        return self._received(rows, options, outputs, opts)

    def _received(self, rows: torch.Tensor, options: Options, outputs: Tensors, opts: Any) -> Work:
        """Of an allgather or alltoall. What fits a single output goes there without a copy."""
        is_direct = len(outputs) == 1 and _can_take(outputs[0], rows)
        if not is_direct:
            handle = start_gathering(None, [rows], options, blocking=_waits(opts))
            return self._work([handle], outputs, lambda: _deal(handle.wait()[0].tensor, outputs))
        direct = _core.submit(None, rows, outputs[0], options, False, _waits(opts))

        def finish() -> None:
            (come,) = direct.gathered()
            if come.nbytes or not any(come.first_dims):
                _deal(gathered_tensor(come, rows.dtype, rows.shape[1:], rows.device), outputs)

        return self._work([direct], outputs, finish)

    def barrier(self, opts: Any = None) -> Work:
        """Blocks until all ranks have come, and the collectives before it are done on the CPU."""
        earlier = list(self._finisher.open.values())

        def finish() -> None:
            for work in earlier:
                work.is_done_within(None)
                work.is_completed()

        options = Options(_core.BARRIER, process_set=self._group)
        handle = _core.submit(None, None, None, options)
        return self._work([handle], [torch.empty(0)], finish)

    # --- messages between two ranks --------------------------------------------------------------

    def send(self, tensors: Tensors, to: int, tag: int = 0) -> Work:
        """Meets the ``recv`` with the same tag, in the order of the calls."""
        return self._messages.send(_values(tensors[0]), to, tag)

    def recv(self, tensors: Tensors, source: int, tag: int = 0) -> Work:
        """Meets the ``send`` with the same tag, in the order of the calls."""
        return self._messages.receive(_values(tensors[0]), source, tag)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        """From whichever rank sends first."""
        return self._messages.receive(_values(tensors[0]), ANY_RANK, tag)

    def monitored_barrier(self, limit: Any = None, wait_all_ranks: bool = False) -> None:
        """A barrier in which rank 0 says who has not come in time.

        ``limit`` is that time, or options with a ``timeout``; None: the group's.
        """
        timeout = getattr(limit, "timeout", limit)
        patience_s = self._membership.patience_s if timeout is None else timeout.total_seconds()
        monitored_barrier(self._messages, self.rank(), self.size(), patience_s, wait_all_ranks)

    # --- common ----------------------------------------------------------------------------------

    def _work(
        self,
        handles: Sequence[_core.Handle],
        outputs: Tensors,
        finish: Callable[[], None] | None = None,
    ) -> Work:
        self._collectives += 1
        work = Work(self._finisher, handles, outputs, finish, self._collectives)
        if _allow_inflight_collective_as_graph_input():
            work.register()
        return work

    def _together(self, works: Sequence[Work]) -> Work:
        return works[0] if len(works) == 1 else Work.of_several(self._finisher, works)

    def _check_parts(self, whole: torch.Tensor, part: torch.Tensor, what: str) -> None:
        if whole.numel() != part.numel() * self.size() or whole.dtype != part.dtype:
            raise UsageError(
                f"{what}: a tensor of {whole.numel()} x {whole.dtype} is not {self.size()} times "
                f"one of {part.numel()} x {part.dtype}"
            )


def _waits(opts: Any) -> bool:
    """Whether the caller waits next: then its thread does the work, and no other one is woken."""
    return not getattr(opts, "asyncOp", True)


def _values(tensor: torch.Tensor) -> torch.Tensor:
    """Without its history: operations write behind autograd's back, as other backends do."""
    return tensor.detach() if tensor.requires_grad else tensor


def _flat(tensors: Tensors) -> Tensors:
    return [_values(tensor).reshape(-1) for tensor in tensors]


def _can_take(output: torch.Tensor, rows: torch.Tensor) -> bool:
    """Whether the engine can write there what it makes of these."""
    return all(one.is_cpu and one.numel() and _core.can_read(one) for one in (output, rows))


def _are_apart(one: torch.Tensor, other: torch.Tensor) -> bool:
    return not -one.nbytes < one.data_ptr() - other.data_ptr() < other.nbytes


def _deal(gathered: torch.Tensor, outputs: Tensors) -> None:
    """Fills the outputs with what has come, one after the other."""
    come, begin = gathered.reshape(-1), 0
    room = sum(output.numel() for output in outputs)
    if outputs and come.numel() != room:
        raise UsageError(f"{come.numel()} elements have come for outputs that hold {room}")
    for output in outputs:
        fill(output, come[begin : begin + output.numel()])
        begin += output.numel()
