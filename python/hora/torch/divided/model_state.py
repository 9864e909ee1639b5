"""The state that a divided function reads besides its arguments, and that must stay equal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NoReturn

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.utils.rnn import pad_sequence

from hora.core.ops import reset_count
from hora.errors import UsageError
from hora.torch.divided import fingerprints
from hora.torch.divided.equal_values import BUFFER_REMEDY, EqualValues
from hora.torch.optimizer import activity
from hora.torch.optimizer.backward.passes import all_passes
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch_patches.dynamo import never_compile

_RUNNING_STATISTICS = frozenset({"running_mean", "running_var", "num_batches_tracked"})
_SAMPLE = 1024  # each call compares this many elements of a tensor, and the next call other ones

Named = tuple[str, torch.Tensor]


class BufferCheck:
    """Adds the persistent buffers of a call's models to its comparison. Not thread-safe.

    The models of a plain function are unknown. After its call, the check therefore covers the model
    of each wrapped optimizer that takes a step.
    """

    def __init__(self) -> None:
        self._watches_steps = False
        self._pending: dict[int, list[tuple[list[str], torch.Tensor]]] = {}  # by optimizer
        self._group = reset_count()
        self._calls = 0
        activity.observers.append(self._on_training)

    def add_to(self, equal: EqualValues, modules: Sequence[nn.Module], number: int) -> None:
        """Adds the buffers of ``modules``, and those from the steps since the last call."""
        pending, self._pending = self._pending, {}
        if self._group != reset_count():
            self._group, self._watches_steps, pending = reset_count(), False, {}
        self._watches_steps |= not modules
        self._calls = number
        found = [each for group in pending.values() for each in group]
        found += self._sample(("", each) for each in modules)
        for names, values in found:
            equal.add_all(names, BUFFER_REMEDY, values)

    def _on_training(self, reducer: GradientReducer, is_step: bool) -> None:
        if not (is_step and self._watches_steps) or reducer.set_id or self._group != reset_count():
            return
        if reducer.number in self._pending:  # this step has had no divided call
            self._watches_steps = False
            return
        for each in all_passes():
            if each.reducer is reducer and each.model is not None:
                self._pending[reducer.number] = self._sample(each.model.parts())

    def _sample(
        self, models: Iterable[tuple[str, nn.Module]]
    ) -> list[tuple[list[str], torch.Tensor]]:
        buffers = [each for path, model in models for each in _buffers_of(model, path)]
        return list(sample_fingerprints(buffers, self._calls))


buffer_check = BufferCheck()


def sample_fingerprints(
    tensors: Sequence[Named], number: int
) -> Iterator[tuple[list[str], torch.Tensor]]:
    """Yields the names and fingerprints of each device's tensors. ``number`` selects elements."""
    by_device: dict[torch.device, dict[str, torch.Tensor]] = {}
    for name, tensor in tensors:
        is_plain = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout is torch.strided
        if is_plain and tensor.numel() and not (tensor.is_meta or tensor.is_quantized):
            stride = -(-tensor.numel() // _SAMPLE) | 1
            sample = tensor.detach().reshape(-1)[number % stride :: stride]
            sample = sample.abs() if sample.is_complex() else sample
            by_device.setdefault(tensor.device, {})[name] = sample.float()
    for samples in by_device.values():
        rows = fingerprints.finite(pad_sequence(list(samples.values()), batch_first=True))
        yield list(samples), fingerprints.of_rows(rows.double(), fingerprints.TOLERANCE)


def _buffers_of(model: nn.Module, prefix: str) -> Iterator[Named]:
    for path, module in model.named_modules(prefix=prefix):
        for name, buffer in module._buffers.items():
            is_persistent = name not in module._non_persistent_buffers_set
            if is_persistent and buffer is not None and name not in _RUNNING_STATISTICS:
                yield f"the buffer '{path}.{name}'" if path else f"the buffer '{name}'", buffer


def reject_batch_norm(modules: Sequence[nn.Module], stack: ExitStack) -> None:
    """Makes the ``BatchNorm`` layers in training mode raise, until ``stack`` is closed."""
    models = [("", each) for each in modules]
    if not models:
        models = [x for each in all_passes() if each.model is not None for x in each.model.parts()]
    for prefix, model in models:
        for path, layer in model.named_modules(prefix=prefix):
            if isinstance(layer, _BatchNorm) and layer.training:
                stack.enter_context(layer.register_forward_pre_hook(partial(_reject, path)))


@never_compile
def _reject(path: str, _layer: nn.Module, _inputs: object) -> NoReturn:
    raise UsageError(
        f"data_parallel: the BatchNorm layer {path!r} is in training mode. With mask, it would "
        "normalize rows of similar lengths without their padding, which biases it. Remove mask, "
        "put the layer in eval() mode, or use LayerNorm or GroupNorm"
    )
