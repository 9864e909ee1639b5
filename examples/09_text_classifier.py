"""Trains BERT to predict which standard library package a code snippet comes from.

    pip install transformers scikit-learn
    horarun -np 2 python examples/09_text_classifier.py
    horarun -np 2 python examples/09_text_classifier.py --model bert-base-cased

The data is the source of Python's standard library. By default, a small BERT starts from random
weights, so nothing is downloaded. --model fine-tunes a pretrained model from the Hugging Face Hub
or from a directory instead. bert-base-cased has 440 MB, and a step takes seconds on a CPU.
Add --samples 128 to try a few steps, which are too few for a useful accuracy.

This is the example of wrap_loader, with which the whole loop runs on one part of each batch. The
ranks therefore need their own seeds for dropout. For a new script, follow 20_language_model.py,
which uses data_parallel.

Evaluation is distributed too: each rank classifies part of the test set, and the predictions are
gathered into one report. The last line is a bag-of-words baseline.
"""

import argparse
import math
import random
import re
import sysconfig
from collections import Counter
from pathlib import Path

import hora.torch as hvd
import torch
from safetensors import SafetensorError
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.metrics import classification_report
from sklearn.naive_bayes import MultinomialNB
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, BertConfig, BertModel

PACKAGES = (
    "asyncio", "ctypes", "email", "http", "idlelib", "importlib",
    "logging", "multiprocessing", "tkinter", "unittest", "urllib", "xml",
)  # fmt: skip
LINES = 3  # lines per sample
MAX_SAMPLES = 1500  # samples per package
VOCAB_SIZE = 10_000
MAX_LENGTH = 24  # tokens per sample
EPOCHS = 2
BATCH_SIZE = 64
LR = 5e-3
PRETRAINED_MAX_LENGTH = 48  # a pretrained tokenizer splits words into pieces
PRETRAINED_LR = 5e-5

Texts = list[tuple[str, int]]


class Classifier(nn.Module):
    """BERT with mean pooling and a linear classification head."""

    def __init__(self, packages: int) -> None:
        super().__init__()
        config = BertConfig(
            vocab_size=VOCAB_SIZE + 2,
            max_position_embeddings=MAX_LENGTH,
            hidden_size=64,
            num_attention_heads=4,
            intermediate_size=128,
            num_hidden_layers=1,
            hidden_dropout_prob=0,
            attention_probs_dropout_prob=0,
        )
        self.bert = BertModel(config, add_pooling_layer=False)
        self.head = nn.Linear(config.hidden_size, packages)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        mask = tokens > 0
        output = self.bert(tokens, attention_mask=mask).last_hidden_state * mask[..., None]
        return self.head(output.sum(1) / mask.sum(1, keepdim=True))


class PretrainedClassifier(nn.Module):
    """A pretrained model with a new classification head, and its tokenizer."""

    def __init__(self, name: str, packages: int) -> None:
        super().__init__()
        self.model = AutoModelForSequenceClassification.from_pretrained(
            name, num_labels=packages, ignore_mismatched_sizes=True
        ).float()
        self.tokenizer = AutoTokenizer.from_pretrained(name)
        # Without the tokenizer's files, Transformers creates one that has only special tokens.
        if len(self.tokenizer) <= len(self.tokenizer.all_special_tokens):
            raise ValueError("the tokenizer has no vocabulary")
        if self.tokenizer.pad_token_id is None:
            raise ValueError("the tokenizer has no padding token")

    def encode(self, texts: Texts) -> TensorDataset:
        tokens = self.tokenizer(
            [text for text, _ in texts],
            padding=True,
            truncation=True,
            max_length=PRETRAINED_MAX_LENGTH,
            return_tensors="pt",
        )
        return TensorDataset(tokens.input_ids, torch.tensor([package for _, package in texts]))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.model(tokens, attention_mask=tokens != self.tokenizer.pad_token_id).logits


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--model", help="name or directory of a pretrained model to fine-tune")
    parser.add_argument("--epochs", type=int, default=EPOCHS, help="number of epochs (%(default)s)")
    parser.add_argument(
        "--batch-size", type=int, default=BATCH_SIZE, help="global batch size (%(default)s)"
    )
    parser.add_argument(
        "--lr", type=float, help=f"peak learning rate ({LR}, or {PRETRAINED_LR} with --model)"
    )
    parser.add_argument("--samples", type=int, help="limit of the training and test sets (none)")
    args = parser.parse_args()
    if args.lr is None:
        args.lr = LR if args.model is None else PRETRAINED_LR
    for name in ("epochs", "batch_size", "lr", "samples"):
        value = getattr(args, name)
        if value is not None and not 0 < value < math.inf:
            parser.error(f"argument --{name.replace('_', '-')}: {value} is not a positive number")
    return args


