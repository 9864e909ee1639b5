"""The collective at the end of a divided call, which carries the results and all checks."""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple, NoReturn

import torch

from hora.errors import MismatchError
from hora.torch.divided import reports
from hora.torch.divided.checks import result_gradients
from hora.torch.divided.checks.comparisons import Column, Comparisons
from hora.torch.divided.checks.model_state import ModelState
from hora.torch.divided.checks.schedule import Counts
from hora.torch.divided.checks.statistics import Statistics
from hora.torch.divided.gradients import embeddings
from hora.torch.divided.gradients.captures import Captures, Facts
from hora.torch.divided.gradients.crossings import Exit, Owner
from hora.torch.divided.gradients.inner_gradients import WatchedResult
from hora.torch.divided.gradients.reach import Reach
from hora.torch.divided.gradients.ties import Ties, lacks_parameter, parameter_token
from hora.torch.divided.results.outputs import Outputs
from hora.torch.divided.results.results import Context, Received
from hora.torch.divided.scope import enclosing_span
from hora.torch.operations.autograd import needs_grad
from hora.torch.parts.containers import flatten, path_text
from hora.torch.parts.results import Select
from hora.torch.parts.rows import GatheredRows, gather_rows
from hora.torch_patches.dynamo import never_compile

_SUBJECT_REMEDY = (
    "All ranks must have the same model, with its tensors and arguments on the same kind of device"
)


class Checks(NamedTuple):
    """What one call keeps equal on all ranks."""

    state: ModelState
    comparisons: Comparisons
    statistics: Statistics


class Usage(NamedTuple):
    """The numbers that ``Call`` exchanges. Each field is one rank's number, or a ``Column``."""

    generators: Any  # the bits of those that the function has used
    seconds: Any  # of an earlier lap, for shares="auto"
    load: Any  # of that lap
    suspicions: Any  # see Suspicions.flags


class _Header(NamedTuple):
    """The sections of the row of numbers that each rank sends with its results.

    Each item of a section is one rank's number, or a ``Column`` after the exchange.
    """

    usage: Sequence[Any]  # see Usage
    captured: Sequence[Any]  # see Facts
    comparisons: Sequence[Any]  # see Comparisons
    statistics: Sequence[Any]  # the result of Statistics.count
    digests: Sequence[Any]  # of the shape of each result
    masks: Sequence[Any]  # see Ties

    def columns(self, gathered: list[float]) -> _Header:
        """Returns the columns of all ranks' headers, which have the lengths of this one."""
        length = sum(map(len, self))
        columns = iter([gathered[index::length] for index in range(length)])
        return _Header(*(list(islice(columns, len(each))) for each in self))


class Exchanged(NamedTuple):
    """What the ranks have sent."""

    usage: Usage
    rows: list[GatheredRows | None]  # of each result
    digests: Sequence[Column]  # of each result
    masks: list[set[int]]  # see Ties.decode
    losses_differ: bool  # the ranks may pass different gradients to the results


class _Link(NamedTuple):
    """Describes the ``Exit`` of one result."""

    factor: float
    tokens: Sequence[torch.Tensor]
    averages: bool
    compared: str  # the subject of the error, if the ranks compare the gradient


