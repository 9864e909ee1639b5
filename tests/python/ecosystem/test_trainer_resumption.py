"""Trainers resume exactly from a commit, with many kinds of data and at every step.

To save the imports, one rank raises an exception in place of dying, and then trains again.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys

import pytest
import torch
from regression import horarun, make_data, make_model, needs, run
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, default_collate

pytestmark = pytest.mark.full

_OPTIONS = ("--max-restarts", "1", "--spares", "0")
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

        def validation_step(self, batch, _):
            self.log("score", self.network[1](batch[0]).mean())

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), lr=0.1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    module = Regression()
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=_STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        limit_val_batches=1,
        val_check_interval=3,
        check_val_every_n_epoch=None,
    )
    trainer.fit(module, make_loader(), DataLoader(make_data(), 4))
    return {**module.state_dict(), **trainer.callback_metrics}


def train_with_transformers(folder, options, on_step):
    import transformers

    class Regression(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = make_network(on_step)

        def forward(self, inputs, targets):
            return {"loss": torch.nn.functional.mse_loss(self.network(inputs), targets)}

    module = Regression()
    options = dict(options)
    data = options.pop("data", [{"inputs": x, "targets": y} for x, y in make_data()])
    arguments = transformers.TrainingArguments(
        folder,
        use_cpu=True,
        max_steps=_STEPS,
        per_device_train_batch_size=4,
        learning_rate=0.1,
        report_to="none",
        disable_tqdm=True,
        **options,
    )
    transformers.Trainer(module, arguments, train_dataset=data).train()
    return module.state_dict()


def as_new_process(function):
    """Calls the function from the top level of a main module, without any earlier training."""
    from hora.recovery.training_call import TrainingCall

    TrainingCall._results.clear()
    TrainingCall._settings.clear()
    return eval("function()", {"__name__": "__main__", "function": function})


def check_resumption(train, folder, case):
    from hora.recovery.commit_store import CommitStore

    def attempt(failing_step=0):
        steps = []

        def on_step():
            steps.append(None)
            if len(steps) == failing_step:
                raise FailureError

        return as_new_process(lambda: train(folder, case, on_step)), len(steps)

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
    output = run(horarun(*_OPTIONS, "--commit-steps", "1", ranks=1), __file__, tmp_path, trainer)
    assert "restarting all ranks" not in output, output


class Constant(IterableDataset):
    """A stream whose attributes do not show its samples."""

    target = 0.0

    def __iter__(self):
        return iter([{"inputs": torch.ones(4), "targets": torch.full((1,), self.target)}] * 64)


def check_skipped_training(train, folder, trainer):
    """Restarts a script after the first of two trainings, which differ only in their stream."""
    from hora.recovery.commit_store import CommitStore

    def script(targets):
        while targets:
            Constant.target = targets.pop(0)
            weights = train(folder, case, lambda: None)
        return weights

    case = {"save_strategy": "no", "data": Constant()}
    results = []
    if trainer == "lightning":
        case = functools.partial(DataLoader, Constant(), 4, collate_fn=to_pair)
    for targets in ([-5.0], [5.0, -5.0]):
        CommitStore().discard()
        results += [as_new_process(functools.partial(script, [x])) for x in targets][-1:]
    torch.testing.assert_close(*results, rtol=0, atol=0)


def to_pair(samples):
    return tuple(default_collate(samples).values())


@needs("transformers", "accelerate", "lightning", "deepspeed")
def test_sharded_trainings_are_rejected(tmp_path):
    output = run(horarun(*_OPTIONS, ranks=1), __file__, tmp_path, "sharded")
    assert "restarting all ranks" not in output, output


def check_sharded_trainings(folder):
    import hora.recovery.lightning
    import hora.recovery.transformers
    import lightning
    import transformers
    from torch.distributed.fsdp import fully_shard

    def rejected(kind):
        return pytest.raises(hora.errors.UsageError, match=f"single devices, not {kind}")

    def train(model, flag=""):
        arguments = transformers.TrainingArguments(folder, use_cpu=True, report_to="none")
        trainer = transformers.Trainer(model, arguments, train_dataset=make_data())
        if flag:  # Accelerate enables its plugins only on a GPU
            assert not getattr(trainer, flag)
            setattr(trainer, flag, True)
        trainer.train()

    torch.distributed.init_process_group("gloo")
    for kind in ("DeepSpeed", "FSDP"):
        strategy = getattr(lightning.pytorch.strategies, f"{kind}Strategy")
        trainer = lightning.Trainer(accelerator="cpu", logger=False)
        trainer._accelerator_connector.strategy = strategy()  # Lightning requires a GPU for it
        with rejected(f"{kind}Strategy"):
            trainer.fit(lightning.LightningModule())
    with rejected("a model with FSDP2"):
        train(fully_shard(make_model()))
    with rejected("FSDP"):
        train(make_model(), "is_fsdp_enabled")
    with rejected("DeepSpeed"):
        train(make_model(), "is_deepspeed_enabled")


def main(folder, trainer):
    if trainer == "sharded":
        check_sharded_trainings(folder)
        return
    importlib.import_module(f"hora.recovery.{trainer}")
    train = train_with_transformers
    cases = {
        "plain": {"save_strategy": "no"},
        "own checkpoints": {"save_steps": 3, "save_total_limit": 1, "save_only_model": True},
    }
    if trainer == "lightning":
        train = train_with_lightning
        cases = lightning_loaders()
    for name, case in cases.items():
        print("case:", name)
        check_resumption(train, folder, case)
    check_skipped_training(train, folder, trainer)


if __name__ == "__main__":
    main(*sys.argv[1:])
