"""What a new user does after the installation. tools/test_systems.sh runs this on each system."""

import json
import os
import platform
import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from support.network.hosts import Hosts, unavailable_reason

ROOT = Path(__file__).resolve().parents[2]
BIN = Path(sys.executable).parent
TIMEOUT_S = 400  # The first job compiles PyTorch's modules.
QUICKSTART = (ROOT / "docs/quickstart.md").read_text(encoding="utf-8")
ELASTIC = """
import os, pathlib, signal
import hora.torch as hvd, torch

def make():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

def step(model, optimizer, batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()

@hvd.elastic.run
def train(state):
    while state.step < len(batches):
        if state.step == 3 and hvd.rank() == 1 and not os.path.exists("killed"):
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        step(model, optimizer, batches[state.step].chunk(hvd.size())[hvd.rank()])
        state.step += 1
        state.commit()

hvd.init()
model, optimizer = make()
batches = torch.randn(6, 8, 4)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
train(hvd.elastic.TorchState(model, optimizer, step=0))
reference = make()
for batch in batches:
    step(*reference, batch)
torch.testing.assert_close(model.weight, reference[0].weight)
print("equal to one process")
"""

pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def on_one_host(*arguments):
    return run(BIN / "horarun", "-np", "2", *arguments)


def on_two_hosts(*arguments):
    assert not unavailable_reason()
    with Hosts(2, Path.cwd()) as hosts:
        return run(*hosts.command("h1", *hosts.horarun("-H", "h1:1,h2:1", *arguments)))


def loss_in(text):
    return float(re.search(r"\[0\] loss: (\S+)", text)[1])


def test_check_finds_the_expected_parts():
    parts = json.loads(run(BIN / "hora", "check", "--json"))["built"]
    built = [name for name, part in parts.items() if part["state"] == "ok"]
    print(
        f"tested system: Python {platform.python_version()}, PyTorch {version('torch')},",
        f"glibc {platform.libc_ver()[1]}; built: {' '.join(built)}",
    )
    assert {"core", *os.environ["TEST_BUILT_PARTS"].split()} <= set(built), parts


@pytest.mark.parametrize("launch", [on_one_host, on_two_hosts])
def test_quickstart_prints_the_documented_loss(launch):
    script = re.search(r"```python\n(.*?)```", QUICKSTART, re.DOTALL)[1]
    if "torch_operators" in os.environ["TEST_BUILT_PARTS"]:
        script += "total = torch.compile(lambda x: hvd.allreduce(x, op=hvd.Sum), "
        script += "fullgraph=True, backend='eager')\nassert total(torch.ones(1)) == 2\n"
    Path("train.py").write_text(script)
    assert loss_in(launch("train.py")) == pytest.approx(loss_in(QUICKSTART), abs=1e-5)


def test_digits_train_on_two_hosts_to_the_weights_of_one_process():
    backend = ["--backend", "gloo"] if "plugin_gloo" in os.environ["TEST_BUILT_PARTS"] else []
    output = on_two_hosts(*backend, str(ROOT / "examples/02_digits_mlp.py"), "--epochs", "2")
    assert float(re.search(r"largest parameter difference (\S+),", output)[1]) < 1e-5


def test_elastic_job_survives_a_killed_rank():
    Path("train.py").write_text(ELASTIC)
    assert on_one_host("--min-np", "2", "train.py").count("equal to one process") == 2
    assert Path("killed").exists()
