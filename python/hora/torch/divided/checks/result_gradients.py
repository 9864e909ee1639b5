"""Compares the gradients that reach the results of divided calls, and thus the ranks' losses.

A backward pass records a sketch of each gradient, which the next call sends with its results.

A head outside the call that no optimizer averages can drift apart by any amount, if the ranks round
differently. The comparison therefore ends once it has shown rounding. It also pauses while a plain
optimizer trains such a head with the nondeterministic kernels of a GPU, which may precede the first
gradient of a result.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch.utils.weak import WeakIdKeyDictionary

from hora.core.ops import reset_count
from hora.torch.divided.checks.equal_values import Rows, Summary, difference_error
from hora.torch.divided.checks.fingerprints import sketch_of, weighted_sum
from hora.torch.divided.checks.schedule import Counts
from hora.torch.divided.optimizers import divided_models, hooked_parameters, parameters_of
from hora.torch_patches.dynamo import never_compile
from hora.torch_patches.optimizer_steps import patch_steps

# Both are relative to the norm of a gradient.
_TOLERANCE = 0.1
_ROUNDING = 0.02

_REMEDY = (
    "Every rank must compute the same loss outside the call, from the same labels. Sort a set of "
    "strings before the script numbers its items, or set PYTHONHASHSEED=0 in the environment of "
    "the launcher. Also sort the results of os.listdir and glob. Call hvd.set_seed(0) before the "
    "script creates its data and its models, and do not seed by rank. If the losses come from the "
    "parts of wrap_loader, pass the wrapped optimizer to wrap_loader"
)


class _Record(NamedTuple):
    key: str  # identifies the result
    subject: str
    sketch: torch.Tensor
    is_computed: torch.cuda.Event | None
    counts: Sequence[Counts]


_records: list[_Record] = []  # the threads of autograd append to it
# Whether each optimizer that has taken a step has a head that may drift.
_may_drift: Any = WeakIdKeyDictionary()


def record(
    key: str, subject: str, gradients: Sequence[torch.Tensor | None], counts: Sequence[Counts]
) -> None:
    """Records the gradients of one result's tensors. ``key`` must be the same on all ranks."""
    present = [each for each in gradients if each is not None and _is_readable(each)]
    if not present or any(each.has_rounded_gradients for each in counts):
        return
    if any(_may_drift.values()) and not torch.are_deterministic_algorithms_enabled():
        return
    device = present[0].device
    sketch = sketch_of([each for each in present if each.device == device])
    event = torch.cuda.current_stream(device).record_event() if sketch.is_cuda else None
    _records.append(_Record(f"{key} {_model_of(device)}", subject, sketch, event, counts))


def take_summaries() -> list[Summary]:
    """Returns at most one summary, of all gradients that were recorded since the last call."""
    patch_steps(_after_step)
    taken = [_records.pop(0) for _ in range(len(_records))]
    records = [each for each in taken if each.counts[0].group == reset_count()]
    if not records:
        return []
    records.sort(key=lambda each: each.key)
    gpu = next((each.sketch.device for each in records if each.sketch.is_cuda), None)
    for each in records:
        if each.is_computed is not None:
            stream = torch.cuda.current_stream(each.sketch.device)
            stream.wait_event(each.is_computed)
            each.sketch.record_stream(stream)
    sketches = [x.sketch if gpu is None else x.sketch.to(gpu, non_blocking=True) for x in records]
    total = weighted_sum(torch.stack(sketches))
    subject = " or ".join(dict.fromkeys(each.subject for each in records))
    check = functools.partial(_check, subject, [x for each in records for x in each.counts])
    key = repr([each.key for each in records])
    return [Summary(key, total if total.is_cuda else total.tolist(), check)]


def _check(subject: str, counts: Sequence[Counts], rows: Rows, _is_late: bool) -> None:
    distances = [math.dist(each, rows[0]) for each in rows]
    if not all(map(math.isfinite, distances)):  # GradScaler skips this step
        return
    if others := [rank for rank, each in enumerate(distances) if each >= _TOLERANCE]:
        when = " in an earlier backward pass"
        raise difference_error(f"the gradient of {subject}", _REMEDY, others, when)
    if 0 < max(distances) <= _ROUNDING:
        for each in counts:
            each.has_rounded_gradients = True


@never_compile
def _after_step(optimizer: torch.optim.Optimizer) -> None:
    if optimizer not in _may_drift:
        parameters = parameters_of(optimizer) if hasattr(optimizer, "param_groups") else []
        if on_gpu := {id(each) for each in parameters if each.is_cuda}:
            on_gpu -= hooked_parameters()
            on_gpu -= {id(each) for model in list(divided_models) for each in model.parameters()}
        _may_drift[optimizer] = bool(on_gpu)


def _is_readable(gradient: torch.Tensor) -> bool:
    """Returns False for a sparse gradient, and for the batched ones of a Jacobian."""
    is_plain = type(gradient) is torch.Tensor and (gradient.is_cpu or gradient.is_cuda)
    return is_plain and torch._C._has_storage(gradient) and gradient.numel() > 0


@functools.cache
def _model_of(device: torch.device) -> str:
    """Different models of GPUs draw different random numbers from one seed, as for dropout."""
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
