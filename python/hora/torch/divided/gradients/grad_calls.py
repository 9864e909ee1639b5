"""Gives ``torch.autograd.grad`` through a divided call the gradients of one process."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

import torch
from torch import nn

from hora.errors import MismatchError
from hora.process_sets import global_process_set
from hora.torch.divided import reports
from hora.torch.divided.gradients import leaf_gradients
from hora.torch.divided.gradients.crossings import Pass, as_shared
from hora.torch.divided.scope import this_thread
from hora.torch.operations.averages import Averages, Gradients, Like, grad_with_averages, nodes_of
from hora.torch.parts.part import NO_PART
from hora.torch.parts.results import BatchResults
from hora.torch.parts.rows import gather_rows
from hora.torch_patches.backward_calls import Engine, EngineCall

_NAME = "data_parallel.autograd.grad"


def run_grad(engine: Engine, arguments: EngineCall, current: Pass) -> Any:
    """Runs ``torch.autograd.grad`` through a call. Collective."""
    has_others = any(each.has_others for each in current.calls)

    def is_local(value: Any) -> bool:
        """Returns whether the ranks' gradients of a value of the whole batch may differ."""
        if isinstance(value, nn.Parameter):
            return True
        return has_others and not any(map(this_thread.spans.find, nodes_of([value])))

    def average(gradients: Gradients, likes: list[Like]) -> Gradients:
        means = Averages(_NAME, global_process_set, gradients, likes).wait()
        with torch.enable_grad():
            return as_shared(means, gradients, current)

    selected = [index for index, each in enumerate(arguments.inputs) if is_local(each)]
    with leaf_gradients.naming_the_remedy():
        if selected and current.key is not None:
            _check_all_ranks_differentiate(min(current.owners, key=attrgetter("number")).name)
        return grad_with_averages(engine, arguments, selected, average)


def _check_all_ranks_differentiate(function: str) -> None:
    """Uses the name of the function's first collective, so that its next call causes a mismatch."""
    batch = BatchResults(f"{function}.0", reports.GRADIENT_PLACE, global_process_set, NO_PART)
    try:
        gather_rows(batch, [], [], 0)
    except MismatchError as error:
        own = reports.Report(None, reports.GRADIENT_PLACE, None)
        raise reports.error_of(reports.exchange_reports(function, own), None) or error from None
