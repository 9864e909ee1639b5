"""The backward passes of a process that makes divided calls.

``_run_backward`` replaces the call of autograd's engine. It rejects a gradient that would be
incomplete, and gives every leaf and ``torch.autograd.grad`` the gradients of one process.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from operator import attrgetter
from typing import Any, cast

import torch
from torch import nn

from hora import runtime
from hora.core.interruptions import is_interruption
from hora.errors import MismatchError, StallError, UsageError
from hora.process_sets import global_process_set
from hora.torch.divided import reports
from hora.torch.divided.gradients import leaf_gradients
from hora.torch.divided.gradients.crossings import Captured, Exit, Owner, Pass, as_shared
from hora.torch.divided.gradients.failed_passes import Failure, PassKey, agree_on_failure
from hora.torch.divided.gradients.rank_weights import check_rank_weights
from hora.torch.divided.gradients.reach import is_checkpoint
from hora.torch.divided.scope import Spans, running_call, running_passes, this_thread
from hora.torch.operations.autograd import graph_nodes
from hora.torch.optimizer import activity
from hora.torch.optimizer.backward.passes import abandon_pass, all_passes
from hora.torch.parts.averages import Averages, Gradients, Like, grad_with_averages, nodes_of
from hora.torch.parts.part import NO_PART
from hora.torch.parts.results import BatchResults
from hora.torch.parts.rows import gather_rows
from hora.torch_patches.backward_calls import Engine, EngineCall, Layer, patch_backward

_NAME = "data_parallel.autograd"
_NUMBER = attrgetter("number")
# The calls whose nodes a pass may reach. The nodes of its results keep a call in this set. Without
# them, the script may still hold a tensor from inside the latest call, until the next step.
_live_calls: weakref.WeakSet[Owner] = weakref.WeakSet()
_latest_call: list[Owner] = []  # at most one


class _Pass(Pass):
    """A pass, with what its handlers share.

    Attributes:
        outer: The pass whose node has started this one, as a reentrant checkpoint does.
        is_shared: The job has other ranks.
        key: Set if the other ranks make the same pass, and this one is the outermost.
        failure: Set once the ranks have agreed on an error.
    """

    def __init__(self, arguments: EngineCall) -> None:
        super().__init__()
        is_nested = running_passes and torch._C._current_autograd_node() is not None
        self.outer = cast("_Pass", running_passes[-1]) if is_nested else None
        self.roots = nodes_of(arguments.tensors)
        self.is_shared = runtime.is_initialized() and runtime.size() > 1
        self.accumulates = arguments.accumulate_grad
        self.key: PassKey | None = None
        self.failure: Failure | None = None

    @property
    def calls(self) -> list[Captured]:
        """What the calls of the pass have read, in the same order on all ranks."""
        return [each.captured for each in sorted(self.owners, key=_NUMBER)]


def watch_backward_passes(call: Owner) -> None:
    """Checks the backward passes that may reach this call."""
    patch_backward(Layer.DIVIDED, _run_backward)
    patch_backward(Layer.DIVIDED_ERRORS, _run_engine)
    _live_calls.add(call)
    _latest_call[:] = [call]


def follow_interruption(error: MismatchError) -> Exception:
    """Returns the error for a divided call that another rank has interrupted. Collective."""
    failure = agree_on_failure(error, None)
    _discard_gradients([])
    return error if failure is None else failure.error


def _on_training(reducer: object, is_step: bool) -> None:
    if is_step:
        _latest_call.clear()
        if leaf_gradients.deferred.is_due:
            leaf_gradients.deferred.average(Pass())
    elif running_passes:
        cast("Pass", running_passes[-1]).reducers.add(id(reducer))


activity.observers.append(_on_training)


def _run_backward(engine: Engine, arguments: EngineCall) -> Any:
    current = _Pass(arguments)
    if current.enclosing is None and _live_calls:
        _find_calls(current, arguments)
    elif running_call() is not None:
        _check_inner_pass(current.roots, accumulates=arguments.accumulate_grad)
    running_passes.append(current)
    # Autograd's threads for GPUs would give new nodes the sequence numbers of other calls.
    is_serial = arguments.create_graph
    try:
        with torch.autograd.set_multithreading_enabled(False) if is_serial else nullcontext():
            return _run_pass(engine, arguments, current)
    except Exception as error:
        agreed = _after_error(error, current)
        if agreed is error:
            del agreed  # a reference cycle would keep the activations alive
            raise
    finally:
        running_passes.remove(current)
        for each in () if arguments.keep_graph else current.owners:
            each.results = []  # a hook may refer to the graph
    try:
        raise agreed
    finally:
        del agreed


def _run_engine(engine: Engine, arguments: EngineCall) -> Any:
    """Runs the engine itself. After an error, the ranks agree before any optimizer reduces."""
    current = cast("_Pass", running_passes[-1])
    try:
        for owner in current.owners:
            for each in owner.results:
                each.check(current.roots, arguments.inputs, accumulates=arguments.accumulate_grad)
        return engine(arguments)
    except Exception as error:
        if current.key is not None and not reports.is_engine_failure(error):
            current.failure = agree_on_failure(error, current.key)
            if current.failure is None or not current.failure.keeps_gradients:
                abandon_pass()
        raise


def _find_calls(current: _Pass, arguments: EngineCall) -> None:
    """Finds the calls that the pass enters, and prepares the pass for them."""
    nodes = _check_entrances(current.roots, current.spans)
    owners = _owners_of(nodes)
    # A checkpoint may hide the calls until it recomputes them.
    first = owners or (_latest_call if any(map(is_checkpoint, nodes)) else ())
    if first and current.outer is None and current.is_shared:
        latest = max(first, key=_NUMBER)
        latest.passes += 1
        current.key = latest.number, latest.passes
    # Otherwise, it suffices that the crossings of earlier calls add their owners when they run.
    needs_all = arguments.inputs or arguments.create_graph
    has_earlier = len(_live_calls) > len(owners)
    if owners and (needs_all or (has_earlier and any(each.results for each in _live_calls))):
        owners |= _owners_of(graph_nodes(current.roots))
    current.owners = owners
    if owners and arguments.create_graph:
        current.derivatives = Owner(_NAME)
        current.derivatives.captured = _merged(current.calls)
        _live_calls.add(current.derivatives)


def _owners_of(nodes: Iterable[Any]) -> set[Owner]:
    return {each.crossing.owner for each in nodes if hasattr(each, "crossing")}


def _merged(calls: Sequence[Captured]) -> Captured:
    return Captured(
        [leaf for each in calls for leaf in each.leaves],
        any(each.has_others for each in calls),
        any(each.has_checkpoint for each in calls),
        any(each.has_unreduced for each in calls),
        [leaf for each in calls for leaf in each.readable],
        rank_weights=calls[-1].rank_weights,
    )


def _run_pass(engine: Engine, arguments: EngineCall, current: _Pass) -> Any:
    is_shared = current.is_shared
    if is_shared and current.owners:
        check_rank_weights(current.roots, current.calls, arguments.accumulate_grad)
    if not arguments.accumulate_grad:
        return _grad(engine, arguments, current) if current.owners else engine(arguments)
    outer = current.outer
    if outer is not None and (current.enclosing or any(x.has_others for x in outer.calls)):
        outer.hidden += map(weakref.ref, _hidden_leaves(current.roots))
    result = engine(arguments)
    if outer is not None:
        outer.hidden += current.hidden
        outer.owners |= current.owners
        if is_shared and current.enclosing is None:
            leaf_gradients.end_nested_pass(current.calls, current)
    elif is_shared and (current.owners or leaf_gradients.deferred.is_due):
        _average_leaves(arguments.inputs, current)
    return result


def _average_leaves(inputs: Sequence[Any], current: _Pass) -> None:
    leaves = [leaf for each in current.calls for leaf in each.leaves]
    leaves += (leaf for each in current.hidden if (leaf := each()) is not None)
    if inputs:
        requested = {id(getattr(getattr(x, "node", None), "variable", x)) for x in inputs}
        leaves = [each for each in leaves if id(each) in requested]
    unreduced = leaf_gradients.without_optimizer(leaves, current.reducers)
    if (
        unreduced
        or leaf_gradients.deferred.is_due
        or any(x.captured.has_unreduced for x in current.owners)
    ):
        with _naming_the_remedy():
            leaf_gradients.end_pass(current.calls, unreduced, current)


def _hidden_leaves(roots: list[Any]) -> list[torch.Tensor]:
    """Returns the leaves of a checkpoint's own pass, except for those that replace its inputs."""
    node: Any = torch._C._current_autograd_node()
    inputs = [x._input_metadata[i] for x, i in node.next_functions if x is not None]
    shapes = [tuple(each.shape) for each in inputs if not each.is_nested_tensor]
    parameters, plain = [], defaultdict(list)
    for leaf in _leaves_of(roots):
        if isinstance(leaf, nn.Parameter):
            parameters.append(leaf)
        elif not leaf.is_nested:
            plain[tuple(leaf.shape)].append(leaf)
    surplus = (each for shape, each in plain.items() if len(each) > shapes.count(shape))
    return [*parameters, *(leaf for each in surplus for leaf in each)]


