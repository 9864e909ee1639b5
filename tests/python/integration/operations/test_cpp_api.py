"""C++ programs that are compiled against the installed package. See also test_launchers.py."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.jobs import launched
from support.package import manual
from support.package.cpp_programs import compile_program

pytestmark = pytest.mark.extended

if not shutil.which("c++"):
    pytest.skip("no C++ compiler", allow_module_level=True)

DEADLINE_S = 200
GUIDE = "docs/guides/cpp.md"
SCENARIOS = ("collectives", "groups", "asynchronous", "own_rank", "cancellation", "signals")
ERROR_SCENARIOS = ("invalid_arguments", "mismatches", "timeouts", "aborts", "exceptions")


def run_job(*argv) -> str:
    env = {"HORA_RENDEZVOUS_DIR": os.environ["HORA_RENDEZVOUS_DIR"]}
    return launched.run(*argv, env=env, timeout_s=DEADLINE_S).stdout


def run(*argv, **options) -> str:
    """Returns the output of a command that must succeed."""
    done = subprocess.run(
        argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return compile_program("ranks", tmp_path_factory.mktemp("cpp"))


@pytest.fixture(autouse=True)
def _environment(monkeypatch, tmp_path):
    monkeypatch.setenv("HORA_RENDEZVOUS_DIR", str(tmp_path / "jobs"))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def check_passed(output: str, *host_sizes: int) -> None:
    places = [(local, size) for size in host_sizes for local in range(size)]
    assert sorted(re.findall(r"passed: .*", output)) == [
        f"passed: {rank} of {len(places)}, local {local} of {size}"
        for rank, (local, size) in enumerate(places)
    ]


def start_slurm_task(argv, rank: int, size: int, **variables: str) -> subprocess.Popen[str]:
    """Starts a rank with srun's variables. Unlike a launcher, the test never ends the others."""
    values = {"JOB_ID": os.getpid(), "STEP_ID": 0, "NODEID": 0, "PROCID": rank, "LOCALID": rank}
    values |= {"NTASKS": size, "STEP_NUM_TASKS": size, "STEP_TASKS_PER_NODE": size}
    env = os.environ | {f"SLURM_{name}": str(value) for name, value in values.items()} | variables
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(argv, env=env, text=True, **pipes)


def output_of(task: subprocess.Popen[str]) -> str:
    try:
        return task.communicate(timeout=DEADLINE_S)[0]
    finally:
        task.kill()


def test_a_program_without_launcher_is_one_rank(program):
    check_passed(run(program, *SCENARIOS, "rejoins"), 1)


@pytest.mark.parametrize("scenario", [*SCENARIOS, *ERROR_SCENARIOS, "forks", "rejoins"])
@pytest.mark.allow_stderr("an exception has destroyed the Work")
def test_horarun(program, scenario):
    check_passed(run_job("-np", "3", program, scenario), 3)


@pytest.mark.parametrize("setting", ["GLIBCXX_USE_CXX11_ABI=0", "GLIBCXX_DEBUG"])
def test_a_program_with_another_abi_does_not_link(setting, tmp_path, capfd):
    with pytest.raises(subprocess.CalledProcessError):
        compile_program("launched", tmp_path, f"-D_{setting}")
    tag = "compiled_with_" + setting.replace("=", "_")
    assert re.search(rf"undefined (reference|symbol).*{tag}", capfd.readouterr().err)


@pytest.mark.allow_stderr("an exception has destroyed the Work")
def test_horarun_on_two_hosts(program, two):
    argv = two.horarun("-H", "h1:2,h2:1", program, *SCENARIOS, *ERROR_SCENARIOS, "rejoins")
    code, out, err = two.run("h1", argv, DEADLINE_S)
    assert code == 0, out + err
    check_passed(out, 2, 1)


