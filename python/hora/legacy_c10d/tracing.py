"""Routes operations through PyTorch's dispatcher when a tracer or a tensor subclass must see them.

A plain call goes from the process group straight to the engine. Dispatch modes (``make_fx``,
``CommDebugMode``, fake tensors), ``torch.func``, tensor subclasses and meta tensors act only on
operators, so for them the group calls the ``torch.ops.c10d`` operator, as PyTorch's groups do.

PyTorch's kernels for those operators need a C++ backend, which hora's groups do not have. The
kernels here run before them and call the group's method, which then goes to the engine. They cost
other backends a Python call per operation, so they are registered only on first use.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
from torch._C import _distributed_c10d as c10d
from torch._C import _is_tracing, _len_torch_dispatch_stack
from torch.distributed import ReduceOp
from torch.fx.experimental.proxy_tensor import get_proxy_mode
from torch.utils import _python_dispatch

from hora.errors import UsageError
from hora.legacy_c10d.operators import OPERATORS, awaited_tensors
from hora.legacy_c10d.patches.c10d_operators import register_operator_kernels
from hora.legacy_c10d.patches.group_methods import router_of
from hora.torch.distributed.nccl_groups import PairGroup
from hora.torch.distributed.output_copy import hidden_from_torch
from hora.torch.operations.tensors import PLAIN_TYPES
from hora.torch_patches.dynamo import never_compile

# Typed as Any because PyTorch's stubs omit their overloads and ``boxed``.
_ProcessGroup: Any = c10d.ProcessGroup
_Work: Any = c10d.Work

_Key = torch._C.DispatchKey
_BACKEND_KEYS = torch._C._dispatch_keyset_full_after(_Key.BackendSelect)


class _ThreadState(threading.local):
    """The data that a call and its kernel cannot pass through the operator."""

    is_in_kernel = False
    args: Sequence[Any] | None = None  # the arguments of the method that calls its operator
    started: tuple[Any, Any] | None = None  # the holder that the kernel returned, and its work


_state = _ThreadState()


def is_traced() -> int:
    """Returns whether a dispatch mode or ``torch.jit.trace`` observes this thread's operators."""
    return (
        _len_torch_dispatch_stack()
        or _is_tracing()
        # The modes of torch.export are not on that stack. The flag is a faster first check.
        or (
            _python_dispatch._is_in_torch_dispatch_mode
            and torch._C._dispatch_tls_is_dispatch_key_included(_Key.PreDispatch)
        )
    )


def needs_dispatcher(args: Sequence[Any]) -> bool:
    """Returns whether ``torch.func`` is active, or ``args`` contain a subclass or a meta tensor."""
    for arg in args:
        if isinstance(arg, torch.Tensor):
            if type(arg) not in PLAIN_TYPES or arg.is_meta:
                return True
        elif isinstance(arg, (list, tuple)) and needs_dispatcher(arg):
            return True
    return torch._C._are_functorch_transforms_active()


def can_call_operator(group: Any) -> bool:
    """Returns False if the current call on ``group`` has already passed through the dispatcher."""
    return isinstance(group, _ProcessGroup) and not _state.is_in_kernel


def call_operator(group: Any, method: str, args: Sequence[Any]) -> Any:
    """Calls the operator for ``group.<method>(*args)`` and returns the work."""
    _check_tracer(method)
    operator = OPERATORS[method]
    outer_args, _state.args = _state.args, args
    try:
        with torch._C.DisableTorchFunction():  # PyTorch's groups call the operator from C++
            arguments = operator.to_operator(group, args, _box_reduce_op)
            result = operator.overload(*arguments)
        holder, started = _state.started or (None, None)
    finally:
        _state.args = outer_args
        _state.started = None
    if result is None:  # monitored_barrier
        return None
    work = _Work.unbox(result[1] if isinstance(result, tuple) else result)
    if work is holder:  # otherwise a mode or a meta kernel has replaced the operation
        work = started
    if _is_async(args) and get_proxy_mode() is not None:
        return _RecordedWork(work, awaited_tensors(arguments))
    return work


def _check_tracer(method: str) -> None:
    """Raises ``UsageError`` if the active tracer would leave the operator out of its graph."""
    if _is_tracing():
        raise UsageError(
            f"{method}: torch.jit.trace cannot record torch.distributed operations. Use "
            "torch.compile or make_fx, or move the call out of the traced function"
        )
    # Functionalization relies on the schemas, which do not declare that arguments are written.
    has_mode = torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FUNCTIONAL) is not None
    if has_mode and not torch._C._dispatch_tls_is_dispatch_key_excluded(_Key.Python):
        raise UsageError(
            f"{method}: AOTAutograd would remove this in-place operation from its graph. Use "
            "torch.distributed._functional_collectives, or let torch.compile trace the call"
        )


def _is_async(args: Sequence[Any]) -> bool:
    return getattr(args[-1], "asyncOp", True)  # send and recv have no options


