"""The autograd nodes at which a gradient crosses the boundary of a divided call.

Values outside the call are equal on all ranks, and have the gradient of one process. A value of a
part has ``size()`` times that gradient. A value that all ranks read inside the call, such as a
parameter, thus gets a gradient whose average over the ranks is that of one process.

Every rank must run a node that communicates, even if its own gradients do not reach that node. Each
node therefore has an empty output, its *token*, which the later nodes take as a further input.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from operator import attrgetter
from typing import Any, NamedTuple, cast

import torch

from hora.core.ops import SequenceCounter
from hora.process_sets import global_process_set
from hora.torch.divided import optimizers
from hora.torch.divided.balancing.division import Division
from hora.torch.divided.gradients.inner_gradients import WatchedResult
from hora.torch.divided.gradients.new_tensors import NewTensors
from hora.torch.divided.scope import PassScope, running_passes
from hora.torch.operations.averages import Averages, Gradients, Like
from hora.torch.parts.results import BatchResults, Select
from hora.torch.parts.rows import gather_rows

numbers = SequenceCounter()  # of the calls, and of the passes with create_graph=True

PassKey = tuple[int, int]  # the number of the latest call in a pass, and its count of passes


class RankWeights(NamedTuple):
    """The rank weights of the optimizers at the time of a call."""

    has_weight: bool = False  # an optimizer of all ranks has a weight
    # An optimizer trains on the parts of wrap_loader. The ranks' losses, and thus their gradients
    # of the call's results, may then differ.
    has_loader: bool = False
    weights_set: int = 0  # this rank's value of TrackedParameters.weights_set


class Captured(NamedTuple):
    """The values that a call has read without getting them as arguments."""

    leaves: Sequence[torch.Tensor] = ()  # on this rank
    has_others: bool = False  # any rank has read another value than a parameter
    has_checkpoint: bool = False  # on any rank, a reentrant checkpoint hides further leaves
    has_unreduced: bool = False  # any rank may have read a leaf that no optimizer reduces
    # If has_unreduced is set: the leaves and the DDP models to which the function refers, in the
    # same order on all ranks.
    readable: Iterable[torch.Tensor] = ()
    ddp_models: Sequence[weakref.ref[Any]] = ()
    rank_weights: RankWeights = RankWeights()  # a flag is set if any rank has set it


class Owner:
    """Names the crossings of a call, or of a pass with ``create_graph=True``."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.number = numbers.next()
        self.captured = Captured()
        self.results: list[WatchedResult] = []  # if one may depend on another
        self.passes = count(1)  # numbers the backward passes that enter here first
        self.new_tensors: NewTensors | None = None  # while the call runs
        self._count = 0

    def end_call(self) -> None:
        """Stops recording the new tensors."""
        if self.new_tensors is not None:
            self.new_tensors.close()
            self.new_tensors = None

    def next_index(self) -> int:
        """Returns the index of a new crossing."""
        self._count += 1
        return self._count


class Pass(PassScope):
    """What the crossings of one backward pass share.

    Attributes:
        roots: The nodes at which the pass starts.
        accumulates: The pass is one of ``backward()``, and not of ``torch.autograd.grad``.
        outer: The pass whose node has started this one, as a reentrant checkpoint does.
        key: Set if the other ranks make the same pass, and this one is the outermost.
        owners: Those whose crossings the pass has reached.
        hidden: The leaves that the passes of reentrant checkpoints inside the calls have reached.
        new_tensors: For an outermost pass, those that its checkpoints create.
        optimizers: The key of each optimizer that the pass has reached.
        derivatives: With ``create_graph=True``, the owner of the crossings that the pass creates.
        tokens: With ``create_graph=True``, those of the crossings that have run or been created.
    """

    def __init__(self) -> None:
        super().__init__()
        self.roots: list[Any] = []
        self.accumulates = True
        self.outer: Pass | None = None
        self.key: PassKey | None = None
        self.owners: set[Owner] = set()
        self.hidden: list[weakref.ref[torch.Tensor]] = []
        self.new_tensors: NewTensors | None = None
        self.optimizers: set[int] = set()
        self.derivatives: Owner | None = None
        self.tokens: list[torch.Tensor] = []

    @property
    def calls(self) -> list[Captured]:
        """What the calls of the pass have read, in the same order on all ranks."""
        return [each.captured for each in sorted(self.owners, key=attrgetter("number"))]

    def hidden_leaves(self) -> list[torch.Tensor]:
        """Returns those of ``hidden`` that existed before the pass, and that no optimizer holds."""
        leaves = optimizers.unhooked([x for each in self.hidden if (x := each()) is not None])
        new = () if self.new_tensors is None else self.new_tensors.select(leaves)
        return [each for each in leaves if id(each) not in new]

    def record(
        self, crossing: Crossing, values: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]
    ) -> list[torch.Tensor]:
        """Returns gradients that the pass has computed as the outputs of a new crossing."""
        outputs, token = crossing.attach(values, sources, self.tokens)
        self.tokens.append(token)
        return outputs


