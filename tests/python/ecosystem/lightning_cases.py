"""Lightning trainings of 4 epochs of 4 steps, for each built-in callback and for common hooks."""

from __future__ import annotations

import copy
import inspect
import logging
import os
import warnings

import lightning
import torch
import torchmetrics
from lightning.pytorch import callbacks, loggers
from lightning.pytorch.utilities import rank_zero_only
from regression import make_data
from torch import nn
from torch.utils.data import DataLoader, IterableDataset


class Network(lightning.LightningModule):
    def __init__(self, on_step):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2))
        self.head = nn.Linear(8, 1)
        self.on_step = on_step
        self.lr = 0.05
        self.batch_size = 4

    def loss(self, batch):
        return nn.functional.mse_loss(self.head(self.backbone(batch[0])), batch[1])

    def training_step(self, batch, _):
        if any(isinstance(item, Marker) for item in self.trainer.callbacks):  # not in a tuner
            self.on_step(self.trainer.fit_loop.total_batch_idx + 1)
        loss = self.loss(batch)
        self.log("train", loss, on_step=True, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, _):
        self.log("score", self.loss(batch), sync_dist=True)

    def train_dataloader(self):
        return DataLoader(make_data(), self.batch_size // self.trainer.world_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(make_data(), 16)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam([x for x in self.parameters() if x.requires_grad], self.lr)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


class Marker(lightning.Callback):
    pass


class Meter:
    def __init__(self):
        self.total = 0.0


class EpochHooks(Network):
    """Its hooks create a list and a module, and have effects that must not occur twice."""

    def __init__(self, on_step):
        super().__init__(on_step)
        self.backbone.requires_grad_(False)
        self.meter = Meter()
        self.scale = 1.0
        self.metric = torchmetrics.MeanMetric()

    def on_train_epoch_start(self):
        self.losses = []
        self.teacher = copy.deepcopy(self.head).requires_grad_(False)
        self.scale *= 0.9
        self.head.bias.data += torch.rand(1)
        if self.current_epoch == 1:
            self.backbone.requires_grad_(True)
            self.backbone[2].p = 0.5
            self.trainer.optimizers[0].add_param_group({"params": self.backbone.parameters()})

    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        self.losses.append(loss)
        self.meter.total += loss.item()
        self.metric(loss)
        self.log("metric", self.metric, on_epoch=True)
        return self.scale * loss + (self.head.weight - self.teacher.weight).square().sum()

    def on_train_epoch_end(self):
        self.log_dict({"median": torch.stack(self.losses).median(), "total": self.meter.total})


class Average(lightning.Callback):
    """A moving average without a ``state_dict``."""

    def on_train_start(self, trainer, module):
        self.head = copy.deepcopy(module.head)

    def on_train_batch_end(self, trainer, module, *_):
        self.head.weight.data.lerp_(module.head.weight.data, 0.1)

    def on_train_end(self, trainer, module):
        module.head.load_state_dict(self.head.state_dict())


class Unsaved(lightning.Callback):
    def on_train_batch_end(self, trainer, module, *_):
        self.numbers = iter(range(9))


class Unloadable(lightning.Callback):
    """Cannot load the state of a commit, which is the only one from within an epoch."""

    def on_load_checkpoint(self, trainer, module, checkpoint):
        if checkpoint["global_step"] % 4:
            raise ValueError("cannot load this state")


class Unfreeze(callbacks.BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.backbone, train_bn=False)

    def finetune_function(self, module, epoch, optimizer):
        if epoch in (1, 2):
            self.unfreeze_and_add_param_group(module.backbone[2 - epoch], optimizer)


class Writer(callbacks.BasePredictionWriter):
    pass


class PersistentWorkers(Network):
    def train_dataloader(self):
        return DataLoader(make_data(), 4, num_workers=1, persistent_workers=True)


class RandomStream(IterableDataset):
    def __iter__(self):
        return (make_data()[int(torch.randint(16, ()))] for _ in range(64))


class Streaming(Network):
    def train_dataloader(self):
        return DataLoader(RandomStream(), 4)


class UnseededData(Network):
    def train_dataloader(self):
        data = make_data()
        data.tensors[0].add_(int(os.environ["TORCHELASTIC_RESTART_COUNT"]))
        return DataLoader(data, 4)


def with_callback(name, *args, **kwargs):
    return lambda: {"callbacks": [getattr(callbacks, name)(*args, **kwargs)]}


def batch_size_finder():
    """Returns a finder that selects 4. Older releases double the last size of a trial."""
    if "max_val" in inspect.signature(callbacks.BatchSizeFinder).parameters:
        return callbacks.BatchSizeFinder(init_val=4, max_trials=1, max_val=4)
    return callbacks.BatchSizeFinder(init_val=2, max_trials=1)


def own_checkpoint(*others, module=Network):
    saver = callbacks.ModelCheckpoint("saved", save_last=True)
    return {"callbacks": [saver, *others], "ckpt_path": "last", "module": module}


def shift_bias(trainer, module):
    module.head.bias.data += 1


# The name of a case starts with the class that it tests.
CASES = {
    "BackboneFinetuning": with_callback("BackboneFinetuning", 1, should_align=False),
    "BaseFinetuning": lambda: {"callbacks": [Unfreeze()]},
    "BasePredictionWriter": lambda: {"callbacks": [Writer()]},
    "BatchSizeFinder": lambda: {"callbacks": [batch_size_finder()]},
    "DeviceStatsMonitor": with_callback("DeviceStatsMonitor", cpu_stats=True),
    "EarlyStopping": with_callback("EarlyStopping", "train_epoch", min_delta=100, patience=2),
    "EMAWeightAveraging": with_callback("EMAWeightAveraging", decay=0.8),
    "GradientAccumulationScheduler": with_callback("GradientAccumulationScheduler", {1: 2, 3: 1}),
    "LambdaCallback": with_callback("LambdaCallback", on_train_epoch_start=shift_bias),
    "LearningRateFinder": with_callback("LearningRateFinder", 1e-3, num_training_steps=14),
    "LearningRateMonitor": with_callback("LearningRateMonitor"),
    "ModelCheckpoint": with_callback("ModelCheckpoint", None, "best", "score", save_last=True),
    "ModelCheckpoint, top 2": with_callback(
        "ModelCheckpoint", "saved", monitor="train_step", save_top_k=2, every_n_train_steps=1
    ),
    "ModelPruning": with_callback(
        "ModelPruning", "l1_unstructured", amount=0.2, use_lottery_ticket_hypothesis=False
    ),
    "ModelPruning, lottery ticket": with_callback("ModelPruning", "l1_unstructured", amount=0.2),
    "ModelSummary": with_callback("ModelSummary"),
    "OnExceptionCheckpoint": with_callback("OnExceptionCheckpoint", "saved"),
    "RichModelSummary": with_callback("RichModelSummary"),
    "RichProgressBar": with_callback("RichProgressBar"),
    "SpikeDetection": with_callback("SpikeDetection", rtol=1e6),
    "StochasticWeightAveraging": with_callback("StochasticWeightAveraging", 0.01, 2, 2),
    "ThroughputMonitor": with_callback("ThroughputMonitor", lambda batch: len(batch[0])),
    "Timer": with_callback("Timer", {"hours": 1}),
    "TQDMProgressBar": with_callback("TQDMProgressBar"),
    "WeightAveraging": with_callback("WeightAveraging"),
    "CSVLogger, fixed version": lambda: {"logger": loggers.CSVLogger("logs", version=7)},
    "TensorBoardLogger": lambda: {"logger": loggers.TensorBoardLogger("logs")},
    "epoch hooks": lambda: {"module": EpochHooks},
    "callback without a state": lambda: {"callbacks": [Average()]},
    "callback with an iterator": lambda: {"callbacks": [Unsaved()]},
    "persistent workers": lambda: {"module": PersistentWorkers},
    "random stream": lambda: {"module": Streaming},
    "own checkpoint": own_checkpoint,
    "own checkpoint, unloadable commit": lambda: own_checkpoint(Unloadable()),
    "own checkpoint, other data": lambda: own_checkpoint(module=UnseededData),
}


def train(on_step, module=Network, callbacks=(), logger=None, ckpt_path=None):
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    rank_zero_only.rank = int(os.environ["RANK"])  # the import has preceded the fork
    network = module(on_step)
    kinds = lightning.pytorch.callbacks
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=4,
        callbacks=[*callbacks, Marker()],
        logger=logger or loggers.CSVLogger("logs"),
        log_every_n_steps=1,
        enable_model_summary=False,
        enable_progress_bar=any(isinstance(item, kinds.ProgressBar) for item in callbacks),
    )
    trainer.fit(network, ckpt_path=ckpt_path)
    return {**network.state_dict(), **trainer.callback_metrics}
