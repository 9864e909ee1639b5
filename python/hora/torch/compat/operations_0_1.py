"""The low-level operation API of release 0.1, implemented on the current one. Loaded on demand.

hora does not use this module. ``hora.compat.module_aliases`` substitutes it for the modules whose
signatures have changed since 0.1. ``__getattr__`` forwards the names that are unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

from hora._core import Handle as CoreHandle
from hora._core import Options, can_read, run, submit
from hora.compat.name_rings import NameRing, NameRings
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.process_sets import ProcessSet
from hora.torch.operations import autograd, handle, submission, tensors, validation
from hora.torch.operations import profiling as profiler
from hora.torch.operations.handle import Handle
from hora.torch.operations.tensors import MOVABLE, REDUCIBLE

NUMBERS = frozenset(
    dtype
    for dtype in REDUCIBLE
    if dtype is not torch.bool and not dtype.is_complex and "float8" not in str(dtype)
)
_RENAMED = {"chosen_op": "resolve_op", "Gathering": "GatherResult"}


def __getattr__(name: str) -> Any:
    name = _RENAMED.get(name, name)
    for module in (autograd, handle, validation, profiler, submission, tensors):
        if name in module.__all__:
            return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


@dataclass(frozen=True)
class Kind:
    """One kind of operation on tensors."""

    number: int
    word: str
    dtypes: frozenset[torch.dtype]
    unconditional: frozenset[torch.dtype]
    rings: NameRings = field(init=False)
    ring: NameRing = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "rings", NameRings(self.word))
        object.__setattr__(self, "ring", self.rings[0])


ALLREDUCE = Kind(validation.ALLREDUCE, "allreduce", REDUCIBLE, NUMBERS)
REDUCESCATTER = Kind(validation.REDUCESCATTER, "reducescatter", REDUCIBLE, NUMBERS)
ALLGATHER = Kind(validation.ALLGATHER, "allgather", MOVABLE, MOVABLE)
BROADCAST = Kind(validation.BROADCAST, "broadcast", MOVABLE, MOVABLE)
ALLTOALL = Kind(validation.ALLTOALL, "alltoall", MOVABLE, MOVABLE)


def Terms(  # noqa: PLR0917 - a class in 0.1
    reduce_op: int | None = ReduceOp.SUM,
    root_rank: int = -1,
    prescale: float = 1.0,
    postscale: float = 1.0,
    process_set: ProcessSet | int = 0,
    priority: int = 0,
    *,
    kind: int = validation.ALLREDUCE,
    splits: list[int] | None = None,
) -> Options:
    """Returns ``Options``. The kind is replaced when an operation starts."""
    return Options(
        kind,
        reduce_op=reduce_op,
        root_rank=root_rank,
        prescale=prescale,
        postscale=postscale,
        process_set=process_set,
        splits=splits,
        priority=priority,
    )


def reduction_terms(  # noqa: PLR0917
    op: int | None,
    average: bool | None,
    prescale: float,
    postscale: float,
    process_set: ProcessSet,
    priority: int = 0,
) -> Options:
    """Returns the options for the arguments of an allreduce."""
    return Terms(validation.resolve_op(op, average), -1, prescale, postscale, process_set, priority)


def _options_for(kind: Kind, terms: Options, splits: list[int] | None = None) -> Options:
    fields = "reduce_op", "root_rank", "prescale", "postscale", "process_set", "priority"
    values = [getattr(terms, name) for name in fields]
    return Terms(*values, kind=kind.number, splits=splits)


def title(kind: Kind, name: str | None, index: int | None = None) -> str:
    """Returns the label of an operation, or of one tensor of a group, for error messages."""
    return validation.op_label(kind.number, name, index)


def passes(
    kind: Kind, name: str | None, tensor: torch.Tensor, terms: Options, index: int | None = None
) -> bool:
    """Returns whether the engine accepts the tensor as it is; raises if it is unsupported."""
    validation.check_operand(name, tensor, _options_for(kind, terms), index)
    return can_read(tensor)


def refusal(
    error: Exception, kind: Kind, name: str | None, submitted: str, terms: Options
) -> Exception:
    """Returns ``error``, and gives the slot of an unnamed operation back to its ring."""
    if name is None:
        ring = kind.rings[terms.process_set]
        ring.give_back(ring.names.index(submitted))
    return error


def is_plain(tensor: torch.Tensor, dtypes: frozenset[torch.dtype]) -> bool:
    """Returns whether the tensor has one of ``dtypes`` and the engine can use it in place."""
    return tensor.dtype in dtypes and can_read(tensor)


is_direct = is_plain


def is_linear(terms: Options) -> bool:
    """Returns whether the reduction is differentiable."""
    return terms.reduce_op in (ReduceOp.AVERAGE, ReduceOp.SUM)


def no_gradient(what: str, terms: Options) -> autograd.Gradient:
    """Returns a gradient function that raises ``UsageError`` in the backward pass."""
    return lambda _: autograd.raise_no_gradient(what, terms.reduce_op)


def mark_changed(tensor: torch.Tensor) -> None:
    """Increments the version counter, so that autograd rejects a stale saved tensor."""
    torch.autograd.graph.increment_version(tensor)


class PreparedHandle(Handle[Any]):
    """Creates a ``Handle``. On completion it calls ``finish``, if given, for the result."""

    def __new__(  # type: ignore[misc]  # noqa: D102
        cls,
        submitted: CoreHandle,
        result: Any,
        finish: Callable[[], Any] | None = None,
        ring: NameRing | None = None,
        slot: int = -1,
    ) -> Handle[Any]:
        if ring is not None:
            ring.occupy(slot, submitted)
        prepared: Handle[Any] = Handle(submitted, result)
        return prepared if finish is None else prepared.then(lambda _: finish())


def _by_kind(start: Callable[..., Handle[Any]]) -> Callable[..., Handle[Any]]:
    def started(
        kind: Kind, name: str | None, operand: Any, terms: Options, blocking: bool = False
    ) -> Handle[Any]:
        return start(name, operand, _options_for(kind, terms), blocking=blocking)

    return started


start_in_place = _by_kind(submission.start_in_place)
start_out_of_place = _by_kind(submission.start)
start_group_in_place = _by_kind(submission.start_group_in_place)
start_group_out_of_place = _by_kind(submission.start_group)


def start_group_scatter(
    name: str | None,
    group: list[torch.Tensor],
    terms: Options,
    place: int,
    size: int,
    *,
    blocking: bool = False,
) -> Handle[list[torch.Tensor]]:
    """Starts a reducescatter. ``place`` and ``size`` are ignored; the engine knows both."""
    return submission.start_group(
        name, group, _options_for(REDUCESCATTER, terms), blocking=blocking
    )


def start_gathering(
    kind: Kind,
    name: str | None,
    group: list[torch.Tensor],
    terms: Options,
    splits: list[int] | None = None,
    *,
    blocking: bool = False,
) -> Handle[list[submission.GatherResult]]:
    """Starts an allgather or alltoall."""
    return submission.start_gathering(
        name, group, _options_for(kind, terms, splits), blocking=blocking
    )


def run_plain(
    kind: Kind, name: str | None, source: torch.Tensor, target: torch.Tensor, *terms: Any
) -> bool:
    """Runs a blocking operation on one dense tensor. Returns False if it needs preparation."""
    return run(name, source, target, Terms(*terms, kind=kind.number)) is not None


def submit_in_range(
    kind: int,
    name: str,
    source: Any,
    target: Any,
    *terms: Any,  # as for ``Terms``, but with ``splits`` before ``priority``
    will_wait: bool = False,
) -> CoreHandle:
    """Submits an operation."""
    splits = terms[5] if len(terms) > 5 else None
    options = Terms(*terms[:5], *terms[6:], kind=kind, splits=splits)
    started = submit(name, source, target, options, isinstance(source, list), will_wait)
    if started is None:
        raise UsageError(f"'{name}': the engine cannot work on one of the tensors as it is")
    return started  # type: ignore[no-any-return]


def run_in_range(*arguments: Any) -> CoreHandle:
    """Calls ``submit_in_range`` and waits for the operation."""
    started = submit_in_range(*arguments, will_wait=True)
    started.wait()
    return started


def try_run_in_range(kind: int, name: str, tensor: torch.Tensor, *arguments: Any) -> bool:
    """Calls ``run_in_range``. Returns False without running if the tensor needs preparation."""
    return can_read(tensor) and bool(run_in_range(kind, name, tensor, *arguments))
