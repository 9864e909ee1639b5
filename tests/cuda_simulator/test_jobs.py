"""Whole jobs on simulated GPUs: logs, killed ranks, lagging GPUs, and threads at process exit."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import cuda_simulator
from benchmarks.cluster.network import unavailable_reason

DEADLINE_S = 300
pytestmark = [pytest.mark.full, pytest.mark.timeout(DEADLINE_S + 30)]


def run(script: str, *launcher: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*launcher, sys.executable, "-c", script],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


ON_TWO_HOSTS = f"""
import sys; sys.path.append({str(Path(__file__).parents[1] / "python")!r})
import os, pytest, torch, torch.distributed as dist, cuda_simulator
from hora.torch.distributed.collectives import backend_of
from support.distributed.process_groups import place_on_hosts
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("hora")
rank, size = dist.get_rank(), dist.get_world_size()
place_on_hosts(pytest.MonkeyPatch(), rank, size)

def uses_only_nccl():
    group, values = dist.new_group(), torch.ones(1, device="cuda")
    dist.all_reduce(values, group=group)
    assert values.item() == size
    return backend_of(group).device_group is not None
"""


@pytest.mark.allow_stderr("sent between hosts by NCCL")
def test_group_between_hosts_uses_nccl_and_warns_once_unless_tls_is_requested():
    script = """
os.environ.update(HORA_DATA_PLANE="tls", HORA_GPU_BACKEND="prefer-nccl")
model = DistributedDataParallel(torch.nn.Linear(2, 2), process_group=dist.new_group())
model(torch.ones(2)).sum().backward()
assert "hora.torch_patches.nccl_launches" not in sys.modules
torch.cuda.set_device(rank)
assert "hora.torch_patches.nccl_launches" in sys.modules
assert not uses_only_nccl() and cuda_simulator.count_work()["nccl_calls"] == 0
os.environ["HORA_GPU_BACKEND"] = "nccl"
with pytest.raises(RuntimeError, match="NCCL cannot encrypt GPU tensors between hosts"):
    uses_only_nccl()
print("end of TLS", file=sys.stderr, flush=True)
del os.environ["HORA_DATA_PLANE"], os.environ["HORA_GPU_BACKEND"]
os.environ.update(NCCL_NET_PLUGIN="none", NCCL_IB_DISABLE="1")
assert uses_only_nccl() and uses_only_nccl()
"""
    result = run(ON_TWO_HOSTS + script, "horarun", "-np", "2")
    assert result.returncode == 0, result.stderr
    marker, line = re.findall(r"^\[0\]!? (end of TLS|.*warning: .*)", result.stderr, re.MULTILINE)
    assert marker == "end of TLS" and "not encrypted" in line and "--data-plane tls" in line
    assert line.endswith(
        "can also be faster than NCCL's TCP transport; `hora test --gpu` times both"
    )
    assert result.stderr.count("warning:") == 1


def on_ethernet(folder: Path) -> list[str]:
    """Returns a command prefix under which the loopback interface seems to be a physical card."""
    unshare = ["unshare", "--map-root-user", "--mount"]
    if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot create a mount namespace")
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("staging needs two cores")
    (folder / "net/lo/device").mkdir(parents=True)
    (folder / "net/lo/speed").write_text("1000\n")
    (folder / "cpuinfo").write_text(Path("/proc/cpuinfo").read_text().replace(" hypervisor", ""))
    mounts = 'mount --bind "$0/net" /sys/class/net && mount --bind "$0/cpuinfo" /proc/cpuinfo'
    only_tcp = ["NCCL_SOCKET_IFNAME=lo", "NCCL_NET_PLUGIN=none", "NCCL_IB_DISABLE=1"]
    return [*unshare, "sh", "-c", f'{mounts} && exec "$@"', str(folder), "env", *only_tcp]


@pytest.mark.extended
@pytest.mark.allow_stderr("sent between hosts by NCCL")
def test_group_on_ethernet_stages_only_allreduce_and_broadcast(tmp_path):
    script = Path(__file__).with_name("ethernet_program.py").read_text()
    result = run(ON_TWO_HOSTS + script, *on_ethernet(tmp_path), "horarun", "-np", "2")
    assert result.returncode == 0, result.stderr
    partial, whole = re.findall(r"warning: (.*)", result.stderr)
    assert "other calls, such as all_gather" in partial and "not encrypted" in partial
    assert whole.startswith("GPU tensors are sent") and "can also be faster" in whole


@pytest.mark.allow_stderr("share a GPU")
def test_group_between_hosts_stages_on_all_ranks_if_two_share_a_gpu():
    script = "torch.cuda.set_device(0); assert not uses_only_nccl()"
    result = run(ON_TWO_HOSTS + script, "horarun", "-np", "3", CUDA_SIMULATOR_DEVICES="1")
    assert result.returncode == 0 and "share a GPU" in result.stderr, result.stderr
    assert "call hvd.set_device()" in result.stderr


@pytest.mark.parametrize(
    ("preparation", "expected"),
    [
        ("", "rank"),
        ("torch.cuda.set_device(2 - rank)", "2 - rank"),
        ("torch.ones(1, device=f'cuda:{2 - rank}')", "2 - rank"),
    ],
    ids=["default", "selected", "used"],
)
def test_object_arrives_on_the_gpu_of_the_rank_before_any_gpu_operation(preparation, expected):
    script = f"""
