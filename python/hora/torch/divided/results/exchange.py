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
from hora.torch.divided.checks.equal_values import EqualValues
from hora.torch.divided.checks.model_state import ModelState
from hora.torch.divided.gradients import embeddings
from hora.torch.divided.gradients.captures import Captures, Facts
from hora.torch.divided.gradients.crossings import Exit, Owner
from hora.torch.divided.gradients.inner_gradients import WatchedResult
from hora.torch.divided.gradients.reach import Reach
from hora.torch.divided.gradients.ties import Ties, lacks_parameter, parameter_token
from hora.torch.divided.results.outputs import Outputs
from hora.torch.divided.results.results import Context, Received
from hora.torch.operations.autograd import needs_grad
from hora.torch.parts.containers import flatten, path_text
from hora.torch.parts.results import Select
from hora.torch.parts.rows import GatheredRows, gather_rows

Column = Sequence[float]  # one number from each rank

_SUBJECT_REMEDY = (
    "All ranks must have the same model, with its tensors and arguments on the same kind of device"
)


class Usage(NamedTuple):
    """The numbers that ``Call`` exchanges. Each field is one rank's number, or a ``Column``."""

    generators: Any  # the bits of those that the function has used
    seconds: Any  # of an earlier lap, for shares="auto"
    load: Any  # of that lap
    has_divided_time: Any  # see SequenceLayers


class _Header(NamedTuple):
    """The sections of the row of numbers that each rank sends with its results.

    Each item of a section is one rank's number, or a ``Column`` after the exchange.
    """

    usage: Sequence[Any]  # see Usage
    captured: Sequence[Any]  # see Facts
    fingerprints: Sequence[Any]  # see EqualValues
    state: Sequence[Any]  # the summary of the StateSample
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


class Join:
    """Call ``exchange``, and then ``results``."""

    def __init__(
        self,
        context: Context,
        owner: Owner,
        ties: Ties,
        equal: EqualValues,
        *,
        outputs: Outputs,
        state: ModelState,
        first_node: int,
    ) -> None:
        """Computes what this rank sends. Does not communicate."""
        self._batch = context.batch
        self._division = context.division
        self._owner = owner
        self._ties = ties
        self._equal = equal
        self._context = context
        self._outputs = outputs
        self._reach = reach = Reach(self._owner, first_node)
        self._masks = self._encode_masks()
        # The gradient of a list of samples may omit the first piece.
        has_lists = any(each.objects is not None and each.sources for each in outputs.results)
        if len(self._division.pieces) > 1 and not has_lists:
            embeddings.share_dense_gradients(reach.nodes_of_type(embeddings.NODE_TYPE))
        self._captures = Captures(reach, state)
        self._state = state
        self._sample = state.sample(reach.leaves)

    def exchange(self, usage: Usage) -> Exchanged:
        """Exchanges the results, and runs the checks. Collective."""
        results, equal = self._outputs.results, self._equal
        digests = [each.digest for each in results]
        tensors = [each.rows for each in results if each.rows is not None]
        if (gpu_row := equal.gpu_row()) is not None:
            tensors.append(gpu_row)
        gpu = next((each.device for each in tensors if each.is_cuda), None)
        summary, state_rows = self._sample.encode(gpu)
        tensors += state_rows
        own = _Header(usage, self._captures.own, equal.on_host, summary, digests, self._masks)
        header = array("d", chain.from_iterable(own))
        # With the dtype of the results, nothing needs a conversion to bytes.
        dtypes = (each.dtype for each in tensors if each.is_cpu and each.is_floating_point())
        tensors.insert(0, torch.frombuffer(header, dtype=next(dtypes, torch.uint8)))
        objects = [each.objects for each in results if each.objects is not None]
        names = [path_text("", each) for each in self._outputs.paths]
        layout = names, [each.layout for each in results], equal.subjects(), len(header)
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
            equal.check_on_host(headers.fingerprints)
            if gpu_row is not None:
                equal.check_later(next(rows).whole)
            self._sample.check(headers.state, next(rows, None))
        except MismatchError as error:
            self._explain(error, has_cause=True)
        facts = Facts(*headers.captured)
        self._owner.captured = self._captures.agree(facts)
        self._state.finish(self._batch.part.size)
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
        for index, tokens in enumerate(resolved):
            result, attach = self._outputs.results[index], None
            if tokens is not None:
                if lacks_parameter(masks[index]):
                    name = f"{self._batch.operation}.parameter"
                    tokens.extend(parameter_token(name, result.sources))
                factor = ranks / (contributors if result.is_whole else 1) if contributors else 0
                factor = factor if self._batch.part.size else 0
                link = _Link(factor, tokens, exchanged.losses_differ)
                attach = partial(self._attach, link)
            received = Received(exchanged.rows[index], exchanged.digests[index], attach)
            joined.append(result.joined(received))
            if attach is not None and (has_several or result.objects is not None):
                self._watch(index, joined[-1])
        return joined

    def _encode_masks(self) -> list[float]:
        groups = [*(each.sources for each in self._outputs.results), *self._ties.total_sources]
        is_only = not self._ties and sum(map(bool, groups)) <= 1
        mask_of = self._reach.mask_of_only_result if is_only else self._reach.mask_of
        return self._ties.encode([mask_of(each) if each else 0 for each in groups])

    def _attach(
        self,
        link: _Link,
        values: Sequence[torch.Tensor],
        sources: Sequence[torch.Tensor],
        select: Select,
    ) -> list[torch.Tensor]:
        crossing = Exit(self._owner, select, link.factor)
        crossing.averages = link.averages
        return crossing.attach(values, sources, link.tokens)[0]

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
        own = dict.fromkeys(self._equal.subjects(), "present")
        assert self._batch.gather_descriptions is not None
        described = list(enumerate(self._batch.gather_descriptions(own)))
        if has_cause or (difference := reports.first_difference(described)) is None:
            raise error
        name, text, ranks = difference
        raise MismatchError(
            f"data_parallel: {name} is {text}. {_SUBJECT_REMEDY}", ranks=ranks
        ) from None