class Join:
    """Call ``exchange``, and then ``results``."""

    def __init__(
        self,
        context: Context,
        owner: Owner,
        ties: Ties,
        checks: Checks,
        *,
        outputs: Outputs,
        first_node: int,
    ) -> None:
        """Computes what this rank sends. Does not communicate."""
        self._batch = context.batch
        self._division = context.division
        self._owner = owner
        self._ties = ties
        self._checks = checks
        self._context = context
        self._outputs = outputs
        self._reach = reach = Reach(self._owner, first_node)
        self._masks = self._encode_masks()
        # The gradient of a list of samples may omit the first piece.
        has_lists = any(each.objects is not None and each.sources for each in outputs.results)
        if len(self._division.pieces) > 1 and not has_lists:
            embeddings.share_dense_gradients(reach.nodes_of_type(embeddings.NODE_TYPE))
        self._captures = Captures(reach, checks.state)
        checks.comparisons.add_state(reach.leaves)

    def exchange(self, usage: Usage) -> Exchanged:
        """Exchanges the results, and runs the checks. Collective."""
        results, (_, comparisons, statistics) = self._outputs.results, self._checks
        digests = [each.digest for each in results]
        tensors = [each.rows for each in results if each.rows is not None]
        gpu = next((each.device for each in tensors if each.is_cuda), comparisons.gpu)
        numbers, vectors = comparisons.encode(gpu)
        tensors += vectors
        own = _Header(
            usage, self._captures.own, numbers, [statistics.count()], digests, self._masks
        )
        header = array("d", chain.from_iterable(own))
        # With the dtype of the results, nothing needs a conversion to bytes.
        dtypes = (each.dtype for each in tensors if each.is_cpu and each.is_floating_point())
        tensors.insert(0, torch.frombuffer(header, dtype=next(dtypes, torch.uint8)))
        objects = [each.objects for each in results if each.objects is not None]
        names = [path_text("", each) for each in self._outputs.paths]
        layout = names, [each.layout for each in results], comparisons.subjects(), len(header)
        try:
            rows = iter(
                gather_rows(self._batch, tensors, objects, zlib.crc32(repr(layout).encode()))
            )
        except MismatchError as error:
            if not self._outputs.reconcile(self._context):
                self._explain(error)
            self._masks = self._encode_masks()
            return self.exchange(usage)
        headers = own.columns(next(rows).whole.view(torch.float64).tolist())
        gathered = [None if each.rows is None else next(rows) for each in results]
        try:
            comparisons.check(headers.comparisons, next(rows, None))
        except MismatchError as error:
            self._explain(error, has_cause=True)
        facts = Facts(*headers.captured)
        self._owner.captured = self._captures.agree(facts)
        statistics.finish(headers.statistics[0], self._batch.part.size)
        masks = self._ties.decode(headers.masks)
        return Exchanged(
            Usage(*headers.usage), gathered, headers.digests, masks, any(facts.has_loader)
        )

    def results(self, exchanged: Exchanged) -> list[Any]:
        """Returns the joined results. Collective if a result is a constant on some ranks."""
        sizes, masks = self._division.sizes, exchanged.masks
        ranks, contributors = len(sizes), len(sizes) - sizes.count(0)
        are_equal = [each.is_whole and contributors == ranks for each in self._outputs.results]
        joined = []
        resolved = self._ties.resolve(masks, are_equal)
        has_several = len(resolved) - resolved.count(None) > 1
        schedule = self._checks.state.schedule
        if resolved.count(None) < len(resolved):
            schedule.count_call_with_grad()
        is_compared = schedule.compares_gradients and ranks > 1
        for index, tokens in enumerate(resolved):
            result, attach = self._outputs.results[index], None
            if tokens is not None:
                if lacks_parameter(masks[index]):
                    name = f"{self._batch.operation}.parameter"
                    tokens.extend(parameter_token(name, result.sources))
                factor = ranks / (contributors if result.is_whole else 1) if contributors else 0
                factor = factor if self._batch.part.size else 0
                compared = self._subject_of(index) if is_compared else ""
                link = _Link(factor, tokens, exchanged.losses_differ, compared)
                attach = partial(self._attach, link)
            received = Received(exchanged.rows[index], exchanged.digests[index], attach)
            joined.append(result.joined(received))
            if attach is not None and (has_several or result.objects is not None):
                self._watch(index, joined[-1])
        return joined

    def _encode_masks(self) -> list[float]:
        groups = [*(each.sources for each in self._outputs.results), *self._ties.total_sources]
        return self._ties.encode(list(map(self._reach.mask_of, groups)))

    def _attach(
        self,
        link: _Link,
        values: Sequence[torch.Tensor],
        sources: Sequence[torch.Tensor],
        select: Select,
    ) -> list[torch.Tensor]:
        crossing = Exit(self._owner, select, link.factor)
        crossing.averages = link.averages
        outputs, token = crossing.attach(values, sources, link.tokens)
        if link.compared and token.grad_fn is not None:
            counts = self._checks.state.schedule.counts
            token.grad_fn.register_prehook(partial(_record, crossing, link.compared, counts))
        return outputs

    def _subject_of(self, index: int) -> str:
        function = self._owner.name.partition(".")[2]
        return f"{path_text('result', self._outputs.paths[index])} of {function}"

    def _watch(self, index: int, joined: Any) -> None:
        """Lets a backward pass check the requests for the gradient of a result."""
        outputs = self._outputs
        found = [joined] if isinstance(joined, torch.Tensor) else [x for _, x in flatten(joined)]
        with torch._C.DisableTorchFunctionSubclass():
            tensors = [x for x in found if isinstance(x, torch.Tensor) and x.requires_grad]
            returned = [x for x in outputs.columns[index] if isinstance(x, torch.Tensor)]
            sources = list(filter(needs_grad, returned)) or outputs.results[index].sources
            name = path_text("result", outputs.paths[index])
            self._owner.results.append(WatchedResult(name, tensors, sources))

    def _explain(self, error: MismatchError, *, has_cause: bool = False) -> NoReturn:
        """Raises the error of another rank, or one that names a missing value. Collective."""
        own = dict.fromkeys(self._checks.comparisons.subjects(), "present")
        assert self._batch.gather_descriptions is not None
        described = list(enumerate(self._batch.gather_descriptions(own)))
        if has_cause or (difference := reports.first_difference(described)) is None:
            raise error
        name, text, ranks = difference
        raise MismatchError(
            f"data_parallel: {name} is {text}. {_SUBJECT_REMEDY}", ranks=ranks
        ) from None


@never_compile
def _record(crossing: Exit, subject: str, counts: Sequence[Counts], gradients: Any) -> None:
    """A hook of a result's node, which omits the gradients that may differ between the ranks."""
    if not crossing.averages and enclosing_span() is None:
        key = f"{crossing.owner.number} {crossing.index}"
        result_gradients.record(key, subject, gradients, counts)