class Crossing:
    """The backward function of one node. It must not refer to the node's outputs."""

    def __init__(self, owner: Owner) -> None:
        self.owner = owner
        self.index = owner.next_index()
        self.outputs: list[Like] = []
        self.sources: list[Like] = []

    @property
    def operation(self) -> str:
        """The name of the collective in the backward pass."""
        return f"{self.owner.name}.grad.{self.index}"

    def attach(
        self,
        values: Sequence[torch.Tensor],
        sources: Sequence[torch.Tensor],
        tokens: Sequence[torch.Tensor] = (),
    ) -> tuple[list[torch.Tensor], torch.Tensor]:
        """Returns ``values`` as outputs of ``sources``, and the node's token."""
        self.outputs, self.sources = list(map(Like.of, values)), list(map(Like.of, sources))
        if not (tokens or any(each.requires_grad for each in sources)):
            tokens = [torch.empty(0, device="cpu", requires_grad=True)]
        apply: Callable[..., tuple[torch.Tensor, ...]] = _Node.apply
        *outputs, token = apply(self, values, *sources, *tokens)
        return outputs, token

    def backward(self, gradients: Gradients, current: Pass) -> Gradients:
        """Returns the gradients of the sources."""
        raise NotImplementedError


class _Node(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, crossing: Crossing, values: Sequence[torch.Tensor], *inputs: torch.Tensor
    ) -> tuple[torch.Tensor, ...]:
        tokens = inputs[len(crossing.sources) :]
        token = torch.empty(0, device=values[0].device)
        ctx.crossing = crossing
        ctx.communicates = True  # see ignore_if_empty
        ctx.tokens = list(map(Like.of, tokens))
        ctx.save_for_backward(token, *tokens)
        ctx.set_materialize_grads(False)
        return *(each.detach() for each in values), token

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> tuple[torch.Tensor | None, ...]:
        crossing = ctx.crossing
        current = cast("Pass", running_passes[-1]) if running_passes else Pass()
        current.owners.add(crossing.owner)
        if current.derivatives is not None:
            current.tokens += ctx.saved_tensors
        elif isinstance(crossing, Exit) and not crossing.is_total:
            ctx.saved_tensors  # noqa: B018 - a checkpoint around the call recomputes on all ranks
        # A token has a gradient, so that its node runs on the same thread on all ranks.
        tokens = [each.zeros() for each in ctx.tokens]
        return None, None, *crossing.backward(gradients[:-1], current), *tokens


class Exit(Crossing):
    """Makes a value of the whole batch an output of this rank's values.

    Attributes:
        averages: The ranks' gradients of the outputs differ, because a call has read them.
        is_total: The outputs are a result of ``batch_sum`` or ``batch_mean`` inside the call.
    """

    def __init__(
        self,
        owner: Owner,
        select: Callable[[list[Any]], Gradients],
        factor: float,
        *,
        is_total: bool = False,
    ) -> None:
        """``select`` returns the sources' gradients in one process, which ``factor`` multiplies."""
        super().__init__(owner)
        self.averages = self.is_total = is_total
        self._select = select
        self._factor = factor

    def backward(self, gradients: Gradients, current: Pass) -> Gradients:
        """Communicates only if ``averages`` is set."""
        if self.averages:
            means = Averages(self.operation, global_process_set, gradients, self.outputs).wait()
            gradients = as_shared(means, gradients, current)
        elif any(each is not None and each.requires_grad for each in gradients):
            gradients = as_shared(gradients, gradients, current)
        if not self.sources or all(each is None for each in gradients):
            return [None] * len(self.sources)
        if not self._factor:  # the pass must still reach the parameters, as on the other ranks
            return [each.zeros() for each in self.sources]
        selected = self._select(list(gradients))
        return [
            each if each is None or self._factor == 1 else each * self._factor for each in selected
        ]


