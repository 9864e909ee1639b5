"""The operations of a ``torch.distributed`` process group, implemented on hora's engine.

A method makes one call into the extension, which starts the operation and returns its ``Work``.
Python handles only short forms, tensors that need staging, and calls under the profiler.
The n-th collective of a rank matches the n-th collective of every other rank.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, cast

import torch
from torch._C._distributed_c10d import Backend, ErrorType, PrefixStore

from hora import _core
from hora.errors import HoraError, MismatchError, NotInitializedError, ShutDownError, UsageError
from hora.torch.distributed import flight_recorder
from hora.torch.distributed.call_order import CallOrder, DeferredWork
from hora.torch.distributed.communicator import Communicator, GroupSpec
from hora.torch.distributed.dist_errors import add_dist_class
from hora.torch.distributed.host_only_calls import HostOnlyCalls
from hora.torch.distributed.methods import METHODS, Method, long_form
from hora.torch.distributed.monitored_barrier import monitored_barrier
from hora.torch.distributed.p2p import ANY_RANK, PointToPoint
from hora.torch.distributed.profiler import begin_event, start_timeline
from hora.torch.distributed.work import (
    CombinedWork,
    CompletedWork,
    CompletionThread,
    EngineWork,
    HandleWork,
    Work,
)
from hora.torch.operations.profiling import profiling
from hora.torch.operations.submission import Options, start_group_in_place
from hora.torch_patches.dynamo import never_compile_methods
from hora.torch_patches.gloo_constructor import record_interfaces

Tensors = list[torch.Tensor]
# Nothing tells a rank that the others have exited instead of using a destroyed group.
_RECONNECT_TIMEOUT_S = 60.0


class Collectives:
    """Mixin that implements a process group for PyTorch's ``ProcessGroup`` or ``BackendBase``."""

    rank: Callable[[], int]  # both provided by the PyTorch base class
    size: Callable[[], int]
    is_resizable = False  # whether the members can change
    model_count = 0  # of the DDP models that have a number; a reconnection keeps it
    _communicator: Communicator | None = None  # None until the group has formed
    _job_holder: Communicator | None = None  # set while the default group is aborted
    _reconnects = False  # the group is shut down, and its next operation connects it again
    _is_observed = staticmethod(profiling)  # whether calls must take the Python path

    @property
    def is_on_one_host(self) -> bool:
        """Whether all members share a host."""
        return self._communicator is not None and self._communicator.is_on_one_host

    def next_model_number(self) -> int:
        """Returns a number for the operation names of a model. All ranks call it in one order."""
        self.model_count += 1
        return self.model_count - 1

    def _initialize(self, spec: GroupSpec) -> None:
        """Completes the constructor."""
        self._connect(spec)

    def _connect(self, spec: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        communicator = self._communicator = Communicator(spec)
        self._attach(spec, communicator.number)
        start_timeline(communicator.number, spec.ranks[spec.rank])

    def _connect_within(self, spec: GroupSpec, timeout_s: float) -> None:
        """Like ``_connect``, but the rendezvous has its own timeout."""
        self._connect(replace(spec, timeout_s=timeout_s))
        self._reconnects = False
        if timeout_s != spec.timeout_s:
            self.set_timeout(timedelta(seconds=spec.timeout_s))

    def _attach(self, spec: GroupSpec, number: int) -> None:
        """Sets up the state for the engine's group with ID ``number``."""
        self._spec = spec
        self.number = number
        prefers_inline = self._communicator is not None and not self._communicator.can_overlap()
        self._completions = CompletionThread(
            prefers_inline=prefers_inline, gloo_size=spec.size if spec.backend == "gloo" else None
        )
        weakref.finalize(self, self._completions.stop).atexit = False
        self._done = CompletedWork(self._completions, [])
        self._calls = _core.GroupCalls(
            number,
            spec.timeout_s,
            work_class=EngineWork,
            done=self._done,
            completions=self._completions,
            p2p_completions=CompletionThread(is_ordered=False),
        )
        if self._communicator is not None and self._communicator.is_host_only:
            self._calls = cast(_core.GroupCalls, HostOnlyCalls(self._calls))
        self._call: Callable[[str, tuple[Any, ...]], Work | None] = self._calls.call
        self._order = CallOrder(spec, self._calls, self._completions)
        if self._communicator is not None:
            self._communicator.before_leaving = self._order.start_deferred
        self._p2p = PointToPoint(self._calls)
        self._coalesced: list[Work] | None = None  # the works since _start_coalescing
        flight_recorder.add_group(number, self)
        self._publish_labels()
        group_class: type = type(self)
        never_compile_methods(group_class, EngineWork, CombinedWork, CompletedWork, HandleWork)
        never_compile_methods(DeferredWork)

    def _publish_labels(self) -> None:
        """Passes the group's name and description to the engine, for reports and messages."""
        if self._communicator is not None:
            labels = (getattr(self, name, "") for name in ("group_name", "group_desc"))
            name, desc = (text.encode(errors="replace").decode() for text in labels)
            with contextlib.suppress(NotInitializedError):  # this rank has left the group
                _core.set_group_labels(self.number, name, desc)

    @property
    def last_error(self) -> Exception | None:
        """The last error of a future. PyTorch's C++ code reraises it as a plain RuntimeError."""
        return self._completions.last_error

    # --- Backend interface -----------------------------------------------------------------------

    @property
    def options(self) -> Backend.Options:
        """The default options of a split. As on Gloo, a change does not affect this group."""
        options: Backend.Options = self._options
        return options

    @functools.cached_property
    def _options(self) -> Any:
        spec = self._spec
        dist: Any = torch.distributed
        is_gloo = spec.backend == "gloo"
        options: Any = dist.ProcessGroupGloo._Options() if is_gloo else Backend.Options("hora")
        options._timeout = timedelta(seconds=spec.timeout_s)
        record_interfaces(options, spec.interfaces)
        return options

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
        return self._calls.last_number

    def _set_sequence_number_for_group(self) -> None:
        """Does nothing: every rank starts counting at 0."""

    def set_timeout(self, timeout: timedelta) -> None:
        """Sets the timeout of operations started from now on. Call this on every rank."""
        self._spec.timeout_s = timeout.total_seconds()
        self._options._timeout = timeout
        self._calls.set_p2p_timeout(self._spec.timeout_s)
        if self._communicator is not None and not self._reconnects:
            self._communicator.apply_timeout()

    def _set_default_timeout(self, timeout: timedelta) -> None:
        self.set_timeout(timeout)

    def shutdown(self) -> None:
        """Leaves the group. Called by ``destroy_process_group``.

        Raises ``MismatchError`` if the ranks disagree on a call that has already returned.
        Gloo's groups work for as long as the program holds them, so the next operation of a group
        that replaces one connects it again.
        """
        if self._spec.backend == "gloo" and self._spec.lineage is not None:
            self._reconnects = True
            self._call = lambda *_: None  # calls take the Python path
        self._leave()

    def _reconnect(self) -> None:
        """Forms the group again through its store, which the group has kept open."""
        old = self._spec
        timeout_s = min(old.timeout_s, _RECONNECT_TIMEOUT_S)
        lineage = old.lineage and old.lineage._replace(job=None)
        spec = replace(old, store=PrefixStore("reconnected", old.store), lineage=lineage)
        try:
            self._connect_within(spec, timeout_s)
        except HoraError as error:
            failure = ShutDownError(
                f"rank {old.ranks[old.rank]} uses a process group after destroy_process_group, "
                f"which works only if all its ranks do so within {timeout_s:g} s. Destroy the "
                f"group later, or evaluate the module of a DDP model directly. Cause: {error}"
            )
            raise add_dist_class(failure) from error

    def _spec_of_split(
        self, ranks: Sequence[int], name: str, timeout: timedelta
    ) -> GroupSpec | None:
        """Returns the spec of the subgroup ``ranks``, or None on a non-member."""
        # The disjoint subgroups of one split may have the same name.
        store = PrefixStore(f"{name}/{min(ranks, default=0)}/", self._spec.store)
        return self._spec.subgroup(ranks, store, timeout, name)

    def _leave(self) -> None:
        self._job_holder = None
        try:
            if self._communicator is not None:
                self._communicator.leave()
        finally:
            self._completions.close()
            self._calls.poll()  # releases the tensors
        self._calls.raise_late_failure()

    def abort(self) -> None:
        """Fails the pending operations on all ranks and shuts the group down."""
        holder = self._job_holder
        if self._communicator is not None:
            self._communicator.abort("has aborted the process group")
            # The other ranks still derive their new groups from the job of the default group.
            if holder is None and self is backend_of(torch.distributed.group.WORLD):
                holder = self._communicator.hold_job()
        with contextlib.suppress(MismatchError):  # the engine has logged it
            self._leave()
        self._reconnects = False
        self._call = self._calls.call
        self._job_holder = holder

    # --- Collectives -----------------------------------------------------------------------------
    # The collectives without a definition here are generated at the end of this module.

    def all_to_all_single(
        self,
        output: Any = None,
        operand: Any = None,
        output_splits: Sequence[int] = (),
        input_splits: Sequence[int] = (),
        opts: Any = None,
        **named: Any,
    ) -> Work:
        """Sends rows of ``operand`` to each rank and receives into ``output`` in rank order."""
        return self._dispatch(
            "all_to_all_single", (output, operand, output_splits, input_splits, opts), named
        )

    def barrier(self, opts: Any = None, **named: Any) -> Work:
        """Completes once all ranks have arrived and all earlier collectives have completed.

        In a group that has used a GPU, a rank arrives when its current stream is idle.
        """
        if (device := self._calls.cuda_device) >= 0:
            torch.cuda.current_stream(device).synchronize()
        return self._dispatch("barrier", (opts,), named)

    def reduce_parts(self, parts: Sequence[tuple[str, Tensors, Options]], outputs: Tensors) -> Work:
        """Reduces each (name, tensors, options) part in place. The result is ``outputs``."""
        handles = [start_group_in_place(name, group, options) for name, group, options in parts]
        return HandleWork(self._completions, handles, outputs)

    def _start_coalescing(self, device: torch.device | None = None) -> None:
        if self._coalesced is not None:
            raise UsageError("_start_coalescing: the group is already coalescing operations")
        self._coalesced = []

    def _end_coalescing(self, device: torch.device | None = None) -> Work:
        """Returns a work for all operations since ``_start_coalescing``, which started at once."""
        works, self._coalesced = self._coalesced, None
        if works is None:
            raise UsageError("_end_coalescing: call _start_coalescing first")
        return CombinedWork(self._completions, works)

    # --- Point-to-point --------------------------------------------------------------------------

    def send(self, tensors: Tensors, to: int = ANY_RANK, tag: int = 0, **named: int) -> Work:
        """Sends a tensor. Sends and receives with the same tag match in call order."""
        to = _peer("send", to, named, "dstRank") if named else to
        return self._dispatch("send", (tensors, to, tag))

    def recv(self, tensors: Tensors, source: int = ANY_RANK, tag: int = 0, **named: int) -> Work:
        """Receives a tensor. Sends and receives with the same tag match in call order."""
        source = _peer("recv", source, named, "srcRank") if named else source
        return self._dispatch("recv", (tensors, source, tag))

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        """Receives a tensor from the first rank that sends one with this tag."""
        return self._dispatch("recv_anysource", (tensors, tag))

    def monitored_barrier(
        self, limit: Any = None, wait_all_ranks: bool = False, *, timeout: timedelta | None = None
    ) -> None:
        """Runs a barrier in which rank 0 reports the ranks that did not arrive in time.

        ``limit`` is a timedelta, options with a ``timeout``, or None for the group's timeout.
        """
        timeout = getattr(limit, "timeout", limit) if timeout is None else timeout
        if timeout is None or timeout < timedelta(0):  # PyTorch's options use -1 ms for "not set"
            timeout = timedelta(seconds=self._spec.timeout_s)
        self._run_monitored_barrier(timeout, wait_all_ranks)

    def _run_monitored_barrier(self, timeout: timedelta, wait_all_ranks: bool) -> None:
        if self._reconnects:
            self._reconnect()
        monitored_barrier(self._p2p, self._spec, timeout.total_seconds(), wait_all_ranks)

    # --- Shared code -----------------------------------------------------------------------------

    def _dispatch(
        self, method: str, given: tuple[Any, ...], named: dict[str, Any] | None = None
    ) -> Work:
        """Starts a call of any overload of ``method``."""
        work = None if named or self._is_observed() else self._call(method, given)
        if work is None:
            return self._start_in_python(
                method, given if named is None else long_form(method, given, named)
            )
        return work if work is self._done else self._track(work)

    def _start_in_python(self, method: str, arguments: tuple[Any, ...]) -> Work:
        """Starts a call in the long form that may need a profiler event or staging."""
        if self._reconnects:
            self._reconnect()
        end_event = begin_event(self._spec.backend, method, arguments) if profiling() else None
        work = self._call(method, arguments) or self._stage(method, arguments)
        if work is self._done:
            if end_event is not None:
                end_event()
            return work
        work.method = method
        work.observer = end_event
        return self._track(work)

    def _stage(self, method: str, arguments: tuple[Any, ...]) -> Work:
        if METHODS[method].options is not None:
            return self._order.start(method, arguments)
        tensors = arguments[0]
        tag = arguments[-1]
        if len(tensors) != 1:
            raise UsageError(f"{method}: got a list of {len(tensors)} tensors; pass a list of one")
        if method == "send":
            return self._p2p.send(tensors[0], arguments[1], tag)
        return self._p2p.receive(tensors[0], arguments[1] if method == "recv" else ANY_RANK, tag)

    def _track(self, work: Work) -> Work:
        """Adds a pending work to the coalesced works, if the group is coalescing."""
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work


def backend_of(group: Any) -> Any:
    """Returns the ``Collectives`` that serves a process group, or None for another backend."""
    if isinstance(group, Collectives):
        return group
    for device in getattr(group, "_device_types", ()):
        with contextlib.suppress(RuntimeError):  # a group may list a device without a backend
            backend = group._get_backend(device)
            backend = getattr(backend, "wrapped_pg", backend)  # for TORCH_DISTRIBUTED_DEBUG=DETAIL
            if isinstance(backend, Collectives):
                return backend
    return None


def _peer(method: str, peer: int, named: dict[str, int], keyword: str) -> int:
    """Returns the peer of a send or receive, which PyTorch's overload names ``keyword``."""
    peer = named.pop(keyword, peer)
    if named:
        raise TypeError(f"{method}() got the unexpected keywords {sorted(named)}")
    return peer


def _collective(method: Method) -> Callable[..., Work]:
    """Returns the function for ``method``, with parameters that are named after its operands.

    ``more`` and ``named`` take the short forms, such as ``broadcast(tensor, root, timeout)``.
    """
    name = method.name

    def in_place(
        self: Collectives, tensors: Any = None, opts: Any = None, *more: Any, **named: Any
    ) -> Work:
        return self._dispatch(name, (tensors, opts, *more), named)

    def on_lists(
        self: Collectives,
        outputs: Any = None,
        operands: Any = None,
        opts: Any = None,
        *more: Any,
        **named: Any,
    ) -> Work:
        return self._dispatch(name, (outputs, operands, opts, *more), named)

    def on_tensors(
        self: Collectives,
        output: Any = None,
        operand: Any = None,
        opts: Any = None,
        *more: Any,
        **named: Any,
    ) -> Work:
        return self._dispatch(name, (output, operand, opts, *more), named)

    function: Callable[..., Work] = (
        in_place if method.is_in_place else on_lists if method.operands["output"] else on_tensors
    )
    function.__code__ = function.__code__.replace(co_name=name)  # for stack traces
    function.__name__ = name
    function.__qualname__ = f"Collectives.{name}"
    function.__doc__ = f"Implements ``ProcessGroup.{name}`` of PyTorch."
    return function


for _method in METHODS.values():
    _function = vars(Collectives).get(_method.name) or _collective(_method)
    for _name in _method.names:
        setattr(Collectives, _name, _function)
Collectives.allreduce_sparse = vars(Collectives)["allreduce"]  # type: ignore[attr-defined]
