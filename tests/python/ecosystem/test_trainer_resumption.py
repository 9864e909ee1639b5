"""Trainers resume exactly from a commit, with many kinds of data and at every step.

To save the imports, one rank raises an exception in place of dying, and then trains again.
"""

from __future__ import annotations

import contextlib
import importlib
import sys

import pytest
import torch
from regression import make_data, make_model, needs, run
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

_LAUNCHER = (
    sys.executable,
    "-m",
    "hora.launch",
    "-np",
    "1",
    "--max-restarts",
    "1",
    "--spares",
    "0",
)
_STEPS = 10


class FailureError(Exception):
    pass


class Stream(IterableDataset):
    """A dataset without a length, whose order is random."""

    def __iter__(self):
        data = make_data()
        return (data[index] for index in torch.randperm(len(data)))


class Counter:
    """A loader without a length that has a state."""

    def __init__(self):
        self.position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield make_data()[self.position : self.position + 2]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def lightning_loaders():
    stateful = importlib.import_module("torchdata.stateful_dataloader").StatefulDataLoader
    data = make_data()
    return {
        "shuffled": lambda: DataLoader(data, 4, shuffle=True),
        "own generator": lambda: DataLoader(
            data, 4, shuffle=True, generator=torch.Generator().manual_seed(3)
        ),
        "workers": lambda: DataLoader(
            data, 4, sampler=DistributedSampler(data, 1, 0), num_workers=1
        ),
        "stream": lambda: DataLoader(Stream(), 4),
        "stateful": lambda: stateful(data, 4, sampler=DistributedSampler(data, 1, 0)),
        "stateful, shuffled": lambda: stateful(data, 4, shuffle=True),
        "counter": Counter,
    }


def make_network(on_step):
    network = torch.nn.Sequential(torch.nn.Dropout(0.2), make_model())
    network.register_forward_hook(lambda *_: on_step())
    return network


def train_with_lightning(_folder, make_loader, on_step):
    import lightning

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = make_network(on_step)

        def training_step(self, batch, _):
            return torch.nn.functional.mse_loss(self.network(batch[0]), batch[1])

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), lr=0.1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    module = Regression()
    lightning.Trainer(
        accelerator="cpu", max_steps=_STEPS, logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    ).fit(module, make_loader())  # fmt: skip
    return module.state_dict()


def train_with_transformers(folder, options, on_step):
    import transformers

    class Regression(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = make_network(on_step)

        def forward(self, inputs, targets):
            return {"loss": torch.nn.functional.mse_loss(self.network(inputs), targets)}

    module = Regression()
    arguments = transformers.TrainingArguments(
        folder, use_cpu=True, max_steps=_STEPS, per_device_train_batch_size=4, learning_rate=0.1,
        report_to="none", disable_tqdm=True, **options,
    )  # fmt: skip
    data = [{"inputs": inputs, "targets": targets} for inputs, targets in make_data()]
    transformers.Trainer(module, arguments, train_dataset=data).train()
    return module.state_dict()


def check_resumption(train, folder, case):
    from hora.recovery.commit_store import CommitStore
    from hora.recovery.training_call import TrainingCall

    def attempt(failing_step=0):
        steps = []

        def on_step():
            steps.append(None)
            if len(steps) == failing_step:
                raise FailureError

        TrainingCall._results.clear()  # as in a new process
        return train(folder, case, on_step), len(steps)

    def discard_commits():
        CommitStore().discard()

    discard_commits()
    expected, _ = attempt()
    for failing_step in range(2, _STEPS + 1):
        discard_commits()
        with contextlib.suppress(FailureError):
            attempt(failing_step)
        actual, steps = attempt()
        assert steps == _STEPS - failing_step + 1, (failing_step, steps)
        torch.testing.assert_close(actual, expected, rtol=0, atol=0, msg=f"step {failing_step}")


@pytest.mark.parametrize(
    "trainer",
    [
        pytest.param("transformers", marks=needs("transformers", "accelerate")),
        pytest.param("lightning", marks=needs("lightning", "torchdata")),
    ],
)
def test_a_failure_at_any_step_does_not_change_the_weights(tmp_path, trainer):
    output = run((*_LAUNCHER, "--commit-steps", "1"), __file__, tmp_path, trainer)
    assert "restarting all ranks" not in output, output


def main(folder, trainer):
    importlib.import_module(f"hora.recovery.{trainer}")
    train, cases = train_with_transformers, {
        "plain": {"save_strategy": "no"},
        "own checkpoints": {"save_steps": 3, "save_total_limit": 1, "save_only_model": True},
    }  # fmt: skip
    if trainer == "lightning":
        train, cases = train_with_lightning, lightning_loaders()
    for name, case in cases.items():
        print("case:", name)
        check_resumption(train, folder, case)


if __name__ == "__main__":
    main(*sys.argv[1:])
