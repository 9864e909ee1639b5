"""What release 0.1 exported of the way into the engine, in words of today's.

hora itself uses nothing of it. ``hora.compat.module_aliases`` puts it in the place of modules that had another form
then. Functions take what they took; those that are the same today are found where they are.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

from hora._core import Handle as CoreHandle
from hora._core import Options, can_read, run, submit
from hora.compat.name_rings import NameRing, NameRings
from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.process_sets import ProcessSet
from hora.torch.operations import autograd, handle, submission, tensors
from hora.torch.operations import profiling as profiler
from hora.torch.operations import validation as kinds
from hora.torch.operations.handle import Handle
from hora.torch.operations.tensors import MOVABLE, REDUCIBLE

NUMBERS = frozenset(
    dtype
    for dtype in REDUCIBLE
    if dtype is not torch.bool and not dtype.is_complex and "float8" not in str(dtype)
)


def __getattr__(name: str) -> Any:
    for module in (autograd, handle, kinds, profiler, submission, tensors):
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


ALLREDUCE = Kind(kinds.ALLREDUCE, "allreduce", REDUCIBLE, NUMBERS)
REDUCESCATTER = Kind(kinds.REDUCESCATTER, "reducescatter", REDUCIBLE, NUMBERS)
ALLGATHER = Kind(kinds.ALLGATHER, "allgather", MOVABLE, MOVABLE)
BROADCAST = Kind(kinds.BROADCAST, "broadcast", MOVABLE, MOVABLE)
ALLTOALL = Kind(kinds.ALLTOALL, "alltoall", MOVABLE, MOVABLE)


def Terms(  # noqa: PLR0917 - it was a class
    reduce_op: int | None = ReduceOp.SUM,
    root_rank: int = -1,
    prescale: float = 1.0,
    postscale: float = 1.0,
    process_set: ProcessSet | int = 0,
    priority: int = 0,
    *,
    kind: int = kinds.ALLREDUCE,
    splits: list[int] | None = None,
) -> Options:
    """Options, of which those of a kind are made when an operation starts."""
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
    """The terms of an allreduce from its arguments."""
    return Terms(kinds.resolve_op(op, average), -1, prescale, postscale, process_set, priority)


def _of(kind: Kind, terms: Options, splits: list[int] | None = None) -> Options:
    words = "reduce_op", "root_rank", "prescale", "postscale", "process_set", "priority"
    values = [getattr(terms, word) for word in words]
    return Terms(*values, kind=kind.number, splits=splits)


def title(kind: Kind, name: str | None, index: int | None = None) -> str:
    """How messages call an operation, or one tensor of a grouped one."""
    return kinds.title(kind.number, name, index)


def passes(
    kind: Kind, name: str | None, tensor: torch.Tensor, terms: Options, index: int | None = None
) -> bool:
    """Whether the engine can take the tensor as it is; ``UsageError`` if in no form."""
    kinds.check_operand(name, tensor, _of(kind, terms), index)
    return can_read(tensor)


def refusal(
    error: Exception, kind: Kind, name: str | None, submitted: str, terms: Options
) -> Exception:
    """The error; an unnamed operation's slot goes back to its ring."""
    if name is None:
        ring = kind.rings[terms.process_set]
        ring.give_back(ring.names.index(submitted))
    return error


def is_plain(tensor: torch.Tensor, dtypes: frozenset[torch.dtype]) -> bool:
    """Whether the engine can work on a tensor of one of these dtypes as it is."""
    return tensor.dtype in dtypes and can_read(tensor)


is_direct = is_plain


def is_linear(terms: Options) -> bool:
    """Whether the reduction has a gradient."""
    return terms.reduce_op in (ReduceOp.AVERAGE, ReduceOp.SUM)


def no_gradient(what: str, terms: Options) -> autograd.Gradient:
    """The gradient of what has none: it says so when the backward pass comes to it."""

    def refuse(_: list[torch.Tensor]) -> list[torch.Tensor]:
        op = ReduceOp(terms.reduce_op).name.title()
        raise UsageError(
            f"{what} with op={op} has no gradient; pass tensor.detach() if none is needed"
        )

    return refuse


def mark_changed(tensor: torch.Tensor) -> None:
    """Lets autograd refuse a saved tensor that is stale."""
    torch.autograd.graph.increment_version(tensor)


class PreparedHandle(Handle[Any]):
    """Makes a handle whose result is made when the operation is done."""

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
        made: Handle[Any] = Handle(submitted, result)
        return made if finish is None else made.then(lambda _: finish())


def _by_kind(start: Callable[..., Handle[Any]]) -> Callable[..., Handle[Any]]:
    def started(
        kind: Kind, name: str | None, operand: Any, terms: Options, blocking: bool = False
    ) -> Handle[Any]:
        return start(name, operand, _of(kind, terms), blocking=blocking)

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
    """Starts a reducescatter; the engine knows the rank's place in the set."""
    del place, size
    return submission.start_group(name, group, _of(REDUCESCATTER, terms), blocking=blocking)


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
    return submission.start_gathering(name, group, _of(kind, terms, splits), blocking=blocking)


def run_plain(
    kind: Kind, name: str | None, source: torch.Tensor, target: torch.Tensor, *terms: Any
) -> bool:
    """An operation on one dense tensor, when the caller waits: whether it has been done."""
    return run(name, source, target, Terms(*terms, kind=kind.number)) is not None


def submit_in_range(
    kind: int,
    name: str,
    source: Any,
    target: Any,
    *terms: Any,  # those of ``Terms``, where ``splits`` comes before ``priority``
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
    """``submit_in_range`` and ``wait``."""
    started = submit_in_range(*arguments, will_wait=True)
    started.wait()
    return started


def try_run_in_range(kind: int, name: str, tensor: torch.Tensor, *arguments: Any) -> bool:
    """``run_in_range``; False, with nothing done, where the tensor has to be prepared."""
    return can_read(tensor) and bool(run_in_range(kind, name, tensor, *arguments))
