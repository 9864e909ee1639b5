"""Trains a small BERT to predict which standard library package a code snippet comes from.

    pip install transformers scikit-learn
    horarun -np 2 python examples/09_text_classifier.py

The data is the source of Python's standard library and the model starts from random weights, so
nothing is downloaded. Evaluation is distributed too: each rank classifies part of the test set, and
the predictions are gathered into one report. The last line is a bag-of-words baseline.
"""

import random
import re
import sysconfig
from collections import Counter
from pathlib import Path

import hora.torch as hvd
import torch
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.metrics import classification_report
from sklearn.naive_bayes import MultinomialNB
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from transformers import BertConfig, BertModel

PACKAGES = (
    "asyncio", "ctypes", "email", "http", "idlelib", "importlib",
    "logging", "multiprocessing", "tkinter", "unittest", "urllib", "xml",
)  # fmt: skip
LINES, MAX_SAMPLES = 3, 1500  # lines per sample; samples per package
VOCAB_SIZE, MAX_LENGTH = 10_000, 24  # vocabulary size; tokens per sample
EPOCHS, BATCH_SIZE, LR = 2, 64, 5e-3

Texts = list[tuple[str, int]]


class Classifier(nn.Module):
    """BERT with mean pooling and a linear classification head."""

    def __init__(self, packages: int) -> None:
        super().__init__()
        config = BertConfig(
            vocab_size=VOCAB_SIZE + 2, max_position_embeddings=MAX_LENGTH,
            hidden_size=64, num_attention_heads=4, intermediate_size=128, num_hidden_layers=1,
            hidden_dropout_prob=0, attention_probs_dropout_prob=0,
        )  # fmt: skip
        self.bert = BertModel(config, add_pooling_layer=False)
        self.head = nn.Linear(config.hidden_size, packages)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        mask = tokens > 0
        output = self.bert(tokens, attention_mask=mask).last_hidden_state * mask[..., None]
        return self.head(output.sum(1) / mask.sum(1, keepdim=True))


def load_texts() -> tuple[list[str], Texts, Texts]:
    """Returns the package names and the training and test sets of (text, label) pairs."""
    library = Path(sysconfig.get_path("stdlib"))
    names = [name for name in PACKAGES if (library / name).is_dir()]
    texts, rng = [], random.Random(0)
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


def train(training: TensorDataset, packages: int) -> nn.Module:
    torch.manual_seed(1)
    model = Classifier(packages)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.AdamW(model.parameters(), LR, fused=True), model.named_parameters()
    )
    loader = hvd.DistributedDataLoader(training, BATCH_SIZE // hvd.size(), drop_last=True)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, LR, EPOCHS * len(loader))
    for epoch in range(1, EPOCHS + 1):
        for tokens, labels in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(tokens), labels)
            loss.backward()
            optimizer.step()
            scheduler.step()
        hvd.print_rank0(f"epoch {epoch}: loss {hvd.metric_average(loss):.3f}")
    return model.eval()


@torch.no_grad()
def classify(model: nn.Module, test: TensorDataset) -> torch.Tensor:
    """Classifies this rank's shard and returns the (label, prediction) rows of all ranks."""
    sampler = hvd.DistributedSampler(test, shuffle=False, even=False)
    output = [
        torch.stack([labels, model(tokens).argmax(1)], dim=1)
        for tokens, labels in DataLoader(test, 256, sampler=sampler)
    ]
    return hvd.allgather(torch.cat(output))


def naive_bayes_accuracy(training: Texts, test: Texts) -> float:
    """Returns the test accuracy of a bag-of-words naive Bayes classifier."""
    (texts, labels), (test_texts, test_labels) = (
        zip(*training, strict=True),
        zip(*test, strict=True),
    )
    counter = CountVectorizer(tokenizer=tokenize, token_pattern=None, lowercase=False)
    bayes = MultinomialNB().fit(counter.fit_transform(texts), labels)
    return bayes.score(counter.transform(test_texts), test_labels)


def main() -> None:
    hvd.init()
    names, training, test = load_texts()
    counts = Counter(word for text, _ in training for word in tokenize(text))
    vocab = {word: 2 + index for index, (word, _) in enumerate(counts.most_common(VOCAB_SIZE))}
    model = train(encode(training, vocab), len(names))
    labels, output = classify(model, encode(test, vocab)).T
    if hvd.rank() == 0:
        print(classification_report(labels, output, target_names=names, digits=3))
        print(f"counting words: {naive_bayes_accuracy(training, test):.3f}")


if __name__ == "__main__":
    main()
