"""``DivergenceWarning`` names a hyperparameter that differs, and points at the script."""

from __future__ import annotations

import pytest
import torch
from hora.errors import DivergenceWarning

pytestmark = pytest.mark.once


def make_training(hvd, **bias_options):
    model = torch.nn.Linear(4, 1)
    groups = [{"params": [model.weight]}, {"params": [model.bias], **bias_options}]
    adam = torch.optim.Adam(groups, lr=0.5)
    optimizer = hvd.DistributedOptimizer(adam, model.named_parameters())
    hvd.broadcast_parameters(model, root_rank=0)
    return model, optimizer


def step(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().sum().backward()
    optimizer.step()


def warning_of(model, optimizer, after_step=lambda index: None):
    with pytest.warns(DivergenceWarning) as caught:  # noqa: PT031 - any step may warn
        for index in range(4):
            step(model, optimizer)
            after_step(index)
    (warning,) = caught
    assert warning.filename == __file__
    return str(warning.message)


def test_plateau_on_one_rank_is_reported_as_a_different_learning_rate(hvd):
    model, optimizer = make_training(hvd)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    message = warning_of(model, optimizer, lambda i: scheduler.step(1.0 if hvd.rank() else -i))
    assert "learning rate 'lr' in parameter group 0 is 0.125 on rank 1 and 0.5 on rank 0" in message
    assert "broadcast_parameters" not in message


def test_scheduler_on_one_rank_is_reported(hvd):
    model, optimizer = make_training(hvd)
    if hvd.rank() == 0:  # only this rank's groups get "initial_lr"
        torch.optim.lr_scheduler.ConstantLR(optimizer, 0.5)
    assert "is 0.5 on rank 1 and 0.25 on rank 0" in warning_of(model, optimizer)


@pytest.mark.parametrize(
    ("name", "values", "text"),
    [
        ("betas", [(0.5, 0.9), (0.5, 0.1)], "[0.5, 0.1] on rank 1 and [0.5, 0.9]"),
        ("maximize", [False, True], "True on rank 1 and False"),
        ("lr", [torch.tensor(0.5), torch.tensor(0.25)], "0.25 on rank 1 and 0.5"),
    ],
)
def test_option_of_a_later_group_is_named(hvd, name, values, text):
    message = warning_of(*make_training(hvd, **{name: values[hvd.rank()]}))
    assert f"'{name}' in parameter group 1 is {text} on rank 0" in message


def test_equal_hyperparameters_are_not_blamed(hvd):
    model, optimizer = make_training(hvd, lr=[1, 1.0][hvd.rank()], label=f"rank {hvd.rank()}")
    model.bias.data += hvd.rank()
    message = warning_of(model, optimizer)
    assert "broadcast_parameters" in message and "parameter group" not in message
