"""Fine-tunes a pretrained model with Transformers' Trainer. The script does not mention hora.

    fine_tune.py MODEL RESULT_FILE STEPS [TARGET_LOSS]

Only the rows of the embedding that a batch uses have a nonzero gradient.

Training ends after STEPS, or once the validation loss has reached TARGET_LOSS. Rank 0 writes the
steps, the seconds and the loss at that point to RESULT_FILE.
"""

import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import transformers

from benchmarks.goals.sentences import PACKAGES, labeled_sentences

VALIDATION_EXAMPLES = 256
TOKENIZER_OPTIONS = {"truncation": True, "padding": "max_length", "max_length": 20}


class StopAtLoss(transformers.TrainerCallback):
    """Records the last evaluation, and ends the training at the target loss."""

    def __init__(self, target: float) -> None:
        self.target = target
        self.start = 0.0
        self.result = {}

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.start = time.monotonic()

    def on_evaluate(self, _: Any, state: Any, control: Any, metrics: dict, **__: Any) -> None:
        seconds = time.monotonic() - self.start
        loss = metrics["eval_loss"]
        self.result = {"steps": state.global_step, "seconds": seconds, "loss": loss}
        control.should_training_stop |= loss <= self.target


def classification(model_name: str) -> tuple[Any, list[dict[str, Any]]]:
    """Returns a model and the examples from which it learns the package of a sentence."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_name)
    examples = [
        {**tokenizer(line, **TOKENIZER_OPTIONS), "label": label}
        for line, label in labeled_sentences()
    ]
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        model_name, num_labels=len(PACKAGES)
    )
    return model, examples


def main(model_name: str, result_file: str, steps: str, target: str = "0") -> None:
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    transformers.set_seed(0)
    model, examples = classification(model_name)
    stop = StopAtLoss(float(target))
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            use_cpu=True,
            ddp_backend="gloo",
            ddp_find_unused_parameters=False,
            per_device_train_batch_size=8,
            per_device_eval_batch_size=32,
            learning_rate=3e-4,
            lr_scheduler_type="constant",
            max_steps=int(steps),
            eval_strategy="steps",
            eval_steps=min(5, int(steps)),
            save_strategy="no",
            logging_strategy="no",
            disable_tqdm=True,
        )
        trainer = transformers.Trainer(
            model,
            arguments,
            train_dataset=examples[VALIDATION_EXAMPLES:],
            eval_dataset=examples[:VALIDATION_EXAMPLES],
            callbacks=[stop],
        )
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    if trainer.is_world_process_zero():
        Path(result_file).write_text(json.dumps(stop.result))


if __name__ == "__main__":
    main(*sys.argv[1:])
