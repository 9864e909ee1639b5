"""The backward passes of a process that makes divided calls.

``_run_backward`` replaces the call of autograd's engine. It finds the calls that a pass enters,
and then runs the checks, the averages and the error handling of the other modules.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import Any, cast

import torch

from hora import runtime
from hora.torch.divided import optimizers, reports
from hora.torch.divided.gradients import leaf_gradients
from hora.torch.divided.gradients.crossings import Captured, Owner, Pass, owners_of
from hora.torch.divided.gradients.entrances import check_entrances, check_inner_pass
from hora.torch.divided.gradients.failed_passes import Failure, after_error, agree_on_failure
from hora.torch.divided.gradients.grad_calls import run_grad
from hora.torch.divided.gradients.new_tensors import NewTensors
from hora.torch.divided.gradients.rank_weights import check_rank_weights
from hora.torch.divided.gradients.reach import is_checkpoint
from hora.torch.divided.gradients.weak_tensors import WeakTensors
from hora.torch.divided.scope import mark_as_outside, next_node_number, running_call, running_passes
from hora.torch.operations.autograd import graph_nodes
from hora.torch.operations.averages import nodes_of
from hora.torch_patches.backward_calls import Engine, EngineCall, Layer, patch_backward

_NAME = "data_parallel.autograd"
# The calls whose nodes a pass may reach. The nodes of its results keep a call in this set.
_live_calls: weakref.WeakSet[Owner] = weakref.WeakSet()
# Without such nodes, the script may still hold a tensor from inside the latest call, until the next
# step. This list has at most one item: the ``number`` and ``passes`` of that call.
_latest_call: list[tuple[int, Iterator[int]]] = []


class _Pass(Pass):
    """A call of autograd's engine.

    Attributes:
        is_shared: The job has other ranks.
        failure: Set once the ranks have agreed on an error.
    """

    def __init__(self, arguments: EngineCall) -> None:
        super().__init__()
        if running_passes and torch._C._current_autograd_node() is not None:
            self.outer = cast("Pass", running_passes[-1])
        self.roots = nodes_of(arguments.tensors)
        self.accumulates = arguments.accumulate_grad
        self.is_shared = runtime.is_initialized() and runtime.size() > 1
        self.failure: Failure | None = None


def patch_engine() -> None:
    """Routes all further backward passes through this module."""
    patch_backward(Layer.DIVIDED, _run_backward)
    patch_backward(Layer.DIVIDED_ERRORS, _run_engine)


def watch_backward_passes(call: Owner) -> None:
    """Checks the backward passes that may reach a call. ``Owner.end_call`` must follow."""
    patch_engine()
    call.new_tensors = NewTensors()
    _live_calls.add(call)
    _latest_call[:] = [(call.number, call.passes)]


def _on_backward(optimizer: int) -> None:
    if running_passes:
        cast("Pass", running_passes[-1]).optimizers.add(optimizer)


def _on_step(_: bool) -> None:
    _latest_call.clear()
    if leaf_gradients.deferred.is_due:
        leaf_gradients.deferred.average(Pass())


optimizers.on_backward(_on_backward)
optimizers.on_step(_on_step)


def _run_backward(engine: Engine, arguments: EngineCall) -> Any:
    current = _Pass(arguments)
    if current.enclosing is None and (_live_calls or _latest_call):
        _find_calls(current, arguments)
    elif running_call() is not None:
        check_inner_pass(current.roots, accumulates=arguments.accumulate_grad)
    if current.outer is None:
        current.new_tensors = NewTensors()
    running_passes.append(current)
    try:
        run = _run_pass_with_graph if arguments.create_graph else _run_pass
        return run(engine, arguments, current)
    except Exception as error:
        agreed = after_error(error, current, current.failure)
        if agreed is error:
            del agreed  # a reference cycle would keep the activations alive
            raise
    finally:
        running_passes.remove(current)
        current.failure = None
        if current.new_tensors is not None:
            current.new_tensors.close()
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
                optimizers.abandon_pass()
        raise


def _find_calls(current: _Pass, arguments: EngineCall) -> None:
    """Finds the calls that the pass enters, and prepares the pass for them."""
    nodes = check_entrances(current.roots, current.spans)
    owners = owners_of(nodes)
    # A checkpoint may hide the calls until it recomputes them.
    first: list[tuple[int, Iterator[int]]] = [(each.number, each.passes) for each in owners]
    first = first or (_latest_call if any(map(is_checkpoint, nodes)) else [])
    if first and current.outer is None and current.is_shared:
        number, passes = max(first, key=itemgetter(0))
        current.key = number, next(passes)
    # Otherwise, it suffices that the crossings of earlier calls add their owners when they run.
    needs_all = arguments.inputs or arguments.create_graph
    has_earlier = len(_live_calls) > len(owners)
    if owners and (needs_all or (has_earlier and any(each.results for each in _live_calls))):
        owners |= owners_of(graph_nodes(current.roots))
    current.owners = owners
    if owners and arguments.create_graph:
        current.derivatives = Owner(_NAME)
        current.derivatives.captured = _merged(current.calls)
        _live_calls.add(current.derivatives)


def _merged(calls: Sequence[Captured]) -> Captured:
    leaves = [leaf for each in calls for leaf in each.leaves]
    return Captured(
        leaves,
        any(each.has_others for each in calls),
        any(each.has_checkpoint for each in calls),
        any(each.has_unreduced for each in calls),
        WeakTensors((leaf for each in calls for leaf in each.readable), leaves),
        rank_weights=calls[-1].rank_weights,
    )


def _run_pass_with_graph(engine: Engine, arguments: EngineCall, current: _Pass) -> Any:
    """Runs a pass that creates nodes. Each thread has its own sequence numbers for them."""
    first = next_node_number()
    with torch.autograd.set_multithreading_enabled(False):
        result = _run_pass(engine, arguments, current)
    if current.enclosing is None and not current.spans:  # another thread may make the calls
        leaves = leaf_gradients.leaves_of(current.roots) if current.accumulates else []
        gradients = [x for x in (*(result or ()), *(x.grad for x in leaves)) if x is not None]
        mark_as_outside(graph_nodes(nodes_of(gradients)), first)
    return result


def _run_pass(engine: Engine, arguments: EngineCall, current: _Pass) -> Any:
    is_shared = current.is_shared
    if is_shared and current.owners:
        check_rank_weights(current.roots, current.calls, arguments.accumulate_grad)
    if not arguments.accumulate_grad:
        return run_grad(engine, arguments, current) if current.owners else engine(arguments)
    outer = current.outer
    if outer is not None and (current.enclosing or any(x.has_others for x in outer.calls)):
        outer.hidden += map(weakref.ref, leaf_gradients.leaves_of(current.roots))
    result = engine(arguments)
    if outer is not None:
        outer.hidden += current.hidden
        outer.owners |= current.owners
        if is_shared and current.enclosing is None:
            leaf_gradients.end_nested_pass(current.calls, current)
    elif is_shared and (current.owners or leaf_gradients.deferred.is_due):
        leaf_gradients.average_leaves(arguments.inputs, current)
    return result
