"""Measures a trainer's restart after a failure: from hora's commit, and from disk by torchrun.

    python benchmarks/training/restarts.py

Two ranks fine-tune a BERT of 4.4 million parameters over Gloo, and commit or save every 3 steps.
The time runs from the kill to the end of the first step after it. Needs transformers, accelerate
and lightning.

The failure "rank" kills a rank on one host. The failure "host" needs root: the ranks run on two
emulated hosts, all processes of the second are killed, and a standby takes its place. torchrun's
hosts share a disk, and its standby has a running agent. A kill waits until all spares are ready.
"""

from __future__ import annotations

import argparse
import importlib
import itertools
import os
import shlex
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.cluster.network import Network, ip, unavailable_reason

_RANKS = 2
_SAVE_STEPS = 3
_BATCH = 8
_SPARE = "spare_is_ready"  # preloaded last; creates a marker file
_TIMEOUT_S = 900


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    trainers = ["transformers", "lightning"]
    failures = ["rank", "host"]
    parser.add_argument("--trainers", nargs="+", choices=trainers, default=trainers)
    parser.add_argument("--failures", nargs="+", choices=failures, default=failures)
    parser.add_argument("--kills", type=int, default=3, help="kills per figure (%(default)s)")
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


class Killer:
    """Records the time since the last kill, and causes the next in the step after a checkpoint."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.uses_hora = os.environ.get("HORA_LAUNCHER") == "horarun"
        # torchrun's standby would count the restarts from 0.
        self.attempt = len(list(args.folder.glob("killed.*")))
        self._args = args
        self._steps = 0

    def on_step_end(self, step: int) -> bool:
        """Returns whether the training should stop."""
        self._steps += 1
        is_last = self.attempt == self._args.kills
        folder = self._args.folder
        if os.environ["RANK"] != "1":
            return is_last
        if self.attempt and self._steps == 1:
            seconds = time.monotonic() - float((folder / f"killed.{self.attempt}").read_text())
            assert step > _SAVE_STEPS, "the training has started over"
            (folder / f"seconds.{self.attempt}").write_text(str(seconds))
        if self._steps > _SAVE_STEPS and not is_last:
            while self.uses_hora and len(list(folder.glob(f"ready.{self.attempt + 1}.*"))) < _RANKS:
                time.sleep(0.05)
            if self._args.failures == ["host"]:
                (folder / "victim").write_text(socket.gethostname())
                while True:  # until lose_host kills this process
                    signal.pause()
            (folder / f"killed.{self.attempt + 1}").write_text(str(time.monotonic()))
            os.kill(os.getpid(), signal.SIGKILL)
        return is_last


def make_model_and_data() -> tuple[Any, list[dict[str, Any]]]:
    import torch
    import transformers

    torch.manual_seed(0)
    config = transformers.BertConfig(
        hidden_size=128, num_hidden_layers=2, num_attention_heads=2, intermediate_size=512
    )
    tokens = torch.randint(config.vocab_size, (1024, 64))
    data = [{"input_ids": row, "labels": row[0] % 2} for row in tokens]
    return transformers.BertForSequenceClassification(config), data


def train_with_transformers(killer: Killer, folder: Path) -> None:
    import transformers

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            control.should_training_stop = killer.on_step_end(state.global_step)

    model, data = make_model_and_data()
    arguments = transformers.TrainingArguments(
        folder / "checkpoints",
        use_cpu=True,
        per_device_train_batch_size=_BATCH,
        report_to="none",
        save_strategy="no" if killer.uses_hora else "steps",
        save_steps=_SAVE_STEPS,
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Callback()])
    trainer.train(resume_from_checkpoint=killer.attempt > 0 and not killer.uses_hora)


def train_with_lightning(killer: Killer, folder: Path) -> None:
    import lightning
    import torch

    model, data = make_model_and_data()

    class Classifier(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any, _: int) -> Any:
            return self.model(**batch).loss

        def on_train_batch_end(self, *_: Any) -> None:
            self.trainer.should_stop = killer.on_step_end(self.global_step)

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    saver = lightning.pytorch.callbacks.ModelCheckpoint(
        folder, "newest", every_n_train_steps=_SAVE_STEPS, enable_version_counter=False
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        max_epochs=1,
        logger=False,
        enable_checkpointing=not killer.uses_hora,
        callbacks=[] if killer.uses_hora else [saver],
        enable_progress_bar=False,
    )
    path = folder / "newest.ckpt" if killer.attempt and not killer.uses_hora else None
    trainer.fit(Classifier(), torch.utils.data.DataLoader(data, _BATCH), ckpt_path=path)


class Job:
    """The commands and the files of one job."""

    def __init__(self, folder: Path, trainer: str, launcher: str, failure: str, kills: int) -> None:
        self.folder = folder
        self.uses_hora = launcher == "horarun"
        self._name = f"{trainer} under {launcher}"
        self._kills = kills
        name = "ready.{TORCHELASTIC_RESTART_COUNT}.{RANK}"
        marker = f"import os\nopen('{folder}/{name}'.format(**os.environ), 'w').close()\n"
        (folder / f"{_SPARE}.py").write_text(marker)
        self._env = {"OMP_NUM_THREADS": "1", **os.environ}
        self._env["GLOO_SOCKET_IFNAME"] = "eth0" if failure == "host" else "lo"
        for variable in ("PYTHONPATH", "PATH"):
            paths = [str(folder), os.environ.get(variable)]
            self._env[variable] = os.pathsep.join(filter(None, paths))
        options = ["hora.launch", "--commit-steps", str(_SAVE_STEPS), "--preload", _SPARE]
        if not self.uses_hora:
            options = ["torch.distributed.run"]
            # Otherwise Gloo reads the addresses of the failed attempt from the agent's store.
            self._env |= {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "LOGLEVEL": "INFO"}
        self._launcher = [sys.executable, "-m", *options, "--max-restarts", str(kills)]
        self._worker = [__file__, "--trainers", trainer, "--failures", failure]
        self._worker += ["--kills", str(kills), "--folder", str(folder)]
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, *options: str, prefix: Sequence[str] = (), log: str = "h1") -> None:
        """Starts a launcher. The first one must run until the job ends."""
        with (self.folder / f"{log}.log").open("w") as file:
            command = [*prefix, *self._launcher, *options, *self._worker]
            self._processes.append(
                subprocess.Popen(command, env=self._env, stdout=file, stderr=file)
            )

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Polls the condition. Exits if the job ends first."""
        deadline = time.monotonic() + _TIMEOUT_S
        while not condition():
            if self._processes[0].poll() is not None or time.monotonic() > deadline:
                self._fail()
            time.sleep(0.05)

    def read(self, name: str) -> str:
        """Returns the text of a file of the job, or "" if it does not exist yet."""
        return path.read_text() if (path := self.folder / name).exists() else ""

    def times(self) -> list[float]:
        """Waits for the end of the job, and returns the time that each restart took."""
        status = self._processes[0].wait(_TIMEOUT_S)
        times = [float(path.read_text()) for path in sorted(self.folder.glob("seconds.*"))]
        # Gloo sometimes aborts a rank of torchrun while the interpreter exits, after the last step.
        if (status and self.uses_hora) or len(times) != self._kills:
            self._fail()
        return times

    def _fail(self) -> NoReturn:
        logs = "".join(path.read_text() for path in sorted(self.folder.glob("*.log")))
        sys.exit(f"{self._name} has failed:\n{logs}")