import torch, hora.torch as hvd

hvd.init()
rank = hvd.rank()
{preparation}
own = torch.ones(1, device=f"cuda:{{{expected}}}") if rank == 0 else None
assert hvd.broadcast_object(own, 0).device.index == {expected}
assert [gpu for gpu in range(3) if torch.cuda.max_memory_allocated(gpu)] == [{expected}]
"""
    result = run(script, "horarun", "-np", "3", CUDA_SIMULATOR_DEVICES="3")
    assert result.returncode == 0, result.stderr


@pytest.mark.allow_stderr("without the rank-local state", "may be invalid")
def test_replacement_in_a_ddp_job_selects_its_gpu_before_it_joins(tmp_path):
    script = """
import os, torch, torch.distributed as dist, hora.torch as hvd

dist.init_process_group("hora")
assert hvd.device().index == dist.get_rank()
device = hvd.set_device(1 - hvd.local_rank())
is_replacement = os.path.exists(os.environ["MARKER"])

@hvd.elastic.run
def train(state):
    if is_replacement:
        print(hvd.device(), torch.cuda.current_device())
    elif hvd.rank() == 1:
        os.mkdir(os.environ["MARKER"])
        os.kill(os.getpid(), 9)
    dist.all_reduce(torch.ones(1, device=device))

train(hvd.elastic.TorchState())
"""
    horarun = "horarun", "-np", "2", "--min-np", "2", "--no-prefix"
    result = run(script, *horarun, MARKER=str(tmp_path / "killed"))
    assert (result.returncode, result.stdout) == (0, "cuda:0 0\n"), result.stderr


def test_local_rank_names_the_only_gpu_of_a_rank_as_in_accelerate():
    script = """
import os, torch, torch.distributed as dist

index = int(os.environ["LOCAL_RANK"])
dist.init_process_group("hora")
model = torch.nn.Linear(1, 1, bias=False).cuda()
wrapped = torch.nn.parallel.DistributedDataParallel(model, device_ids=[index], output_device=index)
wrapped(torch.tensor([float(index)])).backward()
dist.barrier(device_ids=[index])
assert model.weight.grad.item() == 0.5
dist.destroy_process_group()
"""
    horarun = "horarun", "-np", "2", "--gpus-per-rank", "1", "--gpu-backend", "staged"
    result = run(script, *horarun, CUDA_VISIBLE_DEVICES="0,1")
    assert result.returncode == 0, result.stderr


def test_rank_draws_its_own_numbers_on_a_gpu_that_is_not_the_current_one():
    script = """
