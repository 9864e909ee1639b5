"""The digits example over network namespaces: all ranks end with identical, correct weights."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hora import _core
from support.jobs.fork_server import forked_python
from support.network.hosts import Hosts

pytest.importorskip("torch")
pytest.importorskip("sklearn")

from support.training.digits import check_training, training_words

DEADLINE_S = 300
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]
GLOO = Path(_core.__file__).with_name("hora_gloo.so")


@pytest.fixture(scope="module")
def four(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with Hosts(4, tmp_path_factory.mktemp("four")) as hosts:
        yield hosts


@pytest.mark.parametrize(
    ("hosts", "backends"),
    [
        ("h1:2,h2:2", ["tcp", "tcp/auth", "gloo", "flat-tcp"]),
        ("h1:2,h2:1", ["tcp", "flat-tcp/auth"]),
        ("h1:1,h2:1,h3:1,h4:1", ["tcp", "gloo/auth"]),
    ],
    ids=["two hosts", "unequal hosts", "four hosts"],
)
def test_all_ranks_end_with_identical_correct_weights(four, tmp_path, hosts, backends):
    if not GLOO.exists():  # Debian: libgloo-dev
        backends = [backend for backend in backends if "gloo" not in backend]
    argv = ("-H", hosts, "-x", "OMP_NUM_THREADS=1", "--")
    launcher = four.horarun(*argv, *training_words(tmp_path, *backends, python=forked_python()))
    code, out, err = four.run("h1", launcher, DEADLINE_S)
    assert code == 0, out + err
    check_training(tmp_path, sum(int(host.split(":")[1]) for host in hosts.split(",")), *backends)


def test_gan_on_four_hosts_ends_with_the_weights_of_one_process(four, tmp_path):
    import torch
    from sklearn.datasets import load_digits

    images = torch.from_numpy(load_digits().data[: 28 * 64] / 16)
    torch.save(images, tmp_path / "digits.pt")
    script = [forked_python(), str(Path(__file__).with_name("digits_gan.py")), str(tmp_path)]
    launcher = four.horarun("-H", "h1:1,h2:1,h3:1,h4:1", "-x", "OMP_NUM_THREADS=1", "--", *script)
    for command in ([*launcher, "hora"], [*script, "plain"]):
        code, out, err = four.run("h1", command, DEADLINE_S)
        assert code == 0, out + err
        assert "Warning" not in out + err
    expected, samples = torch.load(tmp_path / "plain.pt")
    for rank in range(4):
        torch.testing.assert_close(torch.load(tmp_path / f"{rank}.pt")[0], expected)
    # An untrained generator's pixels are about 0.5, which is 0.3 from the mean image.
    assert (samples.mean(0) - images.mean(0)).abs().mean() < 0.15


@pytest.mark.slow
@pytest.mark.timeout(1230)
@pytest.mark.parametrize("case", ["default", "fullgraph", "varying"])
@pytest.mark.parametrize("model", ["gpt", "resnet18"])
def test_split_model_ends_with_the_weights_of_the_plain_compiled_one(four, tmp_path, model, case):
    import torch

    script = [sys.executable, str(Path(__file__).with_name("compiled_training.py"))]
    launcher = four.horarun("-H", "h1:1,h2:1", "-x", "OMP_NUM_THREADS=1", "--", *script)
    code, out, err = four.run("h1", [*launcher, str(tmp_path), model, case], 1200)
    assert code == 0, out + err
    initial, plain, split = torch.load(tmp_path / "0.pt")
    assert torch.equal(split, torch.load(tmp_path / "1.pt")[2])
    error = (split - plain).norm() / (plain - initial).norm()
    print(f"the weights differ by {error:.1e} of their update")
    assert error < 0.01  # a missing rank or part gives about 1