def load_pretrained(name: str, packages: int) -> PretrainedClassifier:
    try:
        return PretrainedClassifier(name, packages)
    except (OSError, ValueError, SafetensorError) as error:
        reason = str(error).strip().partition("\n")[0]
        raise SystemExit(
            f"cannot load --model {name!r}: {reason}\n"
            "Pass the name of a text encoder on the Hugging Face Hub, such as bert-base-cased, "
            "or a directory with a model and its tokenizer."
        ) from None


def load_texts() -> tuple[list[str], Texts, Texts]:
    """Returns the package names and the training and test sets of (text, label) pairs."""
    library = Path(sysconfig.get_path("stdlib"))
    names = [name for name in PACKAGES if (library / name).is_dir()]
    texts = []
    rng = random.Random(0)
    for label, name in enumerate(names):
        files = [path.relative_to(library / name) for path in (library / name).rglob("*.py")]
        sources = [
            (library / name / file).read_text("utf-8")
            for file in sorted(files)
            if "test/" not in file.as_posix()
        ]
        lines = list(dict.fromkeys(line.strip() for line in "\n".join(sources).splitlines()))
        snippets = ["\n".join(lines[i : i + LINES]) for i in range(0, len(lines), LINES)]
        snippets = [text for text in snippets if tokenize(text)]
        texts += [(text, label) for text in rng.sample(snippets, min(MAX_SAMPLES, len(snippets)))]
    rng.shuffle(texts)
    return names, texts[len(texts) // 5 :], texts[: len(texts) // 5]


def tokenize(text: str) -> list[str]:
    return re.findall(r"\w+", text)


def encode(texts: Texts, vocab: dict[str, int]) -> TensorDataset:
    """Converts texts to token IDs. ID 0 is padding and ID 1 is an unknown token."""
    tokens = torch.zeros(len(texts), MAX_LENGTH, dtype=torch.int64)
    for row, (text, _) in zip(tokens, texts, strict=True):
        output = [vocab.get(word, 1) for word in tokenize(text)[:MAX_LENGTH]]
        row[: len(output)] = torch.tensor(output)
    return TensorDataset(tokens, torch.tensor([package for _, package in texts]))


def train(model: nn.Module, training: TensorDataset, args: argparse.Namespace) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), args.lr, fused=True)
    optimizer = hvd.wrap_optimizer(optimizer, model)
    loader = DataLoader(training, args.batch_size, shuffle=True, drop_last=True)
    loader = hvd.wrap_loader(loader, optimizer)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, args.lr, args.epochs * len(loader))
    model.train()
    for epoch in range(1, args.epochs + 1):
        total = 0.0
        for tokens, labels in loader:
            optimizer.zero_grad()
            scores, all_labels = loader.gather(model(tokens), labels, with_grad=True)
            loss = nn.functional.cross_entropy(scores, all_labels)
            loss.backward()
            optimizer.step()
            scheduler.step()
            total += loss.item()
        hvd.print_rank0(f"epoch {epoch}: loss {total / len(loader):.3f}")


@torch.no_grad()
def classify(model: nn.Module, test: TensorDataset) -> torch.Tensor:
    """Returns a (label, prediction) row for each sample. Each rank classifies its part."""
    model.eval()
    loader = hvd.wrap_loader(DataLoader(test, 256))
    rows = [
        loader.gather(torch.stack([labels, model(tokens).argmax(1)], dim=1))
        for tokens, labels in loader
    ]
    return torch.cat(rows)


def naive_bayes_accuracy(training: Texts, test: Texts) -> float:
    """Returns the test accuracy of a bag-of-words naive Bayes classifier."""
    texts, labels = zip(*training, strict=True)
    test_texts, test_labels = zip(*test, strict=True)
    counter = CountVectorizer(tokenizer=tokenize, token_pattern=None, lowercase=False)
    bayes = MultinomialNB().fit(counter.fit_transform(texts), labels)
    return bayes.score(counter.transform(test_texts), test_labels)


def main() -> None:
    args = parse_arguments()
    hvd.init()
    names, training, test = load_texts()
    training = training[: args.samples]
    test = test[: args.samples]
    if args.batch_size > len(training):
        raise SystemExit(
            f"--batch-size {args.batch_size} exceeds the {len(training)} training samples"
        )
    torch.manual_seed(1 + hvd.rank())  # gives each rank its own dropout masks
    if args.model is None:
        counts = Counter(word for text, _ in training for word in tokenize(text))
        vocab = {word: 2 + index for index, (word, _) in enumerate(counts.most_common(VOCAB_SIZE))}
        model = Classifier(len(names))
        train_set = encode(training, vocab)
        test_set = encode(test, vocab)
    else:
        model = load_pretrained(args.model, len(names))
        train_set = model.encode(training)
        test_set = model.encode(test)
    train(model, train_set, args)
    labels, output = classify(model, test_set).T
    if hvd.rank() == 0:
        report = classification_report(
            labels, output, labels=range(len(names)), target_names=names, digits=3, zero_division=0
        )
        print(report)
        print(f"counting words: {naive_bayes_accuracy(training, test):.3f}")


if __name__ == "__main__":
    main()
