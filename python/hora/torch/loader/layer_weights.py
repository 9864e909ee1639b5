"""Finds the rank weight of the batch that a layer is processing."""

from __future__ import annotations

from itertools import chain

import torch

from hora._internal.script_warnings import warn
from hora.diagnosis.advice import DATA_PARALLEL_REMEDY
from hora.torch.loader.part_weights import optimizers_with_loader
from hora.torch.loader.passes import Pass, running_passes
from hora.torch.operations.autograd import graph_nodes
from hora.torch.optimizer.reducer.reducer import GradientReducer


def loader_weight(parameter: torch.Tensor | None, input: torch.Tensor) -> float | None:
    """Returns this rank's weight: None if the ranks count equally, and 0 for a repeated sample.

    The weight is that of the optimizer which holds the layer's ``parameter``, or else the nearest
    parameter before its ``input``. Without such an optimizer, and in an iteration under
    ``no_grad``, it is that of the running iterations if they divide their batches alike.

    Unless that optimizer omits its gradient, only an input of one row counts as a repeated sample.
    """
    passes = running_passes()
    optimizers = optimizers_with_loader()
    if not (any(each.weights_key for each in passes) or any(each._share for each in optimizers)):
        return None
    evaluations = [] if torch.is_grad_enabled() else _current_evaluations(passes, len(input))
    if not evaluations and (held := _nearest_held(parameter, input)) is not None:
        for each in optimizers:
            reducer = each._reducer
            if each._share and not reducer.is_suspended and held in map(id, reducer.parameters):
                is_replaced = each._script_weight is not None and each._share.size > 0
                weight = None if is_replaced else each._share.size
                return weight if torch.is_grad_enabled() else _unless_other_data(weight, input)
        return None
    sources = evaluations or [each for each in passes if each.has_gradients] or passes
    parts = [each.latest for each in sources if each.latest is not None]
    if len({each.weights_key for each in parts}) != 1 or parts[0].is_equal:
        return None
    return _unless_other_data(parts[0].size, input)


def _current_evaluations(passes: list[Pass], rows: int) -> list[Pass]:
    """Returns the iterations under ``no_grad``, if an input without a graph is their batch.

    A script may keep such an iterator while it trains. The forward pass of a reentrant checkpoint
    or of a teacher has no graph either, although its input is the batch of the training.
    """
    # Only the forward pass of an autograd function and inference_mode disable forward-mode AD.
    in_checkpoint = not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())

    def precedence(each: Pass) -> tuple[bool, bool, int]:
        has_rows = each.latest is not None and max(each.latest.size, 1) == rows
        return has_rows, in_checkpoint and each.has_gradients, each.taken_at

    source = max(passes, key=precedence, default=None)
    if source is None or source.has_gradients:
        return []
    return [x for x in passes if not x.has_gradients and x.taken_at > source.started_at]


def _unless_other_data(weight: float | None, input: torch.Tensor) -> float | None:
    """Keeps several rows of a rank that repeats a sample, because they may be other data."""
    if weight != 0 or len(input) == 1:
        return weight
    warn(
        "wrap_loader: the latest batch has no sample for this rank, which repeats one. "
        f"SyncBatchNorm has got {len(input)} rows, and counts them in its statistics. Ignore this "
        f"warning if they are other data. Otherwise pass drop_last=True. {DATA_PARALLEL_REMEDY}",
        RuntimeWarning,
    )
    return None


def _nearest_held(parameter: torch.Tensor | None, input: torch.Tensor) -> int | None:
    """Returns the ``id`` of the nearest parameter that a distributed optimizer holds."""
    nodes = graph_nodes([] if input.grad_fn is None else [input.grad_fn])
    candidates = chain([parameter], (getattr(each, "variable", None) for each in nodes))
    return next(filter(GradientReducer.hooked_parameters().__contains__, map(id, candidates)), None)
