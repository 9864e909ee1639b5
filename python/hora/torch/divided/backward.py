"""The backward passes of a process that makes divided calls.

``_run_backward`` replaces the call of autograd's engine. It rejects a gradient that bypasses the
results of a call, and makes ``torch.autograd.grad`` return the gradients of one process.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import torch
from torch import nn

from hora.errors import UsageError
from hora.process_sets import global_process_set
from hora.torch.divided import local_gradients
from hora.torch.divided.crossings import Captured, Exit, Owner, Pass, as_shared
from hora.torch.divided.scope import Spans, running_call, running_passes, this_thread
from hora.torch.operations.autograd import graph_nodes
from hora.torch.optimizer import activity
from hora.torch.optimizer.no_sync import parameters_in_no_sync
from hora.torch.parts.averages import Averages, Gradients, Like, grad_with_averages, nodes_of
from hora.torch_patches.backward_calls import Engine, EngineCall, Layer, patch_backward

_NAME = "data_parallel.autograd"
# The calls whose nodes a pass may reach. The nodes of its results keep a call in this set. Without
# them, the script may still hold a tensor from inside the latest call, until the next step.
_live_calls: weakref.WeakSet[Owner] = weakref.WeakSet()
_latest_call: list[Owner] = []  # at most one


def watch_backward_passes(call: Owner) -> None:
    """Checks the backward passes that may reach this call."""
    patch_backward(Layer.DIVIDED, _run_backward)
    _live_calls.add(call)
    _latest_call[:] = [call]


def _on_training(_reducer: object, is_step: bool) -> None:
    if is_step:
        _latest_call.clear()


activity.observers.append(_on_training)


def _run_backward(engine: Engine, arguments: EngineCall) -> Any:
    current = Pass()
    roots, accumulates = nodes_of(arguments.tensors), arguments.accumulate_grad
    if current.enclosing is not None:
        if running_call() is not None:
            _check_inner_pass(roots, accumulates=accumulates)
        has_crossing = False
    else:
        has_crossing = bool(_live_calls) and _check_entrances(roots, current.spans)
    running_passes.append(current)
    # Autograd's threads for GPUs would give new nodes the sequence numbers of other calls.
    is_serial = arguments.create_graph
    try:
        with torch.autograd.set_multithreading_enabled(False) if is_serial else nullcontext():
            if has_crossing and not accumulates:
                return _grad(engine, arguments, roots, current)
            return engine(arguments)
    finally:
        running_passes.remove(current)
        if accumulates and current.owners:
            local_gradients.record([x for each in current.owners for x in each.captured.leaves])


def _grad(engine: Engine, arguments: EngineCall, roots: list[Any], current: Pass) -> Any:
    """Runs ``torch.autograd.grad`` through a call. Collective."""
    creates_graph, inputs = arguments.create_graph, arguments.inputs
    owners = {node.crossing.owner for node in graph_nodes(roots) if hasattr(node, "crossing")}
    has_others = any(each.captured.has_others for each in owners)
    if creates_graph:
        current.derivatives = Owner(_NAME)
        _live_calls.add(current.derivatives)
        leaves = [leaf for each in owners for leaf in each.captured.leaves]
        current.derivatives.captured = Captured(leaves, has_others)
    local = set() if creates_graph else parameters_in_no_sync()

    def is_local(value: Any) -> bool:
        """Returns whether the ranks' gradients of a value of the whole batch may differ."""
        if isinstance(value, nn.Parameter):
            return id(value) not in local
        return has_others and not any(map(this_thread.spans.find, nodes_of([value])))

    def average(gradients: Gradients, likes: list[Like]) -> Gradients:
        means = Averages(f"{_NAME}.grad", global_process_set, gradients, likes).wait()
        with torch.enable_grad():
            return as_shared(means, gradients, current)

    selected = [index for index, each in enumerate(inputs) if is_local(each)]
    return grad_with_averages(engine, arguments, selected, average)


def _check_entrances(roots: list[Any], spans: Spans) -> bool:
    """Returns whether the pass enters a call. Raises if it does so elsewhere than at a result."""
    nodes = list(_up_to_crossings(roots))
    if (inner := next(filter(spans.find, nodes), None)) is not None:
        raise UsageError(
            "data_parallel: the loss uses a tensor from inside a divided call that the call has "
            f"not returned (the result of {inner.name()}), so the tensor covers only this rank's "
            "rows. A hook or an attribute, such as model.kl, may hold it. Return it from a "
            "function with the decorator @hvd.data_parallel, as in `return model(x), "
            "hvd.batch_sum(model.kl)`"
        )
    return any(hasattr(each, "crossing") for each in nodes)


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