def _leaves_of(roots: list[Any]) -> list[torch.Tensor]:
    leaves = (getattr(each, "variable", None) for each in graph_nodes(roots))
    return [each for each in leaves if each is not None and each.numel()]


def _after_error(error: Exception, current: _Pass) -> Exception:
    """Returns the error that the pass raises, and leaves the ranks with equal gradients."""
    failure, current.failure = current.failure, None
    if failure is None and current.outer is None and is_interruption(error):
        failure = agree_on_failure(error, current.key)
    if failure is None:
        return error
    if not failure.keeps_gradients:
        leaves = [*_leaves_of(current.roots), *(each() for each in current.hidden)]
        _discard_gradients(leaves, current.calls)
    elif current.accumulates:
        current.owners |= _owners_of(graph_nodes(current.roots))  # a rank may have got further
        _average_leaves((), current)
    return failure.error


def _discard_gradients(leaves: Sequence[Any], calls: Sequence[Captured] = ()) -> None:
    for each in all_passes():
        if not (each.reducer.set_id or each.reducer.is_suspended):
            each.discard_gradients()
    readable = (leaf for each in calls for leaf in each.readable)
    for leaf in *leaves, *readable, *leaf_gradients.deferred.leaves():
        if leaf is not None:
            leaf.grad = None
    leaf_gradients.deferred.clear()


