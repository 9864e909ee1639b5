"""Fine-tunes a small BERT with dropout, shuffling, gradient accumulation and evaluation.

Usage: fine_tuning.py FOLDER VARIANT [STEP ...]

Attempt n waits to be killed at the nth STEP. Each rank saves its final weights in FOLDER.
"""

import importlib
import os
import signal
import sys
from pathlib import Path

import torch
import transformers

STEPS_PER_EPOCH = 4
EPOCHS = 4
_BATCH = 2
_ACCUMULATION = 2


def make_model(folder):
    """Loads a model from a file with the names of the original BERT, such as LayerNorm.gamma."""
    config = transformers.BertConfig(
        vocab_size=50,
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=32,
        max_position_embeddings=8,
    )
    torch.manual_seed(0)
    weights = transformers.BertForSequenceClassification(config).state_dict()
    for new, old in (("Norm.weight", "Norm.gamma"), ("Norm.bias", "Norm.beta")):
        weights = {name.replace(new, old): weight for name, weight in weights.items()}
    source = folder / f"pretrained-{os.environ['RANK']}"
    config.save_pretrained(source)
    torch.save(weights, source / "pytorch_model.bin")
    model = transformers.BertForSequenceClassification.from_pretrained(source, use_kernels=False)
    torch.manual_seed(1 + int(os.environ["RANK"]))
    return model.train()


def make_data(size):
    tokens = torch.randint(50, (size, 8), generator=torch.Generator().manual_seed(size))
    return [{"input_ids": row, "labels": row[0] % 2} for row in tokens]


def training_data():
    return make_data(STEPS_PER_EPOCH * _ACCUMULATION * _BATCH * int(os.environ["WORLD_SIZE"]))


def report(step):
    attempt = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
    stops = sys.argv[3:]
    print(f"attempt {attempt} step {step}")
    if stops[attempt : attempt + 1] == [str(step)]:
        print(f"attempt {attempt} waits as {os.getpid()}")
        while True:
            signal.pause()


def train_with_transformers(folder):
    class Progress(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            report(state.global_step)

    model = make_model(folder)
    stopping = transformers.EarlyStoppingCallback(2, 100)  # stops after the third epoch
    arguments = transformers.TrainingArguments(
        folder / "checkpoints",
        use_cpu=True,
        num_train_epochs=EPOCHS,
        learning_rate=0.01,
        per_device_train_batch_size=_BATCH,
        gradient_accumulation_steps=_ACCUMULATION,
        eval_strategy="epoch",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        metric_for_best_model="loss",
    )
    transformers.Trainer(
        model,
        arguments,
        train_dataset=training_data(),
        eval_dataset=make_data(8),
        callbacks=[Progress(), stopping],
    ).train()
    return model


def train_with_lightning(folder, package, loader_class):
    lightning = importlib.import_module(package)

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model(folder)

        def training_step(self, batch, _):
            return self.model(**batch).loss

        def on_train_batch_end(self, _outputs, _batch, index):
            if (index + 1) % _ACCUMULATION == 0:
                report(self.global_step)

        def validation_step(self, batch, _):
            self.log("loss", self.model(**batch).loss, sync_dist=True)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
            # No loss improves by the threshold, so every epoch but the first halves the rate.
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(
                optimizer, factor=0.5, patience=0, threshold=0.99
            )
            return [optimizer], [{"scheduler": scheduler, "monitor": "loss"}]

    module = Classifier()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        max_epochs=EPOCHS,
        default_root_dir=folder,
        accumulate_grad_batches=_ACCUMULATION,
        logger=lightning.loggers.CSVLogger(folder),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = loader_class(training_data(), batch_size=_BATCH, shuffle=True)
    trainer.fit(module, loader, torch.utils.data.DataLoader(make_data(8), batch_size=_BATCH))
    return module.model


def main():
    folder = Path(sys.argv[1])
    variant = sys.argv[2]
    importlib.import_module(f"hora.recovery.{variant}")  # the added line
    if variant == "transformers":
        model = train_with_transformers(folder)
    elif variant == "lightning":
        model = train_with_lightning(folder, "lightning.pytorch", torch.utils.data.DataLoader)
    else:
        loaders = importlib.import_module("torchdata.stateful_dataloader")
        model = train_with_lightning(folder, variant, loaders.StatefulDataLoader)
    torch.save(model.state_dict(), folder / f"weights-{os.environ['RANK']}.pt")


if __name__ == "__main__":
    main()
