"""``horarun --compress`` with programs that do not mention compression."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from fork_server import forked_python
from hosts import Hosts

pytest.importorskip("torch")
pytestmark = pytest.mark.cpu_bound

DEADLINE_S = 110
PRELUDE = """
import copy, os, sys, torch, torch.distributed as dist
import hora.torch as hvd
from torch.nn.parallel import DistributedDataParallel as DDP

def new_model():
    torch.manual_seed(0)
    return torch.nn.Linear(256, 256)

def loss_of(model, step=0):
    torch.manual_seed(10 * step + int(os.environ["RANK"]))
    return model(torch.randn(8, 256)).square().sum()

def gradient(model):
    loss_of(model).backward()
    return model.module.weight.grad
"""
MODELS = """
from hora.torch.distributed import compress_gradients
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

dist.init_process_group("gloo")
os.environ["HORA_REPLACE_GLOO"] = "0"
exact = gradient(DDP(new_model(), process_group=dist.new_group(backend="gloo")))

explicit = DDP(new_model())
compress_gradients(explicit, hvd.Int8())
compressed = gradient(explicit)
assert not torch.equal(compressed, exact)
assert torch.equal(gradient(DDP(new_model())), compressed)

copy.deepcopy(explicit)
wide = DDP(new_model().double())
wide(torch.ones(256).double()).sum().backward()

# After an overflow, a scaler lowers the scale to which the residuals refer.
scaled = DDP(new_model())
for factor in (1e6, float("inf"), 1):
    scaled.zero_grad()
    (loss_of(scaled) * factor).backward()
assert torch.equal(scaled.module.weight.grad, compressed)

with_hook = DDP(new_model())
with torch.no_grad():
    loss_of(with_hook)
with_hook.register_comm_hook(None, allreduce_hook)
assert torch.equal(gradient(with_hook), exact)

uneven = DDP(new_model())
with uneven.join():
    if dist.get_rank() == 0:
        gradient(uneven)
try:
    uneven.join(divide_by_initial_world_size=False)
except hvd.UsageError as error:
    print(error)

def reduced_by_optimizer(**options):
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters())
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    loss_of(model).backward()
    optimizer.step()
    return model.weight.grad

hvd.init()
default = reduced_by_optimizer(compression=hvd.Compression.none)
assert not torch.equal(default, exact)
assert torch.equal(default, reduced_by_optimizer(compression=hvd.Int8()))
reduced_by_optimizer(op=hvd.Adasum)

os.environ["HORA_COMPRESS"] = "auto"
hvd.shutdown()
gradient(DDP(new_model()))
"""


def reports(output):
    return re.findall(
        r"hora: HORA_COMPRESS=(\w+): the gradients of a (\w+) (?:model )?(.*)", output
    )


def test_codec_applies_where_the_program_has_chosen_nothing(tmp_path):
    options = "-H", "h1:1,h2:1", "--replace-gloo", "--compress", "Int8", "-x", "GLOO_SOCKET_IFNAME"
    with Hosts(2, tmp_path) as hosts:
        argv = hosts.horarun(*options, "--", sys.executable, "-c", PRELUDE + MODELS)
        code, out, err = hosts.run("h1", argv, DEADLINE_S, {"GLOO_SOCKET_IFNAME": "eth0"})
    assert code == 0, out + err
    assert out.count("a communication hook always divides by the initial size") == 2
    *found, automatic = reports(err)
    used, unused = "use Int8 between hosts", "are not compressed, because "
    assert [outcome for _, _, outcome in found] == [
        unused + "hora does not serve its process group. For Gloo, add --replace-gloo",
        unused + "it has its own communication hook",
        used,
        unused + "it has parameters of torch.float64",
        used,
        unused + "it has its own communication hook",
        used,
        used,
        unused + "it has its own compression",
        unused + "codecs need op=Average or op=Sum",
    ]
    assert automatic[:2] == ("auto", "DistributedDataParallel")


def test_variable_on_only_some_ranks_is_an_error():
    program = """
import os, torch.distributed as dist
os.environ["HORA_COMPRESS"] = "int8" * (os.environ["RANK"] == "1")
dist.init_process_group("hora")
dist.barrier()
"""
    argv = [forked_python(), "-m", "hora.launch", "-np", "2", sys.executable, "-c", program]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode != 0
    assert "rank 1 has HORA_COMPRESS=int8, but 1 rank(s) have another value" in done.stderr


ELASTIC = """
dist.init_process_group("hora")
model = DDP(new_model())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

@hvd.elastic.run
def train(state):
    for state.step in range(state.step, 6):
        state.commit()
        if (state.step, dist.get_rank()) == (3, 1) and not os.path.exists(sys.argv[1]):
            open(sys.argv[1], "w").close()
            os.kill(os.getpid(), 9)
        optimizer.zero_grad()
        loss_of(model, state.step).backward()
        optimizer.step()

train(hvd.elastic.TorchState(model, optimizer, step=0))
print("weights", model.module.weight.double().square().sum().item().hex())
"""


def test_replacement_rank_continues_with_its_residuals(tmp_path):
    def train():
        options = "-np 2 --min-np 2 --backend flat-tcp --compress onebit --"
        argv = [sys.executable, "-m", "hora.launch", *options.split(), sys.executable]
        argv += ["-c", PRELUDE + ELASTIC, str(tmp_path / "killed")]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "use OneBit between hosts" in done.stderr
        return re.findall(r"weights (\S+)", done.stdout)

    interrupted = train()
    assert (tmp_path / "killed").exists()
    assert interrupted == train() == interrupted[:1] * 2
