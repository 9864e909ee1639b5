"""Trainings of 4 epochs of 4 steps, for the callbacks and sampling strategies of ``Trainer``."""

from __future__ import annotations

import os
import warnings

import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader, IterableDataset


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Dropout(0.2))
        self.head = nn.Linear(8, 1)

    def forward(self, input_ids, labels):
        output = self.head(self.backbone(input_ids[:, :1] / 16))
        return {"loss": nn.functional.mse_loss(output[:, 0], labels)}


def make_rows(count=16):
    return [
        {"input_ids": [index] * (1 + index * 7 % 11), "labels": index % 3} for index in range(count)
    ]


def collate(rows):
    return {
        "input_ids": torch.tensor([row["input_ids"][:1] for row in rows], dtype=torch.float),
        "labels": torch.tensor([row["labels"] for row in rows], dtype=torch.float),
    }


def collate_with_noise(rows):
    batch = collate(rows)
    return batch | {"input_ids": batch["input_ids"] + torch.rand(len(rows), 1)}


class Stream(IterableDataset):
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return iter(make_rows(self.count))


class RandomStream(Stream):
    def __iter__(self):
        return (make_rows()[int(torch.randint(16, ()))] for _ in range(self.count))


class EpochBatches:
    """A batch sampler whose order depends on ``set_epoch``, which only some releases call."""

    batch_size = 2
    drop_last = False
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 8

    def __iter__(self):
        order = torch.randperm(16, generator=torch.Generator().manual_seed(self.epoch))
        return iter(order.view(8, 2).tolist())


class TrainerWithBatchSampler(transformers.Trainer):
    def get_train_dataloader(self):
        loader = DataLoader(self.train_dataset, batch_sampler=EpochBatches(), collate_fn=collate)
        return self.accelerator.prepare(loader)


class Steps(transformers.TrainerCallback):
    def __init__(self, on_step):
        self.on_step = on_step

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        self.on_step(state.global_step + 1)


class EpochHooks(transformers.TrainerCallback):
    """Changes which parameters are trainable, and has effects that must not occur twice."""

    def __init__(self):
        self.losses = []

    def on_train_begin(self, args, state, control, model, **kwargs):
        model.head.weight.data *= 2

    def on_epoch_begin(self, args, state, control, model, **kwargs):
        model.head.bias.data += torch.rand(1) + sum(self.losses) / 100

    def on_step_end(self, args, state, control, model, **kwargs):
        if state.global_step in (2, 11):
            model.backbone.requires_grad_(state.global_step == 11)

    def on_log(self, args, state, control, logs, **kwargs):
        self.losses.append(logs.get("loss", 0))


def sampling_strategies():
    """Returns the arguments that select each sampling strategy of the installed release."""
    field = transformers.TrainingArguments.__dataclass_fields__.get("train_sampling_strategy")
    if field is None:
        return {"random": {}, "group_by_length": {"group_by_length": True}}
    return {name: {"train_sampling_strategy": name} for name in field.metadata["choices"]}


def strategy(name, **options):
    return lambda: sampling_strategies()[name] | options


# The name of a case starts with the class or the strategy that it tests.
CASES = {
    "random": strategy("random"),
    "sequential": strategy("sequential"),
    "group_by_length": strategy("group_by_length"),
    "batch_rebalance": strategy("batch_rebalance", gradient_accumulation_steps=2),
    "group_by_length, random collator": strategy(
        "group_by_length", collator=collate_with_noise, gradient_accumulation_steps=2
    ),
    "random, short last accumulation": strategy(
        "random", data=make_rows(14), gradient_accumulation_steps=2
    ),
    "DefaultFlowCallback": lambda: {
        "save_strategy": "epoch", "eval_strategy": "epoch", "logging_strategy": "epoch",
        "load_best_model_at_end": True, "save_total_limit": 2,
    },
    "EarlyStoppingCallback": lambda: {
        "callbacks": [transformers.EarlyStoppingCallback(5, 100)], "eval_on_start": True,
        "eval_strategy": "steps", "eval_steps": 3, "metric_for_best_model": "loss",
    },
    "JITCheckpointCallback": lambda: {"enable_jit_checkpoint": True},
    "PrinterCallback": dict,
    "ProgressCallback": lambda: {"disable_tqdm": False},
    "TensorBoardCallback": lambda: {"report_to": "tensorboard"},
    "epoch hooks": lambda: {"callbacks": [EpochHooks()]},
    "ignore_data_skip": lambda: {"ignore_data_skip": True},
    "workers": lambda: {"dataloader_num_workers": 1, "collator": collate_with_noise},
    "stream": lambda: {"data": Stream(64), "max_steps": 16},
    "stream, several passes": lambda: {"data": Stream(16), "max_steps": 16},
    "random stream": lambda: {"data": RandomStream(64), "max_steps": 16},
    "rearranged buckets": lambda: {"ddp_find_unused_parameters": False},
    "batch sampler": lambda: {"trainer_class": TrainerWithBatchSampler},
    "own checkpoint": lambda: {"resumes": True},
}  # fmt: skip


def train(on_step, callbacks=(), collator=collate, data=None, resumes=False, **options):
    warnings.simplefilter("ignore")
    passes = int(os.environ["WORLD_SIZE"]) * options.get("gradient_accumulation_steps", 1)
    defaults = {
        "use_cpu": True, "num_train_epochs": 4, "per_device_train_batch_size": 4 // passes,
        "learning_rate": 0.05, "logging_steps": 3, "save_steps": 6, "report_to": "none",
        "disable_tqdm": True,
    }  # fmt: skip
    trainer = options.pop("trainer_class", transformers.Trainer)(
        Network(),
        transformers.TrainingArguments("saved", **defaults | options),
        collator,
        data or make_rows(),
        make_rows(4),
        callbacks=[*callbacks, Steps(on_step)],
    )
    last = transformers.trainer_utils.get_last_checkpoint("saved") if resumes else None
    output = trainer.train(resume_from_checkpoint=last)
    return {**trainer.model.state_dict(), "loss": output.training_loss, "step": output.global_step}
