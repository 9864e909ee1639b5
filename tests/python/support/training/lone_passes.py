"""Scripts in which only rank 0 starts a pass of a wrapped loader, or makes a divided call."""

from __future__ import annotations

import hora.torch as hvd
import torch
from torch.utils.data import DataLoader


def evaluate(loader):
    return torch.cat(list(loader)).sum()


def error_of_evaluation_on_rank_0(other_call):
    """Returns this rank's error. Rank 1 makes ``other_call`` instead of the evaluation."""
    hvd.init()
    training, validation = (hvd.wrap_loader(DataLoader(range(8), 2)) for _ in range(2))
    calls = {"barrier": hvd.barrier, "next_epoch": lambda: list(training), "shutdown": hvd.shutdown}
    try:
        evaluate(validation) if hvd.rank() == 0 else calls[other_call]()
    except hvd.HoraError as error:
        return str(error)
    return ""


def error_of_divided_call_on_rank_0(other_call):
    """Returns this rank's error. Rank 1 makes ``other_call`` instead of the divided call."""
    hvd.init()
    model = hvd.data_parallel(torch.nn.Tanh())
    calls = {
        "barrier": hvd.barrier,
        "next_step": lambda: model(torch.zeros(4)),
        "shutdown": hvd.shutdown,
    }
    try:
        model(torch.ones(4)) if hvd.rank() == 0 else calls[other_call]()
    except hvd.HoraError as error:
        return str(error)
    return ""


def error_of_parallel_loader_on_rank_0(other_call):
    """Returns this rank's error. Rank 1 makes ``other_call`` instead of the evaluation."""
    hvd.init()
    validation = hvd.parallel_loader(DataLoader(range(8), 2))
    calls = {
        "next_step": lambda: hvd.data_parallel(torch.neg)(torch.zeros(4)),
        "shutdown": hvd.shutdown,
    }
    try:
        evaluate(validation) if hvd.rank() == 0 else calls[other_call]()
    except hvd.HoraError as error:
        return str(error)
    return ""