@functools.cache
def install_operator_kernels() -> object:
    """Registers the kernels, once. They stay registered while the cache holds the library."""
    return register_operator_kernels(
        {each.name: functools.partial(_kernel, method) for method, each in OPERATORS.items()}
    )


@never_compile
def _kernel(method: str, keys: torch._C.DispatchKeySet, *arguments: Any) -> Any:
    """Starts the operation on a hora group. Passes other calls on to PyTorch's kernel."""
    operator = OPERATORS[method]
    group = operator.group_in(arguments)
    if isinstance(group, _Converter):
        group.value = arguments[2]
        return _Work().boxed()
    if (router := router_of(group)) is not None:
        group = router.group_for(arguments)
    is_hora_group = hasattr(group, "device_group_for")
    if not is_hora_group or keys.has(_Key.Meta):
        return operator.overload.redispatch(keys & _BACKEND_KEYS, *arguments)
    args = operator.to_method(arguments, _unbox_reduce_op)
    if (device_group := group.device_group_for(method, args)) is not None:
        if isinstance(device_group, PairGroup):
            arguments = (*arguments[:2], device_group.peer, *arguments[3:])
            device_group = device_group.group
        forwarded = operator.with_group(arguments, device_group)
        return operator.overload.redispatch(keys & _BACKEND_KEYS, *forwarded)
    with _in_kernel():
        work = getattr(group, method)(*args)
        if work is None:  # monitored_barrier
            return None
        if not _is_async(args):  # a graph does not call wait()
            work.wait()
        holder = _hold(work)
    if _state.args is not None:
        _state.started = holder, work
    elif _is_async(args) and router is None:  # a graph waits with wait_tensor, unlike C++ code
        register_work(work, awaited_tensors(arguments))
    return operator.result(arguments, holder.boxed())


def register_work(work: Any, tensors: list[torch.Tensor]) -> None:
    """Registers ``work``, so that a graph waits for it before it uses one of ``tensors``."""

    def unregister() -> None:
        for tensor in tensors:
            torch.ops._c10d_functional.wait_tensor(tensor)

    work.after_wait = unregister
    for tensor in tensors:
        c10d._register_work(tensor, work)


@contextmanager
def _in_kernel() -> Iterator[None]:
    """Makes the group's methods start their operations instead of calling the operator again."""
    was_in_kernel, _state.is_in_kernel = _state.is_in_kernel, True
    try:
        with hidden_from_torch():
            yield
    finally:
        _state.is_in_kernel = was_in_kernel


class _Converter(_ProcessGroup):  # type: ignore[misc]
    """A dummy group that gives access to two conversions that only PyTorch's C++ code performs."""

    def __init__(self, value: Any = None) -> None:
        super().__init__(0, 1)
        self.value = value

    def barrier(self, opts: Any) -> Any:
        """Returns ``value``. PyTorch's C++ caller wraps it in a holder."""
        return self.value


def _hold(work: Any) -> Any:
    """Returns a C++ work that forwards to the Python ``work`` and keeps it alive."""
    return _ProcessGroup.barrier(_Converter(work))


def _box_reduce_op(op: ReduceOp) -> Any:
    """Returns ``op`` as an operator argument, which ``_kernel`` takes from a dummy call."""
    converter = _Converter()
    options = c10d.ReduceOptions()
    options.reduceOp = op
    with hidden_from_torch():
        converter.reduce([torch.empty(0, device="cpu")], options)
    return converter.value


def _unbox_reduce_op(boxed: Any) -> Any:
    op = ReduceOp.RedOpType(boxed.op())
    if op != ReduceOp.PREMUL_SUM:
        return op
    if _state.args is None:  # the boxed operator does not reveal its factor to Python
        raise UsageError(
            "PREMUL_SUM is not supported in a traced graph. Multiply the tensor and use SUM"
        )
    return _state.args[-1].reduceOp


class _RecordedWork(_Work):  # type: ignore[misc]
    """The work of an operation that ``make_fx`` traces.

    A graph cannot contain ``Work.wait``. Each way of waiting therefore records ``wait_tensor``, so
    that the graph does not read the outputs too early.
    """

    def __init__(self, work: Any, tensors: list[torch.Tensor]) -> None:
        super().__init__()
        self._work = work
        self._tensors = tensors

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Blocks until the outputs are ready."""
        self._work.wait(timeout)
        for tensor in self._tensors:
            torch.ops._c10d_functional.wait_tensor(tensor)
        return True

    def is_completed(self) -> bool:
        """Waits and returns True, because a graph cannot poll."""
        return self.wait()

    is_success = synchronize = is_completed

    def get_future(self) -> Any:
        """Waits and returns a completed future, because a graph cannot run callbacks later."""
        self.wait()
        return self._work.get_future()

    def result(self) -> Any:
        """Returns the output tensors."""
        return self._work.result()

    def source_rank(self) -> int:
        """Raises ``UsageError``: the sender would be a constant in the graph."""
        raise UsageError("recv: a traced graph cannot return the sender's rank. Pass src=RANK")

    _source_rank = source_rank