import torch, hora.torch as hvd
from hora.torch.elastic.state.random_state import get_random_state, set_random_state

def draw(*shape):
    return torch.rand(shape, device=hvd.device()).cpu()

class Noise:
    def __getitem__(self, index):
        return draw(3)

hvd.init()
hvd.set_seed(0)
torch.ones(1).to(hvd.device())
assert torch.cuda.current_device() == 0
inside = hvd.data_parallel(lambda x: draw(*x.shape))(torch.ones(6, 3))
(loaded,) = hvd.parallel_loader(torch.utils.data.DataLoader(Noise(), 6, sampler=range(6)))
assert len(inside.unique()) == len(loaded.unique()) == 18
committed, outside = get_random_state(), draw(3).tolist()
assert hvd.allgather_object(outside) == [outside] * 3
set_random_state(committed)
assert draw(3).tolist() == outside
"""
    result = run(script, "horarun", "-np", "3", CUDA_SIMULATOR_DEVICES="3")
    assert result.returncode == 0, result.stderr


def test_nccl_starts_on_a_stack_of_8_mib_if_the_default_is_smaller():
    script = """
import torch, cuda_simulator, hora.torch as hvd

hvd.init()
hvd.allreduce(torch.ones(1, device=hvd.set_device())).item()
print(cuda_simulator.nccl_start_stack_bytes())
"""
    result = run(script, "sh", "-c", 'ulimit -s 2048; exec "$@"', "sh", HORA_NCCL_SINGLE_RANK="1")
    assert result.returncode == 0, result.stderr
    assert int(result.stdout) >= 8 << 20


# --- Horovod scripts ---


def test_horovod_example_learns(tmp_path):
    example = Path(__file__).parents[2] / "examples/17_horovod_gpu.py"
    arguments = ("--epochs", "2", "--fp16-allreduce", "--checkpoint", tmp_path / "model")
    result = subprocess.run(
        ["horarun", "--horovod", "-np", "2", sys.executable, example, *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0 and "warning" not in result.stderr, result.stderr
    assert float(result.stdout.split()[-1]) > 0.8
    assert len(torch.load(tmp_path / "model", map_location="cpu")) == 4


def test_all_ranks_raise_if_nccl_fails_to_start_on_one():
    script = """
import os, torch, cuda_simulator, horovod.torch as hvd

hvd.init()
torch.cuda.set_device(hvd.local_rank())
if hvd.rank() == 1:
    cuda_simulator.fail_nccl_start()
try:
    hvd.allreduce(torch.ones(4, device="cuda"))
except hvd.HorovodInternalError as error:
    print("raised:", error)
"""
    result = run(script, "horarun", "--horovod", "-np", "2")
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("raised: NCCL, rank 1 (cuda:1)") == 2, result.stdout


@pytest.mark.extended
def test_error_of_a_missing_nccl_network_names_the_variables_and_not_a_shared_gpu():
    script = """
import pytest, torch, hora.torch as hvd

hvd.init()
with pytest.raises(hvd.HoraError, match="invalid usage.*check the NCCL_ variables") as raised:
    hvd.allreduce(torch.ones(1, device=hvd.set_device()))
