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
from hora.torch.optimizer import distributed_optimizer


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


class _CollectorSpy(_core.GradientCollector):
    """Records the gradients that the hooks submit without calling Python code."""

    def __init__(self, spy, options, *rest):
        super().__init__(options, *rest)
        self._spy, self._options, self._keys, self._idle = spy, options, {}, {}

    def set_key(self, index, key):
        super().set_key(index, key)
        self._keys[index] = key

    def expect(self, index, *rest):
        self._idle.pop(index, None)  # Python has submitted it
        super().expect(index, *rest)

    def hook(self, index):
        return partial(self._record, super().hook(index))

    def submit(self):
        return self._record(super().submit)

    def reduce_all(self):
        self.submit()
        return super().reduce_all()

    def _record(self, function, *arguments):
        self._idle = {i: key for i, key in self._keys.items() if not self.is_in_flight(i)}
        if self._spy.failure is not None:  # a rejected gradient is submitted again by Python
            for index in self._idle:
                self.set_direct(index, False)
        result = function(*arguments)
        keys = [key for index, key in self._idle.items() if self.is_in_flight(index)]
        self._spy.calls += [Call(key, None, self._options) for key in keys]
        return result


def _rebind(old: object, new: object) -> None:
    """Replaces ``old`` in all modules of hora, which bind the engine's functions on import."""
    for module in [module for name, module in sys.modules.items() if name.startswith("hora.")]:
        vars(module).update({name: new for name, value in vars(module).items() if value is old})


@contextmanager
def spy_on_engine() -> Iterator[EngineSpy]:
    spy = EngineSpy()
    replacements = {each: partial(spy._submit, each) for each in (_core.submit, _core.run)}
    replacements[_core.GradientCollector] = partial(_CollectorSpy, spy)
    callbacks = Handle, torch.empty_like, submission._bump_versions
    _core.set_torch_callbacks(*callbacks, lambda: True, spy._profiled)
    for original, replacement in replacements.items():
        _rebind(original, replacement)
    try:
        # This check would add an operation to the first step of every optimizer.
        with mock.patch.object(distributed_optimizer, "verify_same_parameters"):
            yield spy
    finally:
        for original, replacement in replacements.items():
            _rebind(replacement, original)
        _core.set_torch_callbacks(*callbacks, profiling.profiling, profiling.profiled)
