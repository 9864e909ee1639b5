"""Digits training worker for horarun or torchrun, which kills itself if a kill file exists.

The file RANK.STEP kills that rank at that step, or later once all ranks are back. Both launchers
use the same model and samples. With hora, every step is committed. With torchrun, rank 0 writes a
periodic checkpoint from which all ranks restart. Each completed step appends its pid, number and
time to the file "steps".
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any, Protocol

import numpy
import torch

EPOCHS = 5  # or more, until all kills have happened
BATCH = 16  # per rank
STEPS_BEFORE_KILL = 20  # steps with all ranks before the next kill


class Progress(Protocol):
    """State that must survive a failure, besides the model and the optimizer."""

    epoch: int
    samples_done: int  # samples of this epoch
    step: int
    counts: torch.Tensor  # how often each sample was trained on
    pending_kills: int  # number of ranks that see pending kill files


class Trainer:
    """The launcher-independent training code of one rank."""

    def __init__(self, folder: Path) -> None:
        stored = numpy.load(folder / "digits.npz")
        self.folder = folder
        self.images = torch.tensor(stored["data"] / 16, dtype=torch.float32)
        self.labels = torch.tensor(stored["target"])
        torch.manual_seed(1)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(64, 2000),
            torch.nn.ReLU(),
            torch.nn.Linear(2000, 200),
            torch.nn.ReLU(),
            torch.nn.Linear(200, 10),
        )
        self.optimizer: torch.optim.Optimizer = torch.optim.SGD(
            self.model.parameters(), lr=0.05, momentum=0.9
        )
        self.loss = torch.nn.CrossEntropyLoss(reduction="sum")
        self.full_steps = 0  # consecutive steps with all ranks

    def step(
        self, progress: Progress, model: torch.nn.Module, rank: int, size: int
    ) -> torch.Tensor:
        """Trains on the next batch and returns a mask of this rank's samples."""
        order = torch.randperm(
            len(self.images), generator=torch.Generator().manual_seed(progress.epoch)
        )
        local = order[progress.samples_done : progress.samples_done + size * BATCH][rank::size]
        self.optimizer.zero_grad()
        (self.loss(model(self.images[local]), self.labels[local]) / BATCH).backward()
        self._maybe_kill(progress.step, size)
        self.optimizer.step()
        counted = torch.zeros(len(order) + 1, dtype=torch.int64).index_fill(0, local, 1)
        counted[-1] = any(self.folder.glob("[0-9]*.[0-9]*"))
        return counted

    def count(self, progress: Progress, counted: torch.Tensor, size: int) -> None:
        """Records a completed step. ``counted`` is the sum of the masks of all ranks."""
        progress.counts = progress.counts + counted[:-1]
        progress.pending_kills = int(counted[-1])
        progress.step += 1
        progress.samples_done += size * BATCH
        if progress.samples_done >= len(self.images):
            progress.epoch, progress.samples_done = progress.epoch + 1, 0
        line = f"{os.getpid()} {progress.step} {time.monotonic()}\n"
        with (self.folder / "steps").open("a") as steps:
            steps.write(line)

    def has_next_step(self, progress: Progress) -> bool:
        """Returns whether there is another step to run."""
        return progress.samples_done > 0 or progress.epoch < EPOCHS or progress.pending_kills > 0

    def _maybe_kill(self, step: int, size: int) -> None:
        self.full_steps = self.full_steps + 1 if size == int(os.environ["WORLD_SIZE"]) else 0
        if self.full_steps <= STEPS_BEFORE_KILL:
            return
        for kill_file in self.folder.glob(f"{os.environ['RANK']}.*"):
            if int(kill_file.name.partition(".")[2]) > step:
                continue
            kill_file.unlink()
            with (self.folder / "kills").open("a") as kills:
                kills.write(f"{os.getpid()} {time.monotonic()}\n")
            os.kill(os.getpid(), signal.SIGKILL)

    def finish(self, progress: Progress) -> None:
        """Writes the number of samples that were not counted once per epoch."""
        miscounted = int((progress.counts != progress.epoch).sum())
        (self.folder / "miscounted").write_text(str(miscounted))


def train_with_hora(trainer: Trainer) -> None:
    """Commits each step."""
    import hora.torch as hvd

    names = trainer.model.named_parameters()
    trainer.optimizer = hvd.DistributedOptimizer(trainer.optimizer, names)
    counts = torch.zeros(len(trainer.images), dtype=torch.int64)
    state: Any = hvd.elastic.TorchState(
        trainer.model,
        trainer.optimizer,
        epoch=0,
        samples_done=0,
        step=0,
        counts=counts,
        pending_kills=1,
    )

    @hvd.elastic.run
    def train(state: Any) -> None:
        while trainer.has_next_step(state):
            local = trainer.step(state, trainer.model, hvd.rank(), hvd.size())
            trainer.count(state, hvd.allreduce(local, op=hvd.Sum), hvd.size())
            state.commit()

    train(state)
    trainer.finish(state)


def train_with_torchrun(trainer: Trainer, every: int) -> None:
    """Resumes from the last checkpoint and writes a new one every ``every`` steps."""
    from torch import distributed

    distributed.init_process_group("gloo")
    rank, size = distributed.get_rank(), distributed.get_world_size()
    checkpoint = trainer.folder / "checkpoint"
    progress: Any = type(
        "Progress", (), {"epoch": 0, "samples_done": 0, "step": 0, "pending_kills": 1}
    )()
    progress.counts = torch.zeros(len(trainer.images), dtype=torch.int64)
    if checkpoint.exists():
        stored = torch.load(checkpoint)
        trainer.model.load_state_dict(stored["model"])
        trainer.optimizer.load_state_dict(stored["optimizer"])
        vars(progress).update(stored["progress"])
    model = torch.nn.parallel.DistributedDataParallel(trainer.model)
    while trainer.has_next_step(progress):
        counted = trainer.step(progress, model, rank, size)
        distributed.all_reduce(counted)
        trainer.count(progress, counted, size)
        if progress.step % every == 0 and rank == 0:
            states = {"model": trainer.model.state_dict(), "progress": vars(progress)}
            torch.save({**states, "optimizer": trainer.optimizer.state_dict()}, f"{checkpoint}.new")
            os.replace(f"{checkpoint}.new", checkpoint)
    trainer.finish(progress)
    del model  # Gloo can deadlock on the GIL if the model holds the last reference to the group
    distributed.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    trainer = Trainer(Path(sys.argv[2]))
    if sys.argv[1] == "hora":
        train_with_hora(trainer)
    else:
        train_with_torchrun(trainer, int(sys.argv[3]))