@pytest.fixture
def port():
    """A port that this test reserves, and on which a rank can listen with SO_REUSEADDR."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield reservation.getsockname()[1]


def test_init_with_options_forms_a_job_beside_that_of_the_launcher(program, port, monkeypatch):
    monkeypatch.setenv("ADDRESS", f"localhost:{port}")
    check_passed(run_job("-np", "3", program, "own_launcher"), 3)


def test_ranks_that_alternate_between_two_hosts(program, two):
    job = {"WORLD_SIZE": "4", "MASTER_ADDR": two.address("h1"), "MASTER_PORT": "29510"}
    ranks = [
        two.start(host, [program, *SCENARIOS], job | {"RANK": str(rank)})
        for rank, host in enumerate(["h1", "h2"] * 2)
    ]
    assert [output_of(rank) for rank in ranks] == [
        f"passed: {rank} of 4, local {rank // 2} of 2\n" for rank in range(4)
    ]


def test_the_death_of_a_rank_fails_only_its_groups(program):
    tasks = [start_slurm_task([program, "rank_dies"], rank, 3) for rank in range(3)]
    outputs = {rank: output_of(tasks[rank]) for rank in (0, 2, 1)}
    assert [task.returncode for task in tasks] == [0, -signal.SIGKILL, 0], outputs


def test_an_invalid_variable_fails_init_on_all_ranks(program):
    values = ["1024", "many"]
    tasks = [start_slurm_task([program], r, 2, HORA_CACHE_CAPACITY=values[r]) for r in range(2)]
    for task in tasks:
        assert re.match(r"Init failed: .*HORA_CACHE_CAPACITY.*many", output_of(task))


def test_init_names_a_missing_rank_and_leaves_no_file(program, tmp_path):
    task = start_slurm_task([program], 0, 2, HORA_START_TIMEOUT_SECONDS="1")
    assert re.match(r"Init failed: .*missing ranks: \[1\]", output_of(task))
    assert not list((tmp_path / "jobs").iterdir())


_PYTHON_RANK = """
import numpy as np, hora
hora.init()
total = hora.allreduce(np.ones((2, 3), np.float32), name="matrix", op=hora.Sum)
assert total.tolist() == [[2, 3, 4], [5, 6, 7]]
assert hora.allgather(np.array([hora.rank()])).tolist() == [0, 1]
hora.broadcast(np.array([42]), root_rank=hora.rank())
hora.barrier()
"""


@pytest.mark.parametrize("cpp_rank", [0, 1])
def test_a_job_mixes_cpp_and_python_ranks(program, cpp_rank):
    choose = f'[ "$RANK" = {cpp_rank} ] && exec "$0" beside_python; exec "$1" -c "$2"'
    output = run_job("-np", "2", "sh", "-c", choose, program, sys.executable, _PYTHON_RANK)
    assert f"passed: {cpp_rank} of 2" in output


_PYTHON_AND_CPP = """
import ctypes, sys
{start}
argv = (ctypes.c_char_p * 3)(b"", b"collectives", b"groups")
for _ in range(2):
    assert ctypes.CDLL(sys.argv[1]).RunInPython(3, argv) == 0
    {collective}
"""
_HOROVOD = {"start": "import hora; hora.init()", "collective": "hora.barrier()"}
_DISTRIBUTED = {
    "start": "import torch.distributed as dist; dist.init_process_group('hora')",
    "collective": "dist.barrier()",
}
_TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python")


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    return compile_program("ranks", tmp_path_factory.mktemp("library"), "-fPIC", link=["-shared"])


@pytest.mark.cpu_bound
@pytest.mark.parametrize("api", [_HOROVOD, _DISTRIBUTED], ids=["horovod", "distributed"])
@pytest.mark.parametrize(
    "launcher",
    [
        (*launched.HORARUN, "-np", "2"),
        pytest.param((*_TORCHRUN, "--nproc-per-node", "2"), marks=pytest.mark.extended),
    ],
    ids=["horarun", "torchrun"],
)
def test_cpp_starts_in_a_process_in_which_python_has_initialized(library, launcher, api):
    pytest.importorskip("torch")
    output = run(*launcher, sys.executable, "-c", _PYTHON_AND_CPP.format(**api), library)
    assert output.count("passed: 0 of 2, local 0 of 2") == output.count("passed: 1 of 2") == 2


@pytest.mark.cpu_bound
def test_libtorch(tmp_path):
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        pytest.skip("PyTorch is not installed")
    torch = Path(spec.origin).parent
    includes = [f"-isystem{torch}/include{folder}" for folder in ("", "/torch/csrc/api/include")]
    libraries = [f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib", "-ltorch_cpu", "-lc10"]
    program = compile_program("torch_ranks", tmp_path, *includes, link=libraries)
    check_passed(run_job("-np", "2", program, "tensors", "optimizer"), 2)


@pytest.mark.basic
@pytest.mark.torch_independent
def test_the_guide_builds_and_runs_its_program(tmp_path):
    examples = "".join(path.read_text() for path in (manual.ROOT / "examples/cpp").glob("*.cc"))
    for block in manual.ALL:
        if block.language not in ("cpp", "cmake"):
            continue
        if file := re.match(r"(//|#) (\S+)\n", block.text):
            (tmp_path / file[2]).write_text(block.text)
        else:
            assert " ".join(block.text.split()) in " ".join(examples.split()), str(block)
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    commands = " && ".join(manual.commands("cpp")[GUIDE])
    assert "the last sum is 6" in run("bash", "-c", commands, cwd=tmp_path, env=env)
