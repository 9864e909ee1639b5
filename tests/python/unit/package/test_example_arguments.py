"""Tests the command-line validation of the examples."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[4] / "examples"


@pytest.mark.parametrize("option", ["--epochs", "--batch-size"])
@pytest.mark.parametrize("word", ["0", "-1", "few"])
def test_counts_must_be_positive(hvd, monkeypatch, capsys, option, word):
    pytest.importorskip("sklearn")
    parse = runpy.run_path(str(EXAMPLES / "02_digits_mlp.py"))["parse_arguments"]
    monkeypatch.setattr(sys, "argv", ["02_digits_mlp.py", f"{option}={word}"])
    with pytest.raises(SystemExit):
        parse()
    assert f"argument {option}: '{word}' is not a positive integer" in capsys.readouterr().err
