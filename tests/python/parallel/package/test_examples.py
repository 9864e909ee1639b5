"""Tests that the multi-rank examples produce the results that they describe."""

from __future__ import annotations

import re
import runpy
import sys
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("the examples create their data on the CPU"),
]

EXAMPLES = Path(__file__).parents[4] / "examples"


@pytest.fixture(scope="module")
def digits():
    """Loads the digits dataset directly, because importing scikit-learn is slower than training."""
    found = find_spec("sklearn")
    if found is None or found.origin is None:
        pytest.skip("needs the digits dataset of scikit-learn")
    path = Path(found.origin).parent / "datasets" / "data" / "digits.csv.gz"
    rows = numpy.loadtxt(path, delimiter=",")
    return SimpleNamespace(data=rows[:, :-1], target=rows[:, -1].astype(int))


@pytest.fixture
def run_example(hvd, digits, capsys, monkeypatch):
    """Runs an example and returns the numbers that rank 0 prints."""
    stub = SimpleNamespace(load_digits=lambda: digits, __spec__=find_spec("sklearn"))
    for name in ("sklearn", "sklearn.datasets"):
        monkeypatch.setitem(sys.modules, name, stub)

    def run(name):
        runpy.run_path(str(EXAMPLES / name), run_name="__main__")
        printed = hvd.broadcast_object(capsys.readouterr().out, root_rank=0)
        return [float(number) for number in re.findall(r"(?<![\w.])\d+\.\d+(?:e-\d+)?", printed)]

    return run


def test_hello(hvd, run_example):
    total = sum(range(1, hvd.size() + 1))
    assert run_example("01_hello.py") == [1, 10, total, 10 * total]


def test_two_groups(hvd, run_example):
    diloco, baseline = run_example("03_two_groups.py")
    assert diloco <= baseline + 0.01
    for ranks in ([0], [1]):
        hvd.remove_process_set(hvd.ProcessSet(ranks))


def test_uneven_data(run_example):
    with_weights, without = run_example("04_uneven_data.py")
    assert with_weights <= 1e-6
    assert without >= 0.01


@pytest.mark.extended
def test_slow_network(run_example):
    uncompressed, int8, int4, top_k = run_example("05_slow_network.py")[::3]  # skip MB and seconds
    assert uncompressed >= 0.9
    assert min(int8, int4) >= uncompressed - 0.01
    assert top_k >= uncompressed - 0.1


def test_rare_classes(run_example):
    with_weights, without = run_example("06_rare_classes.py")
    assert with_weights >= without + 0.4


@pytest.mark.extended
def test_image_files(run_example, monkeypatch):
    pytest.importorskip("PIL")
    monkeypatch.setattr(sys, "argv", ["21_image_files.py", "--epochs=2"])
    first_loss, _, last_loss, accuracy = run_example("21_image_files.py")
    assert last_loss < first_loss
    assert accuracy >= 80


@pytest.mark.usefixtures("servers")
@pytest.mark.extended
def test_straggler(run_example):
    numbers = run_example("08_straggler.py")
    _, async_accuracy, shares_accuracy = numbers[::3]
    sync_rate, async_rate, _ = numbers[1::3]
    sync_percent, _, shares_percent = numbers[2::3]  # of the samples, on the straggler
    assert min(async_accuracy, shares_accuracy) >= 0.85
    assert async_rate >= 1.5 * sync_rate
    assert shares_percent <= 0.75 * sync_percent


@pytest.mark.extended
def test_character_gpt(run_example):
    loss, bigram_loss = run_example("10_character_gpt.py")[-2:]
    assert loss <= bigram_loss - 0.1


def test_ddp_and_fsdp(hvd, run_example):
    numbers = run_example("11_ddp_and_fsdp.py")
    for expected, results in ((1, numbers[:4]), (1 / hvd.size(), numbers[4:])):
        first_loss, last_loss, difference, fraction = results
        assert last_loss <= first_loss / 4
        assert difference <= 1e-5
        assert fraction == pytest.approx(expected, abs=0.01)


@pytest.mark.ranks(4)
def test_hybrid(hvd, run_example):
    first_loss, last_loss, difference, fraction = run_example("07_hybrid.py")
    assert last_loss <= first_loss / 4
    assert difference <= 1e-5
    assert fraction <= 0.51
    for ranks in ([0, 1], [2, 3], [0, 2], [1, 3]):
        hvd.remove_process_set(hvd.ProcessSet(ranks))
