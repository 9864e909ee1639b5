"""Measures a trainer's restart after a killed rank: from hora's commit, and from disk by torchrun.

    python benchmarks/training/restarts.py

Two ranks fine-tune a BERT of 4.4 million parameters over Gloo, and commit or save every 3 steps.
Under horarun, a rank is killed only when the spares are ready. The time runs from the kill to the
end of the first step after it. Needs transformers, accelerate and lightning.
"""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

_RANKS = 2
_SAVE_STEPS = 3
_BATCH = 8
_SPARE = "spare_is_ready"  # preloaded last; creates a marker file


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    trainers = ["transformers", "lightning"]
    parser.add_argument("--trainers", nargs="+", choices=trainers, default=trainers)
    parser.add_argument("--kills", type=int, default=3, help="kills per job (%(default)s)")
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


class Killer:
    """Prints the time since the last kill, and kills rank 1 in the step after a checkpoint."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.uses_hora = os.environ.get("HORA_LAUNCHER") == "horarun"
        self.attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
        self._args = args
        self._steps = 0

    def on_step_end(self) -> bool:
        """Returns whether the training should stop."""
        self._steps += 1
        is_last, folder = self.attempt == self._args.kills, self._args.folder
        if os.environ["RANK"] != "1":
            return is_last
        if self.attempt and self._steps == 1:
            print("seconds", time.monotonic() - float((folder / "killed").read_text()), flush=True)
        if self._steps > _SAVE_STEPS and not is_last:
            while self.uses_hora and len(list(folder.glob(f"ready.{self.attempt + 1}.*"))) < _RANKS:
                time.sleep(0.05)
            (folder / "killed").write_text(str(time.monotonic()))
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
            control.should_training_stop = killer.on_step_end()

    model, data = make_model_and_data()
    arguments = transformers.TrainingArguments(
        folder / "checkpoints", use_cpu=True, per_device_train_batch_size=_BATCH, report_to="none",
        save_strategy="no" if killer.uses_hora else "steps", save_steps=_SAVE_STEPS,
    )  # fmt: skip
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
            self.trainer.should_stop = killer.on_step_end()

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    saver = lightning.pytorch.callbacks.ModelCheckpoint(
        folder, "newest", every_n_train_steps=_SAVE_STEPS, enable_version_counter=False
    )
    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=_RANKS, max_epochs=1, logger=False,
        enable_checkpointing=not killer.uses_hora, callbacks=[] if killer.uses_hora else [saver],
        enable_progress_bar=False,
    )  # fmt: skip
    path = folder / "newest.ckpt" if killer.attempt and not killer.uses_hora else None
    trainer.fit(Classifier(), torch.utils.data.DataLoader(data, _BATCH), ckpt_path=path)


def measure(trainer: str, launcher: str, kills: int) -> list[float]:
    """Runs one job, and returns the time that each restart took."""
    with tempfile.TemporaryDirectory() as folder:
        name = "ready.{TORCHELASTIC_RESTART_COUNT}.{RANK}"
        marker = f"import os\nopen('{folder}/{name}'.format(**os.environ), 'w').close()\n"
        Path(folder, f"{_SPARE}.py").write_text(marker)
        path = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
        env = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", **os.environ, "PYTHONPATH": path}
        options = ["hora.launch", "--commit-steps", str(_SAVE_STEPS), "--preload", _SPARE]
        if launcher == "torchrun":
            options = ["torch.distributed.run", "--standalone"]
            # Otherwise Gloo reads the addresses of the failed attempt from the agent's store.
            env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        options += ["--nproc-per-node", str(_RANKS), "--max-restarts", str(kills)]
        worker = [__file__, "--trainers", trainer, "--kills", str(kills), "--folder", folder]
        command = [sys.executable, "-m", *options, *worker]
        result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    lines = [line.split() for line in result.stdout.splitlines() if "seconds " in line]
    if result.returncode or len(lines) != kills or "no complete commit" in result.stderr:
        sys.exit(f"{trainer} failed under {launcher}:\n{result.stderr}")
    return [float(line[-1]) for line in lines]


def main() -> None:
    args = parse_arguments()
    if args.folder:
        (trainer,) = args.trainers
        importlib.import_module(f"hora.recovery.{trainer}")  # no effect under torchrun
        train = train_with_lightning if trainer == "lightning" else train_with_transformers
        train(Killer(args), args.folder)
        return
    for trainer in args.trainers:
        for launcher in ("horarun", "torchrun"):
            times = measure(trainer, launcher, args.kills)
            summary = f"{statistics.median(times):.2f} s (median), {max(times):.2f} s (longest)"
            print(f"{trainer}, {launcher}: the next step ended after {summary}", flush=True)


if __name__ == "__main__":
    main()
