"""Runs a divided function once more on this rank alone, without an effect on the script."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from hora.torch.divided.checks.module_attributes import attributes_of, using_copies
from hora.torch.divided.checks.parameter_writes import preserving_parameters
from hora.torch.divided.scope import Span, this_thread
from hora.torch.generator_search import find_dataset_generators, find_generators
from hora.torch.generators import (
    GLOBAL_GENERATORS,
    current_gpu_generator,
    generator_of,
    preserving_states,
)
from hora.torch_patches.dynamo import running_eagerly


class EndOfTrial(BaseException):
    """Ends a trial early. The script's handlers of errors do not catch it."""


def run_trial(
    run: Callable[[], object], modules: Sequence[nn.Module], values: Sequence[Any]
) -> bool:
    """Returns whether ``run`` has reached its end. It records no graph and shows no warning.

    It preserves the attributes, parameters and buffers of ``modules``, the global generators, and
    those that the modules or ``values`` hold, or that their code names.
    """
    found = find_dataset_generators(values) + [x for y in modules for x in find_generators(y)]
    held = {str(id(each)): x for each in found if (x := generator_of(each)) is not None}
    attributes = {  # a synchronized layer communicates only while it trains
        module: own | {"training": False} if isinstance(module, _BatchNorm) else own
        for module, own in attributes_of(modules).items()
    }
    with (
        preserving_states(GLOBAL_GENERATORS | current_gpu_generator() | held),
        using_copies(attributes),
        _inside_local_call(),
        running_eagerly(),
        warnings.catch_warnings(),
        torch.no_grad(),
        preserving_parameters(modules),
        suppress(Exception, EndOfTrial),
    ):
        warnings.simplefilter("ignore")
        run()
        return True
    return False


class _LocalCall:
    """A ``RunningCall`` that never communicates."""

    def __init__(self) -> None:
        self.span = Span(0, 0, has_rows=True)
        self.graph_task = torch._C._current_graph_task_id()

    def next_collective(self, _call: str) -> NoReturn:
        raise EndOfTrial

    def count_collective(self) -> None:
        """Does nothing, because no collective starts."""

    def total(self, _call: str, value: Any, _count: Any) -> Any:
        return value


@contextmanager
def _inside_local_call() -> Iterator[None]:
    outer, this_thread.call = this_thread.call, _LocalCall()
    try:
        yield
    finally:
        this_thread.call = outer
        torch.clear_autocast_cache()  # its copies of the parameters have no gradient
