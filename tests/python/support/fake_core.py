"""A single-process fake of ``hora._core``, for tests that control when operations complete.

It follows ``_core.pyi``. All other ranks are assumed to submit the same values, so a sum multiplies
by ``size``; ``gather`` can give them different rows. Operations complete immediately or, after
``hold()``, when they are waited for or ``release()`` is called. ``calls`` lists the submissions.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import importlib
import json
import sys
import types
from _sitebuiltins import Quitter
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from fake_gradients import GradientCollector
from hora.errors import NotInitializedError, ShutDownError, UsageError, WaitTimeoutError

OP_NAMES = "allreduce", "allgather", "broadcast", "barrier", "alltoall", "reducescatter", "join"
ALLREDUCE, ALLGATHER, BROADCAST, BARRIER, ALLTOALL, REDUCESCATTER, JOIN = range(7)
AVERAGE, SUM, ADASUM, MIN, MAX, PRODUCT = range(6)


def listed(tensors):
    if tensors is None:
        return []
    return tensors if isinstance(tensors, list) else [tensors]


def as_tensor(operand):
    """Returns a tensor for a view of a NumPy array, and any other operand unchanged."""
    return torch.from_numpy(operand.array) if hasattr(operand, "array") else operand


@dataclass
class Topology:
    rank: int
    size: int
    local_rank: int
    local_size: int
    cross_rank: int
    cross_size: int


class Gathered:
    def __init__(self, parts):
        self.first_dims = [part.shape[0] for part in parts]
        self._bytes = torch.cat(parts).reshape(-1).view(torch.uint8)
        self.nbytes = self._bytes.numel()
        self.memory = None

    def export_like(self, input):
        return None

    def __dlpack__(self, **options):
        return self._bytes.__dlpack__(**options)

    def __dlpack_device__(self):
        return (1, 0)


@dataclass
class Operation:
    name: str
    complete: object
    core: object
    is_one_range: bool  # whether one profiler range covers both submission and wait
    finished: bool = False
    error: Exception | None = None
    outcome: object = None

    def finish(self):
        if not self.finished:
            self.finished = True
            self.outcome = self.complete()

    def wait(self, timeout):
        if not (timeout is None or (hasattr(timeout, "__float__") and float(timeout) >= 0)):
            raise UsageError(f"timeout={timeout!r} is not a number of seconds")
        if not self.finished:
            if timeout is not None:
                raise WaitTimeoutError(f"'{self.name}' was held by the test")
            self.core.waited.append(self.name)  # an unbounded wait completes the operation
            self.core.complete(self)
        if self.error is not None:
            raise self.error


class Handle:
    """A handle of an ``Operation``, or of the operation behind another handle."""

    def __new__(cls, other, result=None):
        self = super().__new__(cls)
        self._operation = other._operation if isinstance(other, Handle) else other
        self._value = result
        return self

    @property
    def name(self):
        return self._operation.name

    def done(self):
        return self._operation.finished

    poll = completed = done

    def wait(self, timeout=None):
        wait_range = self._operation.core.torch_calls[-1]("wait", self.name)
        with contextlib.nullcontext() if self._operation.is_one_range else wait_range:
            self._operation.wait(timeout)
        return self._value

    def __call__(self):
        return self.wait()

    def gathered(self):
        return self._operation.outcome

    def last_joined(self):
        return self._operation.outcome


class Options:
    """Accepts valid arguments. Argument validation is tested against the real engine."""

    def __init__(
        self,
        kind,
        /,
        *,
        reduce_op=SUM,
        root_rank=-1,
        prescale=1.0,
        postscale=1.0,
        process_set=0,
        splits=None,
        priority=0,
    ):
        from hora.process_sets import id_of

        if reduce_op not in (None, *range(6)):
            raise UsageError(f"op={reduce_op!r} is invalid; expected Average, Sum, …")
        self.kind, self.reduce_op, self.root_rank = kind, int(reduce_op or 0), root_rank
        self.prescale, self.postscale = prescale, postscale
        self.process_set = process_set if isinstance(process_set, int) else id_of(process_set)
        self.splits, self.priority = splits, priority


@dataclass
class Call:
    name: str
    input: torch.Tensor | list[torch.Tensor] | None
    options: Options

    def __getattr__(self, name):
        return getattr(self.options, name)


@dataclass
class FakeCore:
    """The state of the fake engine. ``module()`` wraps it as a module."""

    size: int = 1
    calls: list[Call] = field(default_factory=list)
    waited: list[str] = field(default_factory=list)
    aborted: list[str] = field(default_factory=list)
    starts: int = 0
    fail_init: Exception | None = None
    fail_submit: Exception | None = None
    gather: Callable | None = None  # maps (this rank's rows, size) to the rows of all ranks

    def __post_init__(self):
        self._topology = None
        self.sets = {}
        self.timeline = None
        self.log_level = None
        self.device = None
        self._held = False
        self._open = {}
        self._unnamed = collections.Counter()

    # --- Test controls ---

    @property
    def names(self):
        return [call.name for call in self.calls]

    def hold(self):
        self._held = True

    def complete(self, operation):
        for key in [key for key, open_ in self._open.items() if open_ is operation]:
            del self._open[key]
        operation.finish()

    def release(self, error=None):
        self._held = False
        for operation in list(self._open.values()):
            operation.error = error
            operation.finish()
        self._open.clear()

    # --- The hora._core interface ---

    def init(
        self,
        topology,
        rendezvous,
        key,
        listen_fd,
        store="",
        job_id="",
        interfaces=(),
        check=None,
        is_recovery=False,
    ):
        if self.fail_init is not None:
            raise self.fail_init
        self.starts += 1
        self._topology = Topology(0, self.size, 0, self.size, 0, 1)
        self.sets = {0: list(range(self.size))}
        self._next_set = 1

    def shutdown(self):
        self.release(ShutDownError("this rank has shut down"))
        self._topology = None

    def abort(self, message):
        self.aborted.append(message)

    def disable_containment(self):
        pass

    def failed_rank(self):
        return -1

    def is_initialized(self):
        return self._topology is not None

    def topology(self):
        if self._topology is None:
            raise NotInitializedError("hora has not been initialized; call hvd.init() first")
        return self._topology

    def ranks_sharing_cores(self):
        return self.topology().local_size

    def plan_process_sets(self, sets):
        return sets

    def add_process_set(self, ranks):
        assert ranks == sorted(ranks) and ranks not in self.sets.values()
        self._next_set += 1
        self.sets[self._next_set - 1] = ranks
        return self._next_set - 1

    def remove_process_set(self, process_set):
        del self.sets[process_set]

    def process_sets(self):
        return dict(self.sets)

    def metrics(self):
        return {"submitted": len(self.calls), "failed": 0}

    def rank_report(self, is_complete=False):
        times = {"elapsed_s": 3.0, "total_wait_s": 1.0, "total_transfer_s": 0.5}
        return json.dumps({"rank": self._topology.rank, **times, "groups": [], "links": []})

    def pending(self):
        return [(0, "allreduce", name, 1.5) for _, name in self._open]

    def tuning(self):
        return {"fusion_threshold_bytes": 1 << 27, "chunk_bytes": 1, "urgent_bytes": 2}

    def flush(self, process_set=0):
        pass

    def forget_names(self, process_set=None):
        for number, kind in list(self._unnamed):
            if process_set in (None, number):
                del self._unnamed[number, kind]

    def set_log_level(self, level):
        self.log_level = level

    def start_timeline(self, path, mark_cycles=False):
        self.timeline = (path, mark_cycles)

    def stop_timeline(self):
        if self.timeline is None:
            raise UsageError("no timeline is being written")
        self.timeline = None

    def submit(self, name, input, output, options, grouped=False, will_wait=False, /):
        input, output = as_tensor(input), as_tensor(output)
        handle = self.start(name, input, output, options, grouped, will_wait)
        if handle is not None and input is output and input is not None:
            self.torch_calls[2](tuple(listed(input)))
        return handle

    def run(self, name, input, output, options, /):
        handle = self.submit(name, input, output, options, False, True)
        if handle is None:
            return None
        handle._operation.wait(None)
        return handle._value

    def start(self, name, input, output, options, grouped=False, will_wait=False):
        """Like ``submit``, but does not increment the tensors' version counters."""
        self.topology()
        if not all(self._accepts(one, options) for one in (input if grouped else listed([input]))):
            return None
        if self.fail_submit is not None:
            raise self.fail_submit
        key = options.process_set, options.kind
        unnamed = name is None
        if unnamed:
            number = "" if options.kind == JOIN else f".{self._unnamed[key]}"
            name = f"{OP_NAMES[options.kind]}.noname{number}"
        if (options.process_set, name) in self._open:
            raise UsageError(f"'{name}' is in use")
        size = len(self.sets[options.process_set])
        if options.kind == ALLTOALL and not options.splits and len(listed(input)[0]) % size:
            fault = f"{len(listed(input)[0])} rows cannot be split evenly among {size} ranks"
            raise UsageError(f"alltoall '{name}': {fault}; pass splits")
        self._unnamed[key] += unnamed
        result = output
        if output is None and options.kind in (ALLREDUCE, BROADCAST, REDUCESCATTER):
            made = [self._new_output(one, options) for one in listed(input)]
            result = made if isinstance(input, list) else made[0]
        # A group of one tensor is the same as that tensor.
        call = Call(name, input[0] if grouped and len(input) == 1 else input, options)
        self.calls.append(call)
        operation = Operation(
            name, lambda: self._compute(call, listed(result), size), self, will_wait
        )
        handle_class, *_, profiled = self.torch_calls
        with profiled(OP_NAMES[options.kind] + ("" if will_wait else "_async"), name):
            if self._held:
                self._open[options.process_set, name] = operation
            else:
                operation.finish()
        return handle_class(operation, result)

    def _new_output(self, tensor, options):
        if options.kind != REDUCESCATTER:
            return torch.empty_like(tensor)
        rows, remainder = divmod(len(tensor), len(self.sets[options.process_set]))
        return tensor.new_empty((rows + (remainder > 0), *tensor.shape[1:]))

    def _accepts(self, tensor, options):
        from hora.torch.operations.validation import check_operand

        if tensor is None:
            return True
        with contextlib.suppress(UsageError):
            check_operand(None, tensor, options)
            return self.can_read(tensor) and (
                tensor.dim() > 0 or options.kind in (ALLREDUCE, BROADCAST)
            )
        return False

    def compression_errors(self, process_set, prefix):
        return []

    def set_tensor_types(self, *types):
        self.tensor_types = types

    def set_torch_callbacks(self, *calls):
        self.torch_calls = calls

    def can_read(self, tensor):
        return (
            type(tensor) in self.tensor_types
            and tensor.layout is torch.strided
            and tensor.is_cpu
            and not tensor.is_quantized
            and tensor.is_contiguous()
            and not (tensor.is_neg() or tensor.is_conj())
        )

    def set_cuda_callbacks(self, current_stream, allocate, record, empty_cache=None):
        self.device_calls = current_stream, allocate, record, empty_cache

    def choose_device(self, index):
        if self.device not in (None, index):
            raise UsageError(f"this rank already uses cuda:{self.device}")
        self.device = index

    def chosen_device(self):
        return self.device

    def _compute(self, call, targets, size):
        sources = [source.detach() for source in listed(call.input)]
        if call.kind == ALLGATHER:
            parts = self.gather or (lambda rows, size: [rows] * size)
            return [Gathered(parts(source, size)) for source in sources]
        if call.kind == ALLTOALL:
            rows = call.splits[0] if call.splits else len(sources[0]) // size
            return [Gathered([sources[0][:rows]] * size)]
        if call.kind == JOIN:
            return size - 1
        scale = call.prescale * call.postscale
        for source, target in zip(sources, targets, strict=True):
            value = source.clone()
            if call.kind in (ALLREDUCE, REDUCESCATTER):
                value = value if scale == 1.0 else value * scale
                if call.reduce_op in (SUM, PRODUCT):
                    value = value * size if call.reduce_op == SUM else value**size
            target.data.copy_(value if target.dim() == 0 else value[: len(target)])
        return None

    def module(self):
        module = types.ModuleType("hora._core")
        constants = (
            "ALLREDUCE", "ALLGATHER", "BROADCAST", "BARRIER", "ALLTOALL", "REDUCESCATTER", "JOIN",
            "AVERAGE", "SUM", "ADASUM", "MIN", "MAX", "PRODUCT",
            "Topology", "Handle", "Gathered", "Options",
        )  # fmt: skip
        for name in constants:
            setattr(module, name, globals()[name])
        for name in (
            "init", "shutdown", "abort", "failed_rank", "is_initialized", "topology", "submit",
            "run", "can_read", "set_tensor_types", "set_torch_callbacks", "forget_names",
            "add_process_set", "remove_process_set", "process_sets", "metrics", "pending", "tuning",
            "set_log_level", "start_timeline", "stop_timeline", "compression_errors",
            "set_cuda_callbacks", "choose_device", "chosen_device", "ranks_sharing_cores",
            "plan_process_sets", "disable_containment", "rank_report",
        ):  # fmt: skip
            setattr(module, name, getattr(self, name))
        module.HostMemory = module.HostMapping = object  # base classes; no unit test creates one
        module.GradientCollector = functools.partial(GradientCollector, self)
        return module


