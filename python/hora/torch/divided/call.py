"""One divided call on one rank, from the division of its arguments to its joined results."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import Any, ClassVar, NamedTuple

import torch
from torch.autograd import forward_ad

from hora import _core, runtime
from hora.core.interruptions import is_interruption
from hora.errors import HoraError, MismatchError, UsageError
from hora.process_sets import global_process_set
from hora.torch.divided import reports
from hora.torch.divided.arguments.arguments import Arguments
from hora.torch.divided.balancing.division import (
    Division,
    divide_by_count,
    divide_by_length,
    divide_into_few_shapes,
)
from hora.torch.divided.balancing.speeds import NO_REPORT, Speeds, current_speeds
from hora.torch.divided.call_counts import call_counts
from hora.torch.divided.checks.comparisons import Comparisons
from hora.torch.divided.checks.equal_values import late_checks
from hora.torch.divided.checks.lazy_layers import broadcast_on_first_use
from hora.torch.divided.checks.masked_batch_norm import reject_batch_norm
from hora.torch.divided.checks.model_state import ModelState
from hora.torch.divided.checks.statistics import Statistics
from hora.torch.divided.checks.whole_lists import (
    Guard,
    check_lengths,
    explain_type_error,
    release_all,
)
from hora.torch.divided.generators import OwnGenerators, given_generators
from hora.torch.divided.gradients.backward import watch_backward_passes
from hora.torch.divided.gradients.crossings import Exit, Owner
from hora.torch.divided.gradients.failed_passes import follow_interruption
from hora.torch.divided.gradients.selection import select_rows
from hora.torch.divided.gradients.ties import Ties
from hora.torch.divided.history import History
from hora.torch.divided.observer import Observer, PieceArguments
from hora.torch.divided.options import Options, Signature
from hora.torch.divided.results.exchange import Checks, Join, Usage
from hora.torch.divided.results.outputs import Outputs
from hora.torch.divided.results.results import Context, version_of
from hora.torch.divided.results.small_batches import small_batches
from hora.torch.divided.scope import Span, enclosing_span, next_node_number, this_thread
from hora.torch.divided.suspicions import Inputs, Suspicions
from hora.torch.divided.tracing import is_recorded, reject_capture
from hora.torch.divided.unjoined import PendingTotal
from hora.torch.parts.containers import Path
from hora.torch.parts.error_transfer import add_note, describe_error
from hora.torch.parts.part import NO_PART, Part
from hora.torch.parts.results import BatchResults, Select
from hora.torch.parts.sums import combine_pieces, reduce
from hora.torch_patches.dynamo import never_compile

_END = "the end of the function"


class Function(NamedTuple):
    """What the calls of one divided function share."""

    name: str  # the prefix of the operations
    options: Options
    signature: Signature
    original: Any  # the undivided function, or its module
    history: History


class _Entered(NamedTuple):
    """What a call knows once it has divided its arguments."""

    arguments: Arguments
    division: Division
    checks: Checks
    guards: dict[Path, Guard]


class _Left(NamedTuple):
    """What a call knows once its function has returned."""

    outputs: Outputs
    join: Join


def runs_undivided(history: History) -> bool:
    """Returns whether a call of a divided function is an ordinary call, at any number of ranks."""
    if not runtime.is_initialized() or enclosing_span() is not None:
        return True
    if torch._C._are_functorch_transforms_active() or forward_ad._current_level >= 0:
        return True  # the collectives would drop the tangents or the batch dimensions
    return is_recorded(history)


@never_compile
def start_call(function: Function) -> Call | None:
    """Returns a new call, or None if the function runs undivided."""
    if runs_undivided(function.history):
        return None
    call_counts.with_grad += torch.is_grad_enabled()
    if runtime.size() == 1 and function.options.mask is None:
        return None
    reject_capture()
    return Call(function)


class Call:
    """Call ``enter``, run the function on each piece, call ``leave``, and then ``join``.

    After an error before ``join``, call ``fail``. Only the calling thread may use the object.
    """

    observer: ClassVar[Observer | None] = None

    def __init__(self, function: Function) -> None:
        self._function = function
        self._rank, self._ranks = runtime.rank(), runtime.size()
        self._owner = Owner(function.name)
        self.span = Span(next_node_number(), 0, has_rows=True)
        self.graph_task = torch._C._current_graph_task_id()
        self._inside = ExitStack()
        self._collectives = 0
        self._described: dict[str, str] | None = None  # the arguments
        self._entered: _Entered | None = None
        self._left: _Left | None = None
        self._ties = Ties()
        self._totals: list[tuple[Any, int | None]] = []
        self._generators: OwnGenerators | None = None
        self._used_generators = 0
        self._suspicions: Suspicions | None = None
        self._speeds: Speeds | None = None
        self._speed_report = NO_REPORT
        self._has_reported = False  # the ranks have exchanged their reports
        self._failure: Exception | None = None  # the error that they have agreed on

    @property
    def _part(self) -> Part:
        return NO_PART if self._entered is None else self._entered.division.part

    # --- the stages ------------------------------------------------------------------------------

    @never_compile
    def enter(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterable[PieceArguments]:
        """Returns the positional and keyword arguments of each of this rank's pieces."""
        function = self._function
        watch_backward_passes(self._owner)
        arguments = Arguments(function.options, function.signature, args, kwargs)
        self._described = arguments.describe()
        late_checks.run()
        this_thread.call = self  # a mask from parallel_loader needs a collective of the call
        self._inside.callback(self._close_span)
        division = self._divide(arguments)
        state = ModelState(function.original, arguments.leaves, function.history)
        comparisons = Comparisons(function.name, state, self._owner.number)
        checks = Checks(state, comparisons, Statistics(function.name, state.inventory))
        guards = arguments.guard_lists(division.part.total, function.history)
        self._entered = _Entered(arguments, division, checks, guards)
        self.span = self.span._replace(has_rows=bool(division.part.size))
        own = select_rows(arguments.leaves, division, self._owner, self._ties)
        pieces = list(arguments.pieces(arguments.leaves, division, own | guards))
        self._inside.callback(release_all, guards.values())
        inputs = Inputs(arguments, division, own, state.models)
        suspicions = Suspicions(function, function.original, inputs, self._inside)
        self._suspicions = suspicions
        if function.options.mask is not None:
            reject_batch_norm(state, self._inside)
        if self._ranks > 1:
            comparisons.add_arguments(arguments.leaves, self._described, division.sizes)
            broadcast_on_first_use(state.inventory, self._inside)
            checks.statistics.prepare()
            if self.observer is not None:
                return suspicions.watch(self.observer.pieces(arguments, division, pieces))
            given = given_generators(arguments.leaves, function.options.in_dims)
            self._generators = OwnGenerators(self._rank, given)
            self._inside.callback(self._restore_generators)
        return suspicions.watch(pieces)

    @never_compile
    def explain(self, error: TypeError) -> None:
        """Raises a clearer error for one of the function, if the call has caused it."""
        assert self._entered is not None
        explain_type_error(self._entered.guards.values(), error)

    @never_compile
    def leave(self, outputs: list[Any]) -> None:
        """Prepares the results of the pieces for ``join``."""
        if self._failure is not None:  # the function has caught it
            raise self._failure
        assert self._entered is not None
        arguments, division, checks, guards = self._entered
        check_lengths(guards.values())
        release_all(guards.values())
        options, history = self._function.options, self._function.history
        returned = Outputs(outputs, options.out_dims, self._with_totals)
        batch = self.next_collective(_END, is_last=True)
        context = Context(options, division, arguments.padding, batch, self._totals, history)
        returned.classify(context)
        self._inside.close()
        if self._rank == 0 and self.graph_task < 0:
            small_batches.count(division, checks.state.models, returned.results)
        join = Join(
            context, self._owner, self._ties, checks, outputs=returned, first_node=self.span.first
        )
        self._left = _Left(returned, join)

    @never_compile
    def join(self) -> Any:
        """Returns the result of the whole batch. Collective."""
        assert self._suspicions is not None and self._left is not None
        outputs, join = self._left
        try:
            exchanged = join.exchange(
                Usage(self._used_generators, *self._speed_report, self._suspicions.flags)
            )
            self._suspicions.check(exchanged.usage.suspicions)
            if self._generators is not None:
                self._generators.advance(set(map(int, exchanged.usage.generators)))
            if self._speeds is not None:
                self._speeds.record(exchanged.usage.seconds, exchanged.usage.load)
            return outputs.joined(join.results(exchanged))
        except MismatchError as error:
            self._follow_interruption(error)
            raise
        finally:
            self._release()

    @never_compile
    def fail(self, error: BaseException) -> None:
        """Makes all ranks raise. Returns if this rank raises ``error``. Collective."""
        self._inside.close()
        try:
            if is_interruption(error):
                raise error
            if self._has_reported or reports.is_engine_failure(error):
                return
            if not isinstance(error, Exception):
                return
            if not isinstance(error, HoraError) and self._entered and self._part.total:
                note = reports.describe_part(self._entered.arguments, self._part, self._rank)
                add_note(error, note)
            self.next_collective("an error").interrupt()
            agreed = reports.error_of(self._exchange_reports("an error", None, error), error)
        except MismatchError as interruption:
            self._follow_interruption(interruption)
            raise
        finally:
            self._release()
        if agreed is not None and agreed is not error:
            raise agreed
        del agreed  # a reference cycle would keep the activations alive

    # --- the collectives inside the function -----------------------------------------------------

    def next_collective(self, call: str, *, is_last: bool = False) -> BatchResults:
        """Returns the call's next collective, which an error on another rank interrupts.

        Its name is used up only when it starts, because this rank may fail before that.
        """
        if self._failure is not None:
            raise self._failure

        def gather_descriptions(own: Any) -> list[Any]:
            all_reports = self._exchange_reports(call, own, None)
            self._failure = reports.error_of(all_reports, None)
            if self._failure is not None:
                raise self._failure from None
            return [each.description for each in all_reports]

        operation = f"{self._function.name}.{self._collectives}"
        attach = None if is_last else self._attach_total
        return BatchResults(
            operation, call, global_process_set, self._part, attach, gather_descriptions
        )

    def count_collective(self) -> None:
        """Records that the result of ``next_collective`` has completed on all ranks."""
        self._collectives += 1

    def total(self, call: str, value: Any, count: Any) -> Any:
        """Returns the result of ``batch_mean`` or ``batch_sum`` for one value."""
        if self._function.options.may_have_pieces:
            return PendingTotal(call, value, count)
        return self._reduce(call, [value], [count])

    def _reduce(self, call: str, values: Sequence[Any], counts: Sequence[Any]) -> Any:
        batch = self.next_collective(call)
        try:
            result = reduce(batch, *combine_pieces(batch, values, counts))
        except MismatchError as error:
            self._failure = error
            raise
        self.count_collective()
        self._totals.append((result, version_of(result)))
        return result

    def _with_totals(self, values: list[Any]) -> list[Any]:
        """Combines a leaf if it is a pending total. Collective in that case."""
        if not all(isinstance(each, PendingTotal) for each in values):
            return values
        calls, terms, counts = zip(*(each.term for each in values), strict=True)
        return [self._reduce(calls[0], terms, counts)]

    def _attach_total(
        self, values: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], select: Select
    ) -> list[torch.Tensor]:
        factor = self._ranks if self._part.size else 0
        crossing = Exit(self._owner, select, factor, is_total=True)
        outputs, token = crossing.attach(values, sources)
        self._ties.add_total(crossing, token, sources)
        return outputs

    def _exchange_reports(
        self, place: str, description: Any, error: Exception | None
    ) -> list[reports.Report]:
        self._has_reported = True
        late_checks.clear()
        described = None if error is None else describe_error(error)
        own = reports.Report(self._described, place, description, described)
        return reports.exchange_reports(self._function.name, own)

    # --- the arguments ---------------------------------------------------------------------------

    def _divide(self, arguments: Arguments) -> Division:
        options, total = self._function.options, arguments.count_rows()
        device = arguments.device()
        if device.type == "cpu" and (chosen := _core.chosen_device()) is not None:
            device = torch.device("cuda", chosen)
        shares = self._shares(device)
        is_one_piece = device.type == "cuda" and self._ranks == (options.pieces or 1) == 1
        masks = arguments.read_masks(total, keeps_padding=is_one_piece).masks
        if not masks:
            division = divide_by_count(total, self._rank, self._ranks, shares)
        elif device.type == "cuda":
            shares = shares or [1.0] * self._ranks
            division = divide_into_few_shapes(masks, self._rank, shares, options.pieces or 1)
        else:
            shares = shares or [1.0] * self._ranks
            division = divide_by_length(masks, self._rank, shares, options.pieces)
        if self._speeds is not None:
            self._speeds.add_load(division.load)
        return division

    def _shares(self, device: torch.device) -> Sequence[float] | None:
        shares = self._function.options.shares
        if isinstance(shares, str):
            speeds = current_speeds()
            if self.graph_task < 0:  # a recomputation belongs to the lap of the original call
                self._speeds, self._speed_report = speeds, speeds.start_call(device)
            return speeds.shares if len(set(speeds.shares)) > 1 else None
        _core.report_fixed_shares()
        if shares is not None and self._ranks > 1 and len(shares) != self._ranks:
            raise UsageError(
                f"data_parallel: shares has {len(shares)} numbers, but the job has {self._ranks} "
                f'ranks. Pass one number per rank or "auto", or run with -np {len(shares)}'
            )
        return shares if self._ranks > 1 else None

    # --- the end ---------------------------------------------------------------------------------

    def _follow_interruption(self, error: MismatchError) -> None:
        """Raises if another rank's backward pass has failed. A running pass handles that itself."""
        if is_interruption(error) and self.graph_task < 0:
            raise follow_interruption(error)

    def _restore_generators(self) -> None:
        assert self._generators is not None
        self._used_generators = self._generators.restore()

    def _close_span(self) -> None:
        this_thread.call = None
        this_thread.spans.add(self.span._replace(end=next_node_number()))
        # Autocast would otherwise give the script a copy of a parameter from inside the call.
        torch.clear_autocast_cache()

    def _release(self) -> None:
        """Drops the references to tensors, because the nodes of the totals refer to this object."""
        self._owner.end_call()
        self._entered = self._left = self._failure = self._generators = self._suspicions = None
        self._ties, self._totals = Ties(), []