assert "one GPU" not in str(raised.value)
"""
    result = run(script, NCCL_NET="IB", HORA_NCCL_SINGLE_RANK="1")
    assert result.returncode == 0, result.stderr


# --- hora test ---


@pytest.mark.extended
def test_survivor_of_the_self_test_catches_the_loss_of_a_rank_on_its_gpu():
    task = json.dumps({"part": "death", "gpu": True, "shares_gpu": True})
    worker = [sys.executable, "-m", "hora.cli.self_test.worker", task]
    result = subprocess.run(
        ["horarun", "-np", "2", "--no-prefix", *worker],
        env=os.environ | {"CUDA_SIMULATOR_DEVICES": "1"},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    (message,) = map(json.loads, result.stdout.splitlines())
    assert message["kind"] == "survivor" and message["failed_ranks"] == [1], result.stderr
    assert "share a GPU" not in result.stderr


def test_self_test_runs_two_ranks_on_nccl_and_kills_one_if_there_is_one_gpu():
    result = subprocess.run(
        ["hora", "test", "--gpu", "--seconds", "1", "--json"],
        env=os.environ | {"CUDA_SIMULATOR_DEVICES": "1"},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    report = json.loads(result.stdout)
    assert report["ranks"] == 2 and report["warnings"] == []  # a fallback to staging would warn
    assert {part["state"] for part in report["parts"].values()} == {"passed"}
    assert report["parts"].keys() >= {"PyTorch's NCCL", "a dying rank"}


@pytest.mark.allow_stderr("sent between hosts by NCCL")
def test_self_test_times_both_transports_between_hosts_and_then_restores_the_default(tmp_path):
    if reason := unavailable_reason():
        pytest.skip(reason)
    (tmp_path / "rank.py").write_text("""
import hora.torch as hvd
from hora.cli.self_test import gpu_checks, worker
from hora.diagnosis.report import own_report

def record_backend(step, device, calls):
    step()
    backends.append(own_report()["groups"][0]["gpu_backend"].partition(":")[0])
    return 1.0

backends = []
gpu_checks._WIDTH = 16
worker.MAX_BYTES = 1024
worker._seconds_per_call = record_backend
hvd.init()
worker.measure(hvd.set_device())
assert backends == ["NCCL", "staging through host memory", "NCCL", "NCCL"], backends
""")
    result = subprocess.run(
        [sys.executable, "-m", "benchmarks.cluster", "2x1", tmp_path / "rank.py"],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert re.findall(r"(\w+)_step_ms", result.stdout) == ["nccl", "staged"]


def test_self_test_passes_although_nccl_starts_slowly():
    cuda_simulator.delay_nccl_start(12)
    result = subprocess.run(
        ["hora", "test", "--gpu", "-np", "2", "--seconds", "1", "--json"],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    parts = json.loads(result.stdout)["parts"]
    assert {part["state"] for part in parts.values()} == {"passed"}
    assert parts.keys() >= {"mixed precision", "a late rank"}
    assert re.search(r"a training step in [\d.]+ ms, with DDP in [\d.]+ ms", result.stdout)


def test_gpu_is_polled_rarely_while_no_thread_waits():
    script = """
import time, torch, cuda_simulator, hora.torch as hvd

hvd.init()
values = torch.ones(4, device=hvd.set_device())
hvd.allreduce_(values)
with cuda_simulator.held(torch.cuda.current_stream()):
    handle = hvd.allreduce_async_(values)
    hvd.barrier()
    start, before = time.monotonic(), cuda_simulator.count_queries()
    time.sleep(0.5)  # the length of the measurement
    rate = (cuda_simulator.count_queries() - before) / (time.monotonic() - start)
while not handle.done():  # completes without a waiting thread
    time.sleep(0.01)
if hvd.rank() == 0:
    print(rate)
"""
    result = run(script, "horarun", "-np", "2", "--no-prefix", HORA_GPU_ASYNC_COMPLETION="0")
    assert result.returncode == 0, result.stderr
    assert float(result.stdout) < 600  # a few queries every 10 ms


# --- Killed ranks ---

TRAINING = Path(__file__).with_name("killed_rank_program.py").read_text()


@pytest.mark.parametrize(("ranks", "backend"), [(3, "nccl"), (2, "staged")])
@pytest.mark.allow_stderr("may be invalid")
def test_training_with_a_killed_rank_equals_an_uninterrupted_run(tmp_path, ranks, backend):
    horarun = ("horarun", "-np", str(ranks), "--min-np", str(ranks), "--no-prefix")
    variables = {"MARKER": str(tmp_path / "killed"), "HORA_GPU_BACKEND": backend}
    interrupted = run(TRAINING, *horarun, **variables)
    assert interrupted.returncode == 0 and "SIGKILL" in interrupted.stderr, interrupted.stderr
    weights = torch.tensor(json.loads(interrupted.stdout))
    torch.testing.assert_close(weights, train_in_one_process(ranks))


@pytest.mark.extended
def test_group_on_pytorchs_nccl_names_a_killed_rank():
    script = f"""