def _grad(engine: Engine, arguments: EngineCall, current: _Pass) -> Any:
    """Runs ``torch.autograd.grad`` through a call. Collective."""
    has_others = any(each.has_others for each in current.calls)

    def is_local(value: Any) -> bool:
        """Returns whether the ranks' gradients of a value of the whole batch may differ."""
        if isinstance(value, nn.Parameter):
            return True
        return has_others and not any(map(this_thread.spans.find, nodes_of([value])))

    def average(gradients: Gradients, likes: list[Like]) -> Gradients:
        means = Averages(f"{_NAME}.grad", global_process_set, gradients, likes).wait()
        with torch.enable_grad():
            return as_shared(means, gradients, current)

    selected = [index for index, each in enumerate(arguments.inputs) if is_local(each)]
    with _naming_the_remedy():
        if selected and current.key is not None:
            _check_all_ranks_differentiate(min(current.owners, key=_NUMBER).name)
        return grad_with_averages(engine, arguments, selected, average)


def _check_all_ranks_differentiate(function: str) -> None:
    """Uses the name of the function's first collective, so that its next call causes a mismatch."""
    batch = BatchResults(f"{function}.0", reports.GRADIENT_PLACE, global_process_set, NO_PART)
    try:
        gather_rows(batch, [], [], 0)
    except MismatchError as error:
        own = reports.Report(None, reports.GRADIENT_PLACE, None)
        raise reports.error_of(reports.exchange_reports(function, own), None) or error from None


@contextmanager
def _naming_the_remedy() -> Iterator[None]:
    """Returns a context for the collectives that a script may start on some ranks only."""
    try:
        yield
    except StallError as error:
        message = f"{error} {reports.GRADIENT_REMEDY}"
        raise StallError(message, reason=error.reason, ranks=error.ranks) from None


def _check_entrances(roots: list[Any], spans: Spans) -> list[Any]:
    """Returns the nodes up to the calls. Raises if the pass enters one elsewhere than a result."""
    nodes = list(_up_to_crossings(roots))
    if (inner := next(filter(spans.find, nodes), None)) is not None:
        raise UsageError(
            "data_parallel: the loss uses a tensor from inside a divided call that the call has "
            f"not returned (the result of {inner.name()}), so the tensor covers only this rank's "
            "rows. A hook or an attribute, such as model.kl, may hold it. Return it from a "
            "function with the decorator @hvd.data_parallel: as `model.kl` if it depends only on "
            "the weights, as `hvd.batch_mean(model.kl, len(x))` if it is a mean over the rows, and "
            "as `hvd.batch_sum(model.kl)` if it is a sum over them"
        )
    return nodes


def _up_to_crossings(roots: list[Any]) -> Iterator[Any]:
    """Yields the nodes of a pass, up to and including the first crossing on each path."""
    nodes, seen = list(roots), {None, *roots}
    for node in nodes:
        yield node
        if not hasattr(node, "crossing"):
            for each, _ in node.next_functions:
                if each not in seen:
                    seen.add(each)
                    nodes.append(each)


def _check_inner_pass(roots: list[Any], *, accumulates: bool) -> None:
    """Rejects the passes inside a call whose results would depend on the division."""
    if accumulates:
        raise UsageError(
            "data_parallel: the function calls backward(), whose gradient would cover only this "
            "rank's rows. Return the loss, and call backward() after the divided call. For the "
            "gradient of an input inside the call, use torch.autograd.grad"
        )
    found = (getattr(node, "crossing", None) for node in _up_to_crossings(roots))
    if any(isinstance(each, Exit) and each.is_total for each in found):
        raise UsageError(
            "data_parallel: the function calls torch.autograd.grad through a result of batch_mean "
            "or batch_sum. Return that result, and take its gradient after the divided call"
        )