def kill_ranks(trainer: str, launcher: str, kills: int) -> list[float]:
    """Runs one job on this host, in which rank 1 is killed several times."""
    with tempfile.TemporaryDirectory() as folder:
        job = Job(Path(folder), trainer, launcher, "rank", kills)
        job.start("--nproc-per-node", str(_RANKS), *([] if job.uses_hora else ["--standalone"]))
        return job.times()


def lose_host(trainer: str, launcher: str) -> float:
    """Runs one job on h1 and h2, which loses h2 and continues with h3."""
    with tempfile.TemporaryDirectory() as folder, Network(3) as network:
        job = Job(Path(folder), trainer, launcher, "host", 1)
        if job.uses_hora:
            write_ssh(network, job.folder)
            options = "-np", str(_RANKS), "-H", "h1:1,h2:1,h3:1", "-x", "PYTHONPATH"
            job.start(*options, prefix=network.command("h1"))
        else:
            options = "--nnodes", str(_RANKS), "--rdzv-backend", "c10d", "--rdzv-endpoint", "h1"
            for host in network.names:
                if host == "h3":  # an earlier agent could take part in the first rendezvous
                    job.wait_until(lambda: "Rendezvous complete" in job.read("h2.log"))
                job.start(*options, prefix=network.command(host), log=host)
            job.wait_until(lambda: "Rendezvous'ing worker group" in job.read("h3.log"))
        job.wait_until(lambda: job.read("victim"))
        assert job.read("victim") == "h2"
        pids = ip("netns", "pids", network.namespace("h2")).split()
        (job.folder / "h2.sh").unlink(missing_ok=True)  # the host stays lost
        (job.folder / "killed.1").write_text(str(time.monotonic()))
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        return job.times()[0]


def write_ssh(network: Network, folder: Path) -> None:
    """Creates an ssh that runs its command on an emulated host, while the file HOST.sh exists."""
    for host in network.names:
        connection = f"SSH_CONNECTION={network.address('h1')} 1 {network.address(host)} 22"
        command = shlex.join(network.command(host, "env", connection, "sh", "-c"))
        (folder / f"{host}.sh").write_text(f'exec {command} "$*"\n')
    (folder / "ssh").write_text(
        '#!/bin/sh\nwhile [ "$1" != -- ]; do shift; done\n'
        f'host="{folder}/$2.sh"; shift 2\n[ -e "$host" ] || exit 255\n. "$host"\n'
    )
    (folder / "ssh").chmod(0o755)


def main() -> None:
    args = parse_arguments()
    if args.folder:
        (trainer,) = args.trainers
        importlib.import_module(f"hora.recovery.{trainer}")  # no effect under torchrun
        train = train_with_lightning if trainer == "lightning" else train_with_transformers
        train(Killer(args), args.folder)
        return
    if "host" in args.failures and (reason := unavailable_reason()):
        sys.exit(f"cannot emulate hosts: {reason}. Pass --failures rank")
    launchers = "horarun", "torchrun"
    for failure, trainer, launcher in itertools.product(args.failures, args.trainers, launchers):
        if failure == "host":
            times = [lose_host(trainer, launcher) for _ in range(args.kills)]
        else:
            times = kill_ranks(trainer, launcher, args.kills)
        each = " ".join(f"{seconds:.3f}" for seconds in times)
        summary = f"{statistics.median(times):.2f} s (median of {each})"
        print(f"{failure}, {trainer}, {launcher}: the next step ended after {summary}", flush=True)


if __name__ == "__main__":
    main()