import sys; sys.path.append({str(Path(__file__).parents[1] / "python")!r})
import os, signal, pytest, torch, torch.distributed as dist
from hora.diagnosis.report import own_report
from hora.errors import PeerFailedError
from support.jobs.waiting import wait_until

dist.init_process_group("hora")
torch.cuda.set_device(dist.get_rank())
values = torch.ones(1, device="cuda")
dist.all_reduce(values)
dist.barrier()
if dist.get_rank() == 1:
    dist.recv(torch.ones(1), 0)  # rank 0 has left the barrier
    os.kill(os.getpid(), signal.SIGKILL)
dist.isend(torch.ones(1), 1)
wait_until(lambda: own_report()["groups"][0]["has_failed"], "the loss of rank 1")
for call in (dist.all_reduce, lambda tensor: dist.send(tensor, 1)):
    with pytest.raises(PeerFailedError, match="rank 1") as raised:
        call(values)
    assert raised.value.ranks == (1,) and isinstance(raised.value, dist.DistNetworkError)
print("raised", flush=True)
dist.distributed_c10d._abort_process_group()
"""
    result = run(script, "horarun", "-np", "2", "--grace-period", "120")
    assert "raised" in result.stdout, result.stderr
    assert re.search(r"warning: .*PyTorch's NCCL backend that need rank 1 cannot", result.stderr)


@pytest.mark.allow_stderr("may be invalid")
def test_new_rank_gets_the_buckets_of_an_added_group_and_keeps_the_bits(tmp_path):
    script = Path(__file__).with_name("added_group_program.py").read_text()
    variables = {"MARKER": str(tmp_path / "killed"), "HORA_STALL_ABORT_SECONDS": "60"}
    result = run(script, "horarun", "-np", "3", "--min-np", "3", **variables)
    assert result.returncode == 0 and "SIGKILL" in result.stderr, result.stderr
    assert "stalled:" not in result.stderr and result.stdout.count("equal: True") == 3


def test_killed_rank_aborts_nccl_while_all_threads_are_blocked_in_the_driver():
    script = """
import os, signal, time, torch, cuda_simulator, hora.torch as hvd

hvd.init()
values = torch.ones(4, device=hvd.set_device())
pids = hvd.allgather_object(os.getpid())
hvd.allreduce_(values).tolist()
if hvd.rank() == 1:
    cuda_simulator.hold(torch.cuda.current_stream())
hvd.allreduce_(values)
if hvd.rank() == 1:
    signal.pause()
waits = cuda_simulator.count_work()["host_waits"]
cuda_simulator.block_queries()
while cuda_simulator.count_work()["host_waits"] == waits:  # until the progress thread is blocked
    time.sleep(0.01)
try:
    os.kill(pids[1], signal.SIGKILL)
    torch.cuda.synchronize()
except hvd.PeerFailedError as error:
    print("raised:", error)
"""
    result = run(script, "horarun", "-np", "2", "--grace-period", "30")
    assert re.search("raised: .*rank 1.* may be invalid", result.stdout), result.stderr


STOPPED_AFTER_ITS_CALL = """
import os, signal, torch, cuda_simulator, hora.torch as hvd

hvd.init()
values = torch.ones(4, device=hvd.set_device())
pids = hvd.allgather_object(os.getpid())
hvd.allreduce_(values).tolist()
if hvd.rank() == 1:
    cuda_simulator.hold(torch.cuda.current_stream())
    hvd.allreduce_async_(values)
    hvd.barrier()
    os.kill(os.getpid(), signal.SIGSTOP)
    os._exit(0)
try:
    handle = hvd.allreduce_async_(values)
    hvd.barrier()
    handle.wait().tolist()
