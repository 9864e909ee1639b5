"""Runs the digits example on the ranks of a test and checks the result.

Every rank runs ``training_words(folder, "tcp", "gloo")``, which trains once per backend. Then
``check_training(folder, ranks, "tcp", "gloo")`` compares the parameters saved in the folder.
"""

from __future__ import annotations

import argparse
import functools
import importlib.util
import json
import sys
from pathlib import Path
from typing import Any

import numpy
import torch

EXAMPLE = Path(__file__).parents[4] / "examples" / "02_digits_mlp.py"
TOLERANCE = 1e-5
_SETTINGS = {"epochs": 2, "batch_size": 64, "lr": 0.05, "momentum": 0.9, "seed": 1}

_PROGRAM = str(Path(__file__).with_name("digits_program.py"))


def training_words(folder: Path, *configs: str, python: str = sys.executable) -> list[str]:
    """Returns the command of a rank, which saves its parameters in ``folder``.

    The rank trains once for each of ``configs``: "BACKEND" or "BACKEND/DATA_PLANE".
    """
    from sklearn.datasets import load_digits

    digits = load_digits()
    numpy.savez(folder / "digits.npz", data=digits.data, target=digits.target)
    return [python, _PROGRAM, str(EXAMPLE), str(folder), json.dumps(_SETTINGS), *configs]


def check_training(folder: Path, ranks: int, *configs: str) -> None:
    """Asserts that all ranks are bit-identical and close to single-process training."""
    for config in configs:
        name = config.replace("/", "-")
        assert len(list(folder.glob(f"{name}.*.pt"))) == ranks, config
        first = torch.load(folder / f"{name}.0.pt")
        for rank in range(1, ranks):
            other = torch.load(folder / f"{name}.{rank}.pt")
            same = [
                torch.equal(actual, expected) for actual, expected in zip(first, other, strict=True)
            ]
            assert all(same), f"rank {rank} over {config}"
        for actual, expected in zip(first, _reference_parameters(), strict=True):
            assert float((actual - expected).abs().max()) <= TOLERANCE, config


@functools.cache
def _reference_parameters() -> list[torch.Tensor]:
    """Returns the parameters that one process reaches without hora."""
    spec = importlib.util.spec_from_file_location("digits_example", EXAMPLE)
    assert spec and spec.loader
    example: Any = importlib.util.module_from_spec(spec)
    sys.modules["digits_example"] = example
    spec.loader.exec_module(example)
    torch.set_num_threads(1)
    outcome = example.train_alone(argparse.Namespace(**_SETTINGS))
    return [parameter.detach() for parameter in outcome.model.parameters()]
