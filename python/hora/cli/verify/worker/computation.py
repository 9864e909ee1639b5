"""Counts the multiplications of the models' forward passes, inside and outside divided calls."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from types import CodeType, FrameType
from typing import Any, NamedTuple

import torch
from torch import nn

from hora._internal.script_warnings import script_frames
from hora.cli.verify.records import Computation, Line
from hora.torch.parts.containers import flatten

# Some of these operators are composite. A mode sees them only if autograd is bypassed.
_PRODUCTS = {"mm", "bmm", "mv", "matmul", "linear", "addmm", "baddbmm", "addmv"}
_CONVOLUTIONS = {"convolution", *(f"conv{x}{n}d" for x in ("", "_transpose") for n in (1, 2, 3))}
_LOOKUPS = {"embedding", "embedding_bag", "_embedding_bag", "_embedding_bag_forward_only"}
_FUSED_LAYERS = {
    *("lstm", "gru", "rnn_tanh", "rnn_relu", "lstm_cell", "gru_cell"),
    *("mkldnn_rnn_layer", "_cudnn_rnn"),
    *("_native_multi_head_attention", "_transformer_encoder_layer_fwd"),
}


class _Frame(NamedTuple):
    code: CodeType
    line: int
    is_in_script: bool


class ComputationCounter:
    """The counts of one process. Not thread-safe."""

    def __init__(self) -> None:
        self._inside = 0
        self._outside: Counter[tuple[_Frame, ...]] = Counter()  # by stack, outermost frame first
        self._is_in_call = self._is_whole = False
        self._is_method: dict[CodeType, bool] = {}  # of a module
        self._callers: set[CodeType] = set()  # the functions that have enclosed a divided call

    @contextmanager
    def divided_call(self) -> Iterator[None]:
        """Returns the context of a divided call, in which only ``whole_function`` counts."""
        self._callers.update(each.f_code for each in _stack())
        before, self._is_in_call = self._is_in_call, True
        try:
            yield
        finally:
            self._is_in_call = before

    @contextmanager
    def whole_function(self) -> Iterator[None]:
        """Returns the context in which the function of that call runs on the whole batch."""
        self._is_whole = True
        try:
            yield
        finally:
            self._is_whole = False

    def count(self, name: str, args: Sequence[Any], result: Any) -> None:
        """Adds an operator, unless it belongs to a backward pass, or to no model."""
        cost = 0
        if self._is_whole or not self._is_in_call:
            with suppress(RuntimeError):  # a nested tensor has no shape
                cost = _multiplications(name, args, result)
        if not cost or torch._C._current_graph_task_id() >= 0:
            return
        if self._is_whole:
            self._inside += cost
            return
        frames, in_script = _stack(), set(script_frames())
        for frame in frames:
            if frame.f_code not in self._is_method:
                is_method = frame.f_code.co_varnames[:1] == ("self",)
                owner = frame.f_locals.get("self") if is_method else None
                self._is_method[frame.f_code] = isinstance(owner, nn.Module)
        if any(self._is_method[each.f_code] for each in frames) or any(map(_is_weight, args)):
            stack = tuple(_Frame(x.f_code, x.f_lineno, x in in_script) for x in frames)
            self._outside[stack] += cost

    def summary(self) -> Computation:
        """Returns the counts, with the line of the script that has called the model."""
        outside: Counter[Line] = Counter()
        for stack, cost in self._outside.items():
            caller = None
            for frame in stack:
                if caller and self._is_method[frame.code] and frame.code not in self._callers:
                    break
                caller = frame if frame.is_in_script else caller
            if caller is not None:
                outside[Line(caller.code.co_filename, caller.line)] += cost
        return Computation(self._inside, dict(outside))


def _stack() -> list[FrameType]:
    """Returns the frames of this thread, the outermost first."""
    frames = [sys._getframe(2)]
    while frames[-1].f_back is not None:
        frames.append(frames[-1].f_back)
    return frames[::-1]


def _is_weight(value: Any) -> bool:
    is_view = isinstance(value, torch.Tensor) and isinstance(value._base, nn.Parameter)
    return is_view or isinstance(value, nn.Parameter)


def _multiplications(name: str, args: Sequence[Any], result: Any) -> int:
    """Returns an estimate for the operators that dominate a model, and 0 for all others."""
    if name in _PRODUCTS:
        return int(result.numel() * args["add" in name].shape[-1])
    if name in _CONVOLUTIONS:
        is_transposed = args[6] if name == "convolution" else "transpose" in name
        return int((args[0] if is_transposed else result).numel() * args[1].shape[1:].numel())
    if name in _LOOKUPS:
        return int((result[0] if isinstance(result, tuple) else result).numel())
    if name in _FUSED_LAYERS:
        tensors = (each for _, each in flatten(list(args[1:])) if _is_weight(each))
        return int(args[0].shape[:-1].numel() * sum(x.numel() for x in tensors if x.ndim == 2))
    if "scaled_dot_product" in name and "backward" not in name:
        return int(2 * args[0].numel() * args[1].shape[-2])
    return 0
