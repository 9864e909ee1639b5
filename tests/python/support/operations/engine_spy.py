"""Records the operations that reach the real engine, and injects failures into their submission."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

import torch
from hora import _core
from hora.torch import Handle
from hora.torch.operations import profiling, submission
from hora.torch.optimizer import synchronizer


@dataclass
class Call:
    """One submitted operation. It also has the attributes of its ``options``."""

    name: str
    input: Any
    options: _core.Options

    def __getattr__(self, name: str) -> Any:
        return getattr(self.options, name)


class EngineSpy:
    """What this rank has submitted and waited for.

    Attributes:
        calls: The accepted operations, in order, except for the votes of an optimizer.
        waited: The names of the asynchronous operations whose handle was waited for.
        failure: While it is set, every submission raises this error.
    """

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.waited: list[str] = []
        self.failure: Exception | None = None
        self._last_name = ""

    @property
    def names(self) -> list[str]:
        return [call.name for call in self.calls]

    def _submit(self, function, name, input, output, options, *flags):
        if self.failure is not None:
            raise self.failure
        result = function(name, input, output, options, *flags)
        if (result is not None or input is None) and not _is_vote(self._last_name):
            is_single = isinstance(input, list) and len(input) == 1
            self.calls.append(Call(self._last_name, input[0] if is_single else input, options))
        return result

    def _profiled(self, kind, name):
        """Takes the place of the profiler, to which the engine reports generated names too."""
        if kind == "wait" and not _is_vote(name):
            self.waited.append(name)
        self._last_name = name
        return nullcontext()


def _is_vote(name):
    return name.startswith("DistributedOptimizer.") and name.endswith((".step()", ".gradients()"))


class _SenderSpy(_core.GradientSender):
    """Records the gradients that are submitted without calling Python code."""

    def __init__(self, spy, records, options, **queries):
        super().__init__(records, options, **queries)
        self._spy = spy
        self._options = options
        self._routes = {}
        self._idle = {}

    def set_route(self, index, key, is_direct, overlap):
        super().set_route(index, key, is_direct, overlap)
        self._routes[index] = key, overlap

    def take(self, indices, overlap):
        for index in indices:
            self._idle.pop(index, None)  # Python submits it
        return super().take(indices, overlap)

    def send_remaining(self):
        return self.record(super().send_remaining)

    def record(self, function, *arguments):
        self._idle = {i: route for i, route in self._routes.items() if not self.is_sent(i)}
        if self._spy.failure is not None:  # a rejected gradient is submitted again by Python
            for index, (key, overlap) in self._idle.items():
                self.set_route(index, key, False, overlap)
        result = function(*arguments)
        keys = [key for index, (key, _) in self._idle.items() if self.is_sent(index)]
        self._spy.calls += [Call(key, None, self._options) for key in keys]
        return result


class _CollectorSpy(_core.GradientCollector):
    """Lets a ``_SenderSpy`` record what the hooks submit."""

    def __init__(self, records, sender, **callbacks):
        super().__init__(records, sender, **callbacks)
        self._sender = sender

    def hook(self, index):
        return partial(self._sender.record, super().hook(index))


def _rebind(old: object, new: object) -> None:
    """Replaces ``old`` in all modules of hora, which bind the engine's functions on import."""
    for module in [module for name, module in sys.modules.items() if name.startswith("hora.")]:
        vars(module).update({name: new for name, value in vars(module).items() if value is old})


@contextmanager
def spy_on_engine() -> Iterator[EngineSpy]:
    spy = EngineSpy()
    replacements = {each: partial(spy._submit, each) for each in (_core.submit, _core.run)}
    replacements[_core.GradientSender] = partial(_SenderSpy, spy)
    replacements[_core.GradientCollector] = _CollectorSpy
    callbacks = Handle, torch.empty_like, submission._bump_versions
    _core.set_torch_callbacks(*callbacks, lambda: True, spy._profiled)
    for original, replacement in replacements.items():
        _rebind(original, replacement)
    try:
        # This check would add an operation to the first step of every optimizer.
        with mock.patch.object(synchronizer, "verify_same_parameters"):
            yield spy
    finally:
        for original, replacement in replacements.items():
            _rebind(replacement, original)
        _core.set_torch_callbacks(*callbacks, profiling.profiling, profiling.profiled)
