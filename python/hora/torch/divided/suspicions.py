"""The checks that a coincidence of sizes can trigger, and the trials that decide them.

The time of a layer may equal the rows of a piece by chance, and a function may read as many items
of a constant. The ranks then run the function again with one row repeated, and raise only if the
time or the number of items has grown.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from hora.errors import UsageError
from hora.torch.divided.arguments.arguments import Arguments
from hora.torch.divided.balancing.division import Division, Piece
from hora.torch.divided.checks.list_reads import WatchedList, first_items_read, write_back
from hora.torch.divided.checks.sequence_layers import (
    SequenceLayers,
    Uses,
    confirm_divided_time,
    suspected_uses,
)
from hora.torch.divided.checks.trial import run_trial
from hora.torch.divided.leaves import Leaf, Samples
from hora.torch.divided.observer import Definition, PieceArguments
from hora.torch.divided.optimizers import wrapped_models
from hora.torch.divided.options import UNSTATED_DIMS
from hora.torch.objects import allgather_object
from hora.torch.parts.containers import Path
from hora.torch_patches.dynamo import never_compile

_TIME, _LIST = 1, 2  # the bits of Suspicions.flags


class Inputs(NamedTuple):
    """What a call has passed to its function on this rank."""

    arguments: Arguments
    division: Division
    own: dict[Path, Any]  # the rank's rows
    models: Sequence[nn.Module]


class _Copy(NamedTuple):
    """A list that the function gets as a ``WatchedList``."""

    leaf: Leaf
    watched: Any
    original: Any


class Suspicions:
    """The suspicions of one call. Only the calling thread may use the object.

    Run the function on the result of ``watch``, exchange ``flags``, and then call ``check``.
    """

    def __init__(self, shared: Definition, function: Any, inputs: Inputs, stack: ExitStack) -> None:
        """Adds hooks to the layers in the first call, until ``stack`` is closed."""
        self._shared, self._function, self._inputs = shared, function, inputs
        arguments, division = inputs.arguments, inputs.division
        self._lists = arguments.lists_to_watch(division.part.total, shared.history)
        self._layers = SequenceLayers(self._modules, stack) if self._checks_layers() else None
        if self._layers or self._lists:  # the function may reshape its arguments in place
            own = {x: y.detach() if isinstance(y, Tensor) else y for x, y in inputs.own.items()}
            self._inputs = inputs._replace(own=own)
        self._given: Iterator[tuple[Piece, PieceArguments]] = iter(())
        self._running: tuple[Piece, list[_Copy]] | None = None
        self._time: tuple[Piece, Uses] | None = None
        self._reads: tuple[Piece, dict[Path, int]] | None = None  # the first items, by list

    @property
    def flags(self) -> int:
        """The number that tells the other ranks what this one suspects."""
        return _TIME * bool(self._time) | _LIST * bool(self._reads)

    def watch(self, pieces: Iterable[PieceArguments]) -> Iterable[PieceArguments]:
        """Returns the pieces' arguments. The function runs on each before the next is taken."""
        if self._layers is None and not self._lists:
            return pieces
        self._given = zip(self._inputs.division.pieces, pieces, strict=True)
        return iter(self._next_piece, None)

    def check(self, flags: Sequence[float]) -> None:
        """Raises if a trial confirms a suspicion. Collective if the ranks' flags ask for one."""
        if all(int(each) & _TIME for each in flags):
            messages = allgather_object(self._try_layers(), f"{self._shared.name}.time")
            if all(messages):
                raise UsageError(messages[0])
        if len(flags) > 1:
            self._shared.history.has_checked_layers = True
        if any(int(each) & _LIST for each in flags):
            for message in allgather_object(self._try_lists(), f"{self._shared.name}.lists"):
                if message:
                    raise UsageError(message)

    @cached_property
    def _modules(self) -> list[nn.Module]:
        wrapped = (part for each in wrapped_models() for _, part in each.model.parts())
        seen: set[nn.Module] = set()
        return [x for each in (*self._inputs.models, *wrapped) for _, x in each.named_modules(seen)]

    def _checks_layers(self) -> bool:
        shared, division = self._shared, self._inputs.division
        if shared.history.has_checked_layers or shared.options.in_dims is not UNSTATED_DIMS:
            return False
        divided = (each.value for each in self._inputs.arguments.leaves if each.dim is not None)
        is_divided = len(division.sizes) > 1 and division.part.total > 1
        return is_divided and not all(isinstance(each, Samples) for each in divided)

    # --- the pieces ------------------------------------------------------------------------------

    @never_compile
    def _next_piece(self) -> PieceArguments | None:
        if self._running is not None:
            self._record(*self._running)
            self._running = None
        if (found := next(self._given, None)) is None:
            return None
        if self._layers is not None:
            self._layers.take_uses()  # hora verify runs the function between the pieces
        given, copies = self._with_copies(found[1])
        self._running = found[0], copies
        return given

    def _with_copies(self, given: PieceArguments) -> tuple[PieceArguments, list[_Copy]]:
        copies = []

        def watched(leaf: Leaf, value: Any) -> Any:
            copies.append(_Copy(leaf, WatchedList.of(value), value))
            return copies[-1].watched

        return self._inputs.arguments.converted(given, self._lists, watched), copies

    def _record(self, piece: Piece, copies: Sequence[_Copy]) -> None:
        if self._layers and (uses := suspected_uses(self._layers.take_uses(), piece.size)):
            self._time = self._time or (piece, uses)
        counts = {each.leaf.path: first_items_read(each.watched, piece.size) for each in copies}
        if any(counts.values()):
            self._reads = self._reads or (piece, counts)
        for each in copies:
            write_back(each.watched, each.original)

    # --- the trials ------------------------------------------------------------------------------

    def _try_layers(self) -> str:
        assert self._time is not None
        piece, uses = self._time
        return confirm_divided_time(uses, piece.size, self._modules, partial(self._try, piece))

    def _try_lists(self) -> str:
        """Returns an error message, or "". All ranks run it, as the function may be collective."""
        piece, counts = self._reads or (self._inputs.division.pieces[0], {})
        has_ended, copies = self._try(piece)
        for leaf, watched, _ in copies:
            if count := counts.get(leaf.path):
                has_grown = watched.read == (2 << count) - 1
                if has_grown or not (has_ended or watched.read >> (count - 1)):
                    return _list_message(leaf, count, piece.size)
                self._shared.history.constant_lists.add(leaf.name)
        return ""

    def _try(self, piece: Piece) -> tuple[bool, list[_Copy]]:
        """Returns whether the function has reached its end with one row more, and its lists."""
        copies: list[_Copy] = []

        def run() -> None:
            (args, kwargs), copies[:] = self._with_copies(self._with_further_row(piece))
            self._function(*args, **kwargs)

        values = [self._function, *(each.value for each in self._inputs.arguments.leaves)]
        return run_trial(run, self._modules, values), copies

    def _with_further_row(self, piece: Piece) -> PieceArguments:
        """Returns the arguments of a piece, whose last row is repeated to keep the rows sorted."""
        arguments, division, own, _ = self._inputs
        rows = [*range(piece.first, piece.first + piece.size), piece.first + piece.size - 1]
        pieces = [Piece(0, len(rows), piece.widths)]
        division = division._replace(part=division.part._replace(keys=rows), pieces=pieces)
        divided = (each for each in arguments.leaves if each.dim is not None)
        longer = {each.path: division.select(own[each.path], each.dim or 0) for each in divided}
        return next(arguments.pieces(arguments.leaves, division, own | longer))


def _list_message(leaf: Leaf, count: int, rows: int) -> str:
    return (
        f"data_parallel: the function reads the first {count} items of {leaf.name} for the {rows} "
        f"rows of its part, but every rank gets all {len(leaf.value)} items. If it has one item "
        f"per row, pass hvd.Samples({leaf.name}). If it is a constant, give it the item None in "
        "in_dims"
    )