_REIMPORTED = (
    "hora._core",
    "hora.core.exit_hooks",
    "hora.runtime",
    "hora.compat.name_rings",
    "hora.core.ops",
    "hora.core.worker_topology",
    "hora.core.numpy_ops",
    "hora.process_sets",
    "hora.frameworks.objects",
    "hora.diagnosis",
    "hora.introspection",
    "hora.torch",
    "hora.data",
)


@contextlib.contextmanager
def hora_over(core):
    """Reimports ``hora.torch`` on top of the fake engine, and restores the modules afterward."""
    import hora

    def is_reimported(name):
        return any(name == prefix or name.startswith(f"{prefix}.") for prefix in _REIMPORTED)

    saved = {name: module for name, module in sys.modules.items() if is_reimported(name)}
    attributes = {name: hora.__dict__.get(name) for name in (prefix[5:] for prefix in _REIMPORTED)}
    leave, call = sys.exit, Quitter.__call__
    for name in saved:
        del sys.modules[name]
    for name in attributes:  # otherwise "from hora import runtime" finds the saved module
        hora.__dict__.pop(name, None)
    try:
        sys.modules["hora._core"] = hora._core = core.module()
        yield importlib.import_module("hora.torch")
    finally:
        sys.exit, Quitter.__call__ = leave, call
        for name in [name for name in sys.modules if is_reimported(name)]:
            del sys.modules[name]
        sys.modules.update(saved)
        for name, module in attributes.items():
            if module is None:
                hora.__dict__.pop(name, None)
            else:
                setattr(hora, name, module)
