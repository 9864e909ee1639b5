"""Runs the README's commands, with real training scripts, in the environment of this interpreter.

`make release` runs this file with each package that it has installed.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "python"))
from support.package import manual

# Rank r has the gradient r + 1, so one step changes the weight by the mean over the ranks.
STEP = """
model(torch.full((1, 1), rank + 1.0)).sum().backward()
optimizer.step()
assert abs(layer.weight.item() + (size + 1) / 2) < 1e-6, layer.weight
os.write(1, f"trained on {size} ranks\\n".encode())
"""
LAYER = """
import os, torch
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
optimizer = torch.optim.SGD(layer.parameters(), lr=1)
"""
GLOO = f"""{LAYER}
import sys, torch.distributed as dist
dist.init_process_group("gloo")
assert "hora._core" in sys.modules, "the group runs on Gloo"
rank, size = dist.get_rank(), dist.get_world_size()
model = torch.nn.parallel.DistributedDataParallel(layer)
{STEP}
dist.destroy_process_group()
"""
HOROVOD = f"""{LAYER}
import horovod.torch as hvd
hvd.init()
rank, size, model = hvd.rank(), hvd.size(), layer
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
{STEP}
"""
HORA = f"""{LAYER}
import hora.torch as hvd
hvd.init()
rank, size, model = hvd.rank(), hvd.size(), layer
optimizer = hvd.wrap_optimizer(optimizer, model)
{STEP}
"""


def readme_commands():
    blocks = [each for each in manual.ALL if (each.page, each.language) == ("README.md", "console")]
    lines = [line.removeprefix("$ ") for block in blocks for line in block.text.splitlines()]
    # The installation of the package takes the place of the commands that build a clone.
    # test_manual_hosts.py runs the command for two hosts, and test_manual_commands.py verifies.
    omitted = ("pip install", "make ", "horarun -H", "hora verify")
    return [line for line in lines if line and not line.startswith(omitted)]


def script_for(command):
    if "--horovod" in command:
        return HOROVOD
    return GLOO if "--replace-gloo" in command else HORA


def run(command, folder):
    (folder / "train.py").write_text(script_for(command))
    path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
    done = subprocess.run(
        ["bash", "-ec", command],
        cwd=folder,
        env={"PATH": path, "HOME": str(folder)},
        text=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=300,
        check=False,
    )
    has_trained = "trained on" in done.stdout and "trained on 1 " not in done.stdout
    if done.returncode or ("train.py" in command and not has_trained):
        sys.exit(f"The README's command failed: {command}\n{done.stdout}")
    print(f"  passed: {command}", flush=True)


def main():
    commands = readme_commands()
    assert commands, "the README has no commands"
    with tempfile.TemporaryDirectory() as folder:
        for command in commands:
            run(command, Path(folder))


if __name__ == "__main__":
    main()
