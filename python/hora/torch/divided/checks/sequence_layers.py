"""Finds the recurrent and attention layers whose time follows the number of a call's rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.utils.rnn import PackedSequence

from hora.torch.divided.checks.trial import EndOfTrial
from hora.torch_patches.dynamo import never_compile, on_compile_start

# An interrupted forward pass would leave these in a state in which the backward pass fails.
_SHARDED_CLASSES = frozenset({"FSDPModule", "FullyShardedDataParallel"})


class Use(NamedTuple):
    """The sizes of the input in one call of a layer.

    Attention combines only the positions of its keys, so those are its time.
    """

    time: int
    batch: int
    queries: int  # of attention, or else the time

    def has_time(self, rows: int) -> bool:
        """Returns whether the layer may have got these rows as its time steps."""
        return rows in (self.time, self.queries)


Uses = Mapping[nn.Module, Sequence[Use]]


class SequenceLayers:
    """Records the uses of the layers. Only the calling thread may use the object."""

    def __init__(self, modules: Iterable[nn.Module], stack: ExitStack) -> None:
        """Adds hooks until ``stack`` is closed.

        A global hook would need no modules, but makes ``torch.compile`` warn and compile twice.
        """
        self._uses: dict[nn.Module, list[Use]] = {}
        self.after_use: Callable[[Uses], None] | None = None
        attention_hooks = stack.enter_context(ExitStack())
        for layer in modules:
            if isinstance(layer, nn.RNNBase):
                stack.enter_context(layer.register_forward_pre_hook(self._on_rnn, with_kwargs=True))
            elif isinstance(layer, nn.MultiheadAttention):
                hook = layer.register_forward_pre_hook(self._on_attention, with_kwargs=True)
                attention_hooks.enter_context(hook)
        # torch.compile would trace the hooks of attention, and compile again in the next call.
        stack.enter_context(on_compile_start(attention_hooks.close))

    def take_uses(self) -> Uses:
        """Returns the uses since the last call of this method."""
        uses, self._uses = self._uses, {}
        return uses

    @never_compile
    def _on_rnn(self, layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        inputs = args[0] if args else kwargs.get("input")
        self._record(layer, inputs, inputs)

    def _on_attention(self, layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not torch.compiler.is_compiling():  # the function may have imported the compiler
            given = dict(zip(("query", "key"), args, strict=False)) | kwargs
            self._record(layer, given.get("query"), given.get("key"))

    def _record(self, layer: Any, queries: Any, keys: Any) -> None:
        time, batch = _time_and_batch(keys, layer.batch_first)
        use = Use(time, batch, _time_and_batch(queries, layer.batch_first)[0])
        self._uses.setdefault(layer, []).append(use)
        if self.after_use is not None:
            self.after_use(self._uses)


def suspected_uses(uses: Uses, rows: int) -> Uses:
    """Returns all uses of each layer whose time has equaled the rows of a piece."""
    return {layer: own for layer, own in uses.items() if any(x.has_time(rows) for x in own)}


def confirm_divided_time(
    suspected: Uses, rows: int, modules: Sequence[nn.Module], run: Callable[[], object]
) -> str:
    """Returns an error message if the time of a suspected layer grows with the rows, or else "".

    ``run`` makes a trial with one row more. A layer that the function calls for each row gets a
    further call, so that its uses cannot be compared.
    """

    def end_if_decided(uses: Uses) -> None:
        if all(len(uses.get(x, ())) >= len(own) + (len(own) > 1) for x, own in suspected.items()):
            raise EndOfTrial

    with ExitStack() as stack:
        layers = SequenceLayers(suspected, stack)
        classes = {kind.__name__ for each in modules for kind in type(each).__mro__}
        if _SHARDED_CLASSES.isdisjoint(classes):
            layers.after_use = end_if_decided
        run()
    for layer, later in layers.take_uses().items():
        for first, second in zip(suspected[layer], later, strict=False):
            has_grown = first.has_time(rows) and second.time == first.time + 1
            if has_grown and len(later) <= len(suspected[layer]):
                return _message(layer, first.batch)
    return ""


def _message(layer: nn.Module, batch: int) -> str:
    return (
        "data_parallel: the call has divided the time instead of the batch: each rank's rows are "
        f"the time steps of a {type(layer).__name__} with batch_first={layer.batch_first}, whose "
        f"batch has the size {batch}. If the arguments have the shape [time, batch, ...], pass "
        "in_dims=1, and out_dims=1 for such results. If they have their rows first, create the "
        "layer with batch_first=True. For a single sequence without a dimension of rows, call "
        "model.module. If the layer keeps the rows apart, as with a diagonal mask, pass in_dims=0, "
        "which turns this check off"
    )


def _time_and_batch(inputs: Any, is_batch_first: bool) -> tuple[int, int]:
    """Returns zeros for an input without such sizes."""
    if isinstance(inputs, PackedSequence):
        return len(inputs.batch_sizes), int(inputs.batch_sizes[0])
    if not isinstance(inputs, torch.Tensor) or inputs.is_nested or inputs.ndim not in (2, 3):
        return 0, 0
    if inputs.ndim == 2:
        return len(inputs), 1
    first, second = inputs.shape[:2]
    return (second, first) if is_batch_first else (first, second)
