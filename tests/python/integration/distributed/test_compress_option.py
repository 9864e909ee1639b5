"""``horarun --compress`` with programs that do not mention compression."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from fork_server import forked_python
from hosts import network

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
gradient(DDP(torch.nn.Linear(256, 2)))
gradient(copy.deepcopy(DDP(new_model())))

# After an overflow, a scaler lowers the scale to which the residuals refer.
scaled = DDP(new_model())
for factor in (1e6, float("inf"), 1):
    scaled.zero_grad()
    (loss_of(scaled) * factor).backward()
assert torch.equal(scaled.module.weight.grad, compressed)

with_hook = DDP(new_model())
if dist.get_rank() == 0:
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


def run_on_two_hosts(program, folder):
    """Returns the output and the error output of a program that runs with the codec int8."""
    if reason := network.unavailable_reason():
        pytest.skip(reason)
    (script := folder / "program.py").write_text(PRELUDE + program)
    variables = {"HORA_REPLACE_GLOO": "1", "HORA_COMPRESS": "Int8"}
    paths = [Path(__file__).parents[2] / "support", *os.environ.get("PYTHONPATH", "").split(":")]
    variables["PYTHONPATH"] = ":".join(map(str, filter(None, paths)))
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.cluster", "2x1", script],
        cwd=Path(__file__).parents[4], env=os.environ | variables,
        capture_output=True, text=True, timeout=DEADLINE_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout, done.stderr


def test_codec_applies_where_the_program_has_chosen_nothing(tmp_path):
    out, err = run_on_two_hosts(MODELS, tmp_path)
    assert out.count("a communication hook always divides by the initial size") == 2
    *found, automatic = reports(err)
    used, unused = "use Int8 between hosts", "are not compressed, because "
    assert [outcome for _, _, outcome in found] == [
        unused + "hora does not serve its process group. For Gloo, add --replace-gloo",
        unused + "it has its own communication hook",
        used,
        unused + "it has parameters of torch.float64",
        unused + "it has no matrix with at least 1024 elements",
        unused + "it is a copy. Copy the inner module, and wrap that copy on all ranks",
        used,
        unused + "it has its own communication hook",
        used,
        used,
        unused + "it has its own compression",
        unused + "codecs need op=Average or op=Sum",
    ]
    assert automatic[:2] == ("auto", "DistributedDataParallel")


# Each function is one case, which both ranks run in order.
CASES = """
import gc
from hora import _core
from hora.torch.distributed.collectives import backend_of
from hora.torch.operations import auto_codec
from hora.torch.operations.codec_policy import residuals_of
from waiting import wait_until

dist.init_process_group("gloo")
hvd.init()
RANK = dist.get_rank()

def case(function):
    function()
    print("passed", function.__name__)

def use(codec):
    os.environ["HORA_COMPRESS"] = codec

def ddp():
    model = DDP(torch.nn.Linear(64, 64, bias=False))
    return model, torch.optim.SGD(model.parameters(), lr=1e-3)

def horovod():
    model = torch.nn.Linear(64, 64, bias=False)
    hvd.broadcast_parameters(model.state_dict(), 0)
    return model, hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-3))

def reduce(model, optimizer, *values):
    # The gradient of each pass is its value on rank 1, and 0 on rank 0.
    loss = (model(torch.eye(64)) * values[0] * RANK).sum()
    optimizer.zero_grad()
    loss.backward()
    for value in values[1:]:
        (model(torch.eye(64)) * value * RANK).sum().backward()
    getattr(optimizer, "synchronize", lambda: None)()
    return 2 * next(model.parameters()).grad.T

@case
def pass_or_copy_on_one_rank_does_not_mix_models():
    first = DDP(new_model())
    if RANK == 0:
        copy.deepcopy(first)(torch.ones(256))
    second = DDP(new_model())
    if RANK == 0:
        second(torch.ones(256))
    (first(torch.ones(256)).sum() - second(torch.ones(256)).sum()).backward()
    assert [round(each.module.weight.grad.mean().item(), 2) for each in (first, second)] == [1, -1]

