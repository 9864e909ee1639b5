"""The text classifier example, from random weights and from a pretrained model."""

from __future__ import annotations

import os
import re
import runpy
import string
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from regression import DEADLINE_S, EXAMPLES, HORARUN, needs

pytestmark = [pytest.mark.full, needs("transformers", "sklearn")]

EXAMPLE = str(EXAMPLES / "09_text_classifier.py")


@pytest.fixture(scope="module")
def example() -> dict[str, Any]:
    return runpy.run_path(EXAMPLE)


@pytest.fixture
def pretrained(tmp_path: Path) -> Path:
    """Returns a directory with a tiny BERT whose tokens are letters."""
    from transformers import BertConfig, BertModel

    letters = [prefix + letter for prefix in ("", "##") for letter in string.ascii_lowercase]
    vocab = ["[UNK]", "[PAD]", "[CLS]", "[SEP]", "[MASK]", *letters]
    (tmp_path / "vocab.txt").write_text("\n".join(vocab))
    config = BertConfig(
        vocab_size=len(vocab),
        pad_token_id=1,
        hidden_size=32,
        num_attention_heads=2,
        intermediate_size=32,
        num_hidden_layers=1,
        initializer_range=0.2,
    )
    torch.manual_seed(0)
    BertModel(config).save_pretrained(tmp_path)
    return tmp_path


def run_offline(*options: str) -> str:
    """Runs the example on two ranks, and returns its stdout and stderr."""
    done = subprocess.run(
        [*HORARUN, EXAMPLE, *options],
        env=os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_default_model_beats_the_baseline() -> None:
    printed = run_offline()
    accuracy, baseline = (
        float(re.search(rf"{label}:? +([\d.]+)", printed)[1])
        for label in ("accuracy", "counting words")
    )
    assert accuracy >= baseline >= 0.6


def test_fine_tuning_reduces_the_loss(pretrained: Path) -> None:
    printed = run_offline(
        f"--model={pretrained}", "--samples=16", "--batch-size=16", "--epochs=40", "--lr=0.01"
    )
    losses = [float(loss) for loss in re.findall(r"epoch \d+: loss ([\d.]+)", printed)]
    assert len(losses) == 40
    assert losses[-1] < losses[0] / 2
    assert "classifier.weight" in printed  # Transformers reports the new head
    assert "DivergenceWarning" not in printed
    assert re.search(r"weighted avg.* 16$", printed, re.M)


def test_pretrained_weights_are_loaded(example: dict[str, Any], pretrained: Path) -> None:
    from safetensors.torch import load_file

    name = "embeddings.word_embeddings.weight"
    loaded = example["load_pretrained"](str(pretrained), 3).model.bert.get_parameter(name)
    assert torch.equal(loaded, load_file(pretrained / "model.safetensors")[name])


def test_padding_does_not_change_a_prediction(example: dict[str, Any], pretrained: Path) -> None:
    model = example["load_pretrained"](str(pretrained), 3).eval()
    plain = model.encode([("import os", 0)]).tensors[0]
    padded = model.encode([("import os", 0), ("a long text " * 99, 1)]).tensors[0]
    torch.testing.assert_close(model(padded)[:1], model(plain))


@pytest.mark.parametrize("name", ["config.json", "model.safetensors", "vocab.txt"])
def test_missing_file(example: dict[str, Any], pretrained: Path, name: str) -> None:
    (pretrained / name).unlink()
    with pytest.raises(SystemExit, match=r"cannot load --model .*\nPass the name"):
        example["load_pretrained"](str(pretrained), 3)


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("model.safetensors", "", "header"),
        ("tokenizer_config.json", '{"pad_token": null}', "no padding token"),
    ],
)
def test_unusable_file(
    example: dict[str, Any], pretrained: Path, name: str, content: str, reason: str
) -> None:
    (pretrained / name).write_text(content)
    with pytest.raises(SystemExit, match=f"cannot load --model .*: .*{reason}"):
        example["load_pretrained"](str(pretrained), 3)


@pytest.mark.parametrize("option", ["--epochs=0", "--batch-size=0", "--samples=-1", "--lr=nan"])
def test_numbers_must_be_positive(
    example: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    option: str,
) -> None:
    monkeypatch.setattr(sys, "argv", [EXAMPLE, option])
    with pytest.raises(SystemExit):
        example["parse_arguments"]()
    assert f"{option.replace('=', ': ')} is not a positive number" in capsys.readouterr().err