except hvd.StallError as error:
    print(f"late rank {error.late_rank}: {error}", flush=True)
os.kill(pids[1], signal.SIGCONT)
"""


@pytest.mark.parametrize("is_async", [pytest.param("1", marks=pytest.mark.extended), "0"])
@pytest.mark.allow_stderr("may be invalid")
def test_warning_and_error_name_a_rank_that_stops_after_it_has_enqueued(is_async):
    horarun = ("horarun", "-np", "2", "--stall-warning", "2", "--stall-abort", "7")
    result = run(STOPPED_AFTER_ITS_CALL, *horarun, HORA_GPU_ASYNC_COMPLETION=is_async)
    stopped = "Rank 1 on .* is stopped by a signal"
    assert re.search(f"an operation on the GPU has waited .* {stopped}", result.stderr), (
        result.stderr
    )
    assert re.search(f"late rank 1: .*the GPU timed out.* {stopped}", result.stdout), result.stdout


def test_exit_on_the_thread_of_autograd_is_reported_with_its_status():
    script = """
import sys, torch, hora.torch as hvd

hvd.init()
model = torch.nn.Linear(4, 1, device=hvd.set_device())
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
loss = model(torch.ones(4, device="cuda")).sum()
if hvd.rank() == 1:
    loss.register_hook(lambda _: sys.exit(3))
loss.backward()
optimizer.step()
"""
    result = run(script, "horarun", "-np", "2", "--grace-period", "30")
    assert result.returncode == 3 and "rank 1 ended with exit code 3" in result.stderr, (
        result.stderr
    )
    assert "finished its loop" not in result.stderr


def train_in_one_process(ranks: int, steps: int = 4) -> torch.Tensor:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(steps):
        optimizer.zero_grad()
        model(
            torch.arange(ranks)[:, None] + torch.full((1, 4), float(step))
        ).square().mean().backward()
        optimizer.step()
    return model.weight.detach()


# --- GPUs that lag behind their hosts ---

LAGGING = Path(__file__).with_name("lagging_gpu_program.py").read_text()

SAVE_AT_THE_END = """
for step in range(4):
    train_step(step, lags=is_last and step == 3)
if is_last:
    {then}
if hvd.rank() == 0:
    torch.save(model.weight.cpu(), path)
"""

# Without a shared snapshot, as after the loss of a host, each rank resumes from its own commit.
COMMIT_EACH_STEP = """
import signal

state = hvd.elastic.TorchState(model, optimizer, step=0)
state.keep_per_rank("model", "optimizer")

@hvd.elastic.run
def train(state):
    if state.step:  # after the recovery
        return
    while state.step < 2:
        dies = is_last and state.step == 1
        if dies:
            after(1, os.kill, os.getpid(), signal.SIGKILL)
        train_step(state.step, lags=dies)
        state.step += 1
        if hvd.rank() == 0:
            torch.save(model.weight.cpu(), path + ".own")
        state.commit()

train(state)
if hvd.rank() == 0:
    torch.save((state.step, model.weight.cpu()), path)