@case
def skipped_bucket():
    net = torch.nn.ModuleList([torch.nn.Linear(600, 600), torch.nn.Linear(600, 600)])
    net.forward = net[0].forward
    model = DDP(
        net, find_unused_parameters=True, skip_all_reduce_unused_params=True, bucket_cap_mb=1
    )
    for size in (1e6, 1, 1):
        model.zero_grad()
        model(size * (1 + RANK) * torch.linspace(0, 1, 600)).sum().backward()
    assert (net[0].weight.grad - 1.5 * torch.linspace(0, 1, 600)).abs().max() < 0.02

@case
def residuals_are_freed_with_the_model():
    gc.collect()
    number = backend_of(dist.group.WORLD).number
    model = DDP(inner := new_model())
    gradient(model)
    assert residuals_of(number, "model.")
    del model
    gc.collect()
    # The completion thread may still refer to the hook.
    wait_until(lambda: not residuals_of(number, "model."), "the residuals to be freed")
    wait_until(lambda: not inner.weight._backward_hooks, "the hooks to be removed")

@case
def clipped_gradient_leaves_no_residual():
    for wrap in (ddp, horovod):
        for outliers in ([0], [5], [5, 6]):
            model, optimizer = wrap()
            for step in range(max(outliers) + 2):
                torch.manual_seed(step)
                value = torch.randn(64, 64) * (1e6 if step in outliers else 1)
                reduced = reduce(model, optimizer, value)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 100)
                optimizer.step()
            assert (reduced - value).abs().max() < 0.1, (wrap, outliers)

@case
def only_an_applied_step_leaves_a_residual():
    use("topk")
    zeros, ones = torch.zeros(64, 64), torch.ones(64, 64)
    for wrap, values in ((ddp, [ones]), (ddp, [ones, zeros]), (horovod, [ones])):
        for is_applied in (False, True):
            model, optimizer = wrap()
            for step in range(3):
                reduce(model, optimizer, *values)
                if step < 2 or is_applied:
                    optimizer.step()
            # With accumulation, the residual of the first pass must reach the second.
            assert len(values) == 1 or model.module.weight.grad.count_nonzero() > 60
            assert reduce(model, optimizer, zeros).any() == is_applied, (wrap, len(values))

@case
def auto_measures_once_in_the_constructor():
    use("auto")
    measure, counts = auto_codec._measure, []
    def favor_the_last(candidates):
        counts.append(len(candidates))
        return [10.0**-index for index, _ in enumerate(measure(candidates))]
    auto_codec._measure = favor_the_last
    model = DDP(new_model())
    assert counts == [2]
    if RANK == 0:
        loss_of(model)
    found = gradient(DDP(new_model()))
    inner, optimizer = horovod()
    reduce(inner, optimizer, torch.ones(64, 64))
    assert counts == [2] and optimizer.compression == hvd.Int8()
    use("int8")
    assert torch.equal(found, gradient(DDP(new_model())))

@case
def model_compiles_as_one_graph():
    torch._dynamo.config.optimize_ddp = "python_reducer"
    model = DDP(new_model())
    torch.compile(model, backend="eager", fullgraph=True)(torch.ones(256) * RANK).sum().backward()
    assert (model.module.weight.grad == 0.5).all()

dist.barrier()
"""


def test_programs_that_leave_the_usual_order(tmp_path):
    out, err = run_on_two_hosts(CASES, tmp_path)
    assert out.count("passed") == 2 * CASES.count("@case")
    assert "because it does not use DDP's reducer" in err
    assert "nothing was compressed" not in err


@pytest.mark.parametrize(
    "program",
    [
        "import hora; hora.init()",
        "import torch.distributed as dist; dist.init_process_group('gloo')",
        "import torch.distributed as dist; dist.init_process_group('hora')",
    ],
    ids=["arrays", "gloo", "hora"],
)
def test_job_without_a_model_says_that_it_has_compressed_nothing(program):
    argv = [forked_python(), "-m", "hora.launch", "-np", "1", "--compress", "int8", "--"]
    argv += [sys.executable, "-c", program]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("HORA_COMPRESS=int8: nothing was compressed, because") == 1


def test_variable_on_only_some_ranks_is_an_error():
    program = """
import os, torch.distributed as dist
os.environ["HORA_COMPRESS"] = "int8" if os.environ["RANK"] == "1" else ""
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
