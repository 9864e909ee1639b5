"""Trains a small vision transformer with Hugging Face's Trainer, and survives a killed rank.

    pip install "transformers>=5.20" accelerate scikit-learn
    horarun -np 2 --replace-gloo --max-restarts 3 python examples/18_trainer_restarts.py output

The first import is the only line that is specific to hora. With it, a restarted job continues from
a commit in memory. To see that, add --kill-at 50: rank 1 then kills itself once, in that step.
"""

import argparse
import os
import signal

import hora.recovery.transformers  # noqa: F401 - commits the trainer's state
import torch
import transformers
from sklearn.datasets import load_digits
from torch.utils.data import StackDataset, random_split


class KillOnce(transformers.TrainerCallback):
    """Simulates a failure of rank 1 in the first attempt."""

    def __init__(self, step: int) -> None:
        self.step = step

    def on_step_begin(
        self,
        args: transformers.TrainingArguments,
        state: transformers.TrainerState,
        control: transformers.TrainerControl,
        **_: object,
    ) -> None:
        is_first_attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0"
        if is_first_attempt and args.process_index == 1 and state.global_step == self.step:
            os.kill(os.getpid(), signal.SIGKILL)


def accuracy(result: transformers.EvalPrediction) -> dict[str, float]:
    return {"accuracy": (result.predictions.argmax(1) == result.label_ids).mean()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("output", help="the trainer's output directory")
    parser.add_argument("--kill-at", type=int, default=-1, metavar="STEP")
    options = parser.parse_args()

    transformers.set_seed(0)
    digits = load_digits()
    pixels = torch.tensor(digits.images / 16).float().unsqueeze(1)
    images = StackDataset(pixel_values=pixels, labels=digits.target.tolist())
    train_set, test_set = random_split(images, [0.8, 0.2])
    config = transformers.ViTConfig(
        image_size=8,
        patch_size=4,
        num_channels=1,
        num_labels=10,
        initializer_range=0.2,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
    )
    arguments = transformers.TrainingArguments(
        options.output,
        use_cpu=True,  # without it, each rank trains its own model, as under torchrun
        per_device_train_batch_size=16,
        num_train_epochs=5,
        learning_rate=3e-3,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        transformers.ViTForImageClassification(config),
        arguments,
        train_dataset=train_set,
        compute_metrics=accuracy,
        callbacks=[KillOnce(options.kill_at)],
    )
    trainer.train()
    correct = trainer.evaluate(test_set)["eval_accuracy"]
    if trainer.is_world_process_zero():
        print(f"{arguments.world_size} ranks: {correct:.3f} of new digits classified correctly")


if __name__ == "__main__":
    main()