"""


def test_rank_that_exits_waits_for_its_gpu(tmp_path):
    script = LAGGING + SAVE_AT_THE_END.format(then="after(3, finish_kernel)")
    result = run(script, "horarun", "-np", "2", FILE=str(tmp_path / "weight"))
    assert result.returncode == 0, result.stderr
    torch.testing.assert_close(torch.load(tmp_path / "weight"), train_in_one_process(2))


def test_rank_raises_instead_of_saving_the_result_of_an_aborted_allreduce(tmp_path):
    script = LAGGING + SAVE_AT_THE_END.format(then="after(1, os._exit, 0)")
    result = run(script, "horarun", "-np", "2", FILE=str(tmp_path / "weight"))
    assert not (tmp_path / "weight").exists()
    assert result.returncode != 0
    assert re.search("PeerFailedError: .*rank 1.* may be invalid", result.stderr), result.stderr


@pytest.mark.allow_stderr("without the rank-local state", "may be invalid")
def test_elastic_job_neither_saves_nor_commits_a_step_whose_allreduce_was_aborted(tmp_path):
    horarun = ("horarun", "-np", "3", "--min-np", "2")
    result = run(LAGGING + COMMIT_EACH_STEP, *horarun, FILE=str(tmp_path / "state"))
    assert result.returncode == 0 and "SIGKILL" in result.stderr, result.stderr
    expected = train_in_one_process(3, steps=1)
    torch.testing.assert_close(torch.load(tmp_path / "state"), (1, expected))
    torch.testing.assert_close(torch.load(tmp_path / "state.own"), expected)


TRAINER = Path(__file__).with_name("aborted_trainer_program.py").read_text()


@pytest.mark.allow_stderr(r"rank 0 \(pid \d+\) died: .* NCCL backend that need rank 0")
def test_trainer_does_not_commit_a_step_whose_allreduce_was_aborted():
    horarun = ("horarun", "-np", "2", "--no-prefix", "--max-restarts", "1", "--commit-steps", "1")
    result = run(TRAINER, *horarun, TORCH_NCCL_ASYNC_ERROR_HANDLING="2")
    assert (result.returncode, result.stdout) == (0, "2.0\n"), result.stderr
    assert "PyTorch's NCCL backend has failed on rank 0" in result.stderr


# --- Process exit. The engine is never shut down, so its threads run until the process exits. ---

PREAMBLE = """
import atexit, sys, threading, time

@atexit.register  # registered before hora is imported, so it runs after hora's exit hooks
def after_hora():
    last_of_all()

last_of_all = lambda: None
import torch
from hora import _core
from hora.core import exit_hooks
import hora.torch as hvd

hvd.init()
atexit.unregister(exit_hooks.shutdown_engine)
operand = torch.ones(4, device="cuda")

def gather(name):
    return _core.submit(name, operand, None, _core.Options(_core.ALLGATHER))
"""

EXIT_DURING_ALLOCATION = """
inside, ending, empty = threading.Event(), threading.Event(), torch.empty

def main_runs_python():
    return threading.main_thread().ident in sys._current_frames()

def allocate(*args, **kwargs):
    inside.set()
    assert ending.wait(30)
    deadline = time.monotonic() + 30
    while main_runs_python() and time.monotonic() < deadline:
        time.sleep(0.001)
    tensor = empty(*args, **kwargs)
    print("allocated", flush=True)
    return tensor

torch.empty = allocate
handle = gather("last")
assert inside.wait(30)
atexit.register(ending.set)  # last, so it runs first
"""

ALLOCATE_AFTER_EXIT_HOOKS = """
gather("first").wait()

def last_of_all():
    try:
        gather("late").wait()
    except Exception as error:
        print(f"{type(error).__name__}: {error}", flush=True)
"""


def test_exit_waits_for_allocation_in_progress():
    result = run(PREAMBLE + EXIT_DURING_ALLOCATION)
    assert (result.returncode, result.stdout) == (0, "allocated\n"), result.stderr


@pytest.mark.allow_stderr("aborted: out of memory: .* Python is shutting down")
def test_allocation_after_exit_hooks_fails():
    result = run(PREAMBLE + ALLOCATE_AFTER_EXIT_HOOKS)
    assert result.returncode == 0 and "Python is shutting down" in result.stdout, result.stderr


@pytest.mark.parametrize("differs", [False, True])
def test_check_of_the_last_divided_call_decides_the_exit_status(differs):
    script = f"""
import atexit, torch, hora.torch as hvd
atexit.register(print, "exit hook")
hvd.init()
hvd.set_device()
hvd.data_parallel(torch.sin)(torch.arange(8.0).roll(hvd.rank() * {differs}).cuda())
"""
    result = run(script, "horarun", "-np", "2")
    assert result.returncode == differs, result.stderr
    assert ("argument args[0] has other values on rank 1" in result.stderr) == differs
    assert "exit hook" in result.stdout
