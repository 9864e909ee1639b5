"""Raises if a call has divided the time of a recurrent or attention layer instead of its batch."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.nn.utils.rnn import PackedSequence

from hora.errors import UsageError
from hora.torch.divided.optimizers import wrapped_models
from hora.torch_patches.dynamo import never_compile, on_compile_start


class SequenceLayers:
    """Watches the layers during one call. Only the calling thread may use the object.

    Attributes:
        finding: A description of the first layer whose time has equaled this rank's rows, while
            its batch was no multiple of them. Otherwise "".
    """

    def __init__(self) -> None:
        self.finding = ""
        self._sizes: Sequence[int] = ()

    def watch(self, models: Sequence[nn.Module], sizes: Sequence[int], stack: ExitStack) -> None:
        """Adds hooks until ``stack`` is closed. ``sizes`` has the rows of each piece.

        A global hook would need no models, but makes ``torch.compile`` warn and compile twice.
        """
        self._sizes = sizes
        wrapped = (each.model for each in wrapped_models())
        seen: set[nn.Module] = set()
        attention_hooks = stack.enter_context(ExitStack())
        for model in (*models, *(part for each in wrapped for _, part in each.parts())):
            for _, layer in model.named_modules(seen):
                if isinstance(layer, nn.RNNBase):
                    stack.enter_context(
                        layer.register_forward_pre_hook(self._on_rnn, with_kwargs=True)
                    )
                elif isinstance(layer, nn.MultiheadAttention):
                    hook = layer.register_forward_pre_hook(self._on_attention, with_kwargs=True)
                    attention_hooks.enter_context(hook)
        # torch.compile would trace the hooks of attention, and compile again in the next call.
        stack.enter_context(on_compile_start(attention_hooks.close))

    def check(self, findings: Sequence[float]) -> None:
        """Raises if all ranks have a finding."""
        if all(findings):
            raise UsageError(
                f"data_parallel: the call has divided the time instead of the batch: "
                f"{self.finding}. If the arguments have the shape [time, batch, ...], pass "
                "in_dims=1, and out_dims=1 for such results. If they have their rows first, create "
                "the layer with batch_first=True. For a single sequence without a dimension of "
                "rows, call model.module. If the division is right, pass in_dims=0, which turns "
                "this check off"
            )

    @never_compile
    def _on_rnn(self, layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._record(layer, args[0] if args else kwargs.get("input"))

    def _on_attention(self, layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not torch.compiler.is_compiling():  # the function may have imported the compiler
            self._record(layer, args[0] if args else kwargs.get("query"))

    def _record(self, layer: Any, inputs: Any) -> None:
        if self.finding or (shape := _time_and_batch(inputs, layer.batch_first)) is None:
            return
        time, batch = shape
        if time in self._sizes and time and batch % time:
            self.finding = (
                f"each rank's rows are the time steps of a {type(layer).__name__} with "
                f"batch_first={layer.batch_first}, whose batch has the size {batch}"
            )


def _time_and_batch(inputs: Any, is_batch_first: bool) -> tuple[int, int] | None:
    if isinstance(inputs, PackedSequence):
        return len(inputs.batch_sizes), int(inputs.batch_sizes[0])
    if not isinstance(inputs, torch.Tensor) or inputs.is_nested or inputs.ndim not in (2, 3):
        return None
    if inputs.ndim == 2:
        return len(inputs), 1
    first, second = inputs.shape[:2]
    return (second, first) if is_batch_first else (first, second)