class Entry(Crossing):
    """Makes this rank's values inside a call outputs of values of the whole batch."""

    def __init__(self, owner: Owner, dims: Sequence[int | None], division: Division | None) -> None:
        """``dims`` has the dimension of each source's rows, or None if all ranks read all of it."""
        super().__init__(owner)
        self._shared = [index for index, dim in enumerate(dims) if dim is None]
        self._row_dims = {index: dim for index, dim in enumerate(dims) if dim is not None}
        self._division = division

    def backward(self, gradients: Gradients, current: Pass) -> Gradients:
        """Gathers the gradients of the rows, and averages the others, at the same time."""
        results: dict[int, torch.Tensor | None] = {}
        own = [gradients[each] for each in self._shared]
        likes = [self.outputs[each] for each in self._shared]
        averages = Averages(self.operation, global_process_set, own, likes).start() if own else None
        if self._row_dims:
            results |= zip(self._row_dims, self._gather(gradients, current), strict=True)
        if averages is not None:
            results |= zip(self._shared, as_shared(averages.wait(), own, current), strict=True)
        return [results[index] for index in range(len(gradients))]

    def _gather(self, gradients: Gradients, current: Pass) -> list[torch.Tensor | None]:
        division = self._division
        assert division is not None
        own = [gradients[index] if division.part.size else None for index in self._row_dims]
        sent = [
            _without_rows(self.outputs[index], dim)
            if each is None
            else each.detach().to_dense().movedim(dim, 0)
            for each, (index, dim) in zip(own, self._row_dims.items(), strict=True)
        ]
        batch = BatchResults(self.operation, "backward", global_process_set, division.part)
        results: list[torch.Tensor | None] = []
        for gradient, dim, (rows, counts, _) in zip(
            own, self._row_dims.values(), gather_rows(batch, sent, [], 0), strict=True
        ):
            if not any(counts):
                results.append(None)
                continue
            whole = division.in_batch_order(_with_zeros(rows, counts, division.sizes))
            whole = whole.div_(len(counts)).movedim(0, dim)
            if current.derivatives is not None:
                crossing = Exit(current.derivatives, row_selector(division, dim), 1)
                (whole,) = current.record(crossing, [whole], [] if gradient is None else [gradient])
            results.append(whole)
        return results


def owners_of(nodes: Iterable[Any]) -> set[Owner]:
    """Returns the owners of the crossings among these nodes."""
    return {each.crossing.owner for each in nodes if hasattr(each, "crossing")}


def row_selector(division: Division, dim: int) -> Select:
    """Returns the ``select`` of an ``Exit`` with one output, which has its rows in ``dim``."""
    return lambda gradients: [division.view(gradients[0], dim)]


def as_shared(values: Gradients, own: Gradients, current: Pass) -> Gradients:
    """Returns gradients that are equal on all ranks, given those from which they were computed.

    With ``create_graph=True``, they get a node that averages their own gradients.
    """
    present = {index: each for index, each in enumerate(values) if each is not None}
    if current.derivatives is None or not present:
        return values
    sources = [torch.zeros_like(x) if (y := own[i]) is None else y for i, x in present.items()]
    crossing = Entry(current.derivatives, [None] * len(present), None)
    outputs = dict(
        zip(present, current.record(crossing, list(present.values()), sources), strict=True)
    )
    return [outputs.get(index) for index in range(len(values))]


def _without_rows(like: Like, dim: int) -> torch.Tensor:
    return like._replace(shape=(0, *like.shape[:dim], *like.shape[dim + 1 :])).zeros()


def _with_zeros(rows: torch.Tensor, counts: list[int], sizes: list[int]) -> torch.Tensor:
    """Inserts zeros for the ranks that have not used an argument."""
    if counts == sizes:
        return rows
    parts = zip(rows.split_with_sizes(counts), sizes, strict=True)
    return torch.cat([x if len(x) else x.new_zeros(size, *x.shape[1:]) for x, size in parts])
