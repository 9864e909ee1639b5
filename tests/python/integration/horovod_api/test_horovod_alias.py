"""Scripts written for Horovod, run unchanged: real jobs of ``horarun --horovod``."""

from __future__ import annotations

import cProfile
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from hora.horovod.objects import with_copy_of
from hora.launch.options.horovod_variables import python_path_with_alias
from support.jobs import launched
from support.jobs.fork_server import forked_python

pytest.importorskip("torch")

DEADLINE_S = 300  # for a whole job, start-up of torch included
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

MNIST = Path(__file__).with_name("mnist_program.py").read_text()

IMPORTS = Path(__file__).with_name("imports_program.py").read_text()


def run(*argv: str, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    dropped = ("HOROVOD_", "HORA_")
    environ = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    return subprocess.run(
        [sys.executable, "-m", *argv],
        cwd=cwd,
        env=environ | {"OMP_NUM_THREADS": "1"} | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A directory with the scripts and a fake installed horovod, which must be shadowed."""
    (tmp_path / "train.py").write_text(MNIST)
    (tmp_path / "imports.py").write_text(IMPORTS)
    real = tmp_path / "site" / "horovod"
    real.mkdir(parents=True)
    (real / "__init__.py").write_text("raise ImportError('the installed horovod')\n")
    return tmp_path


def python_path(folder: Path) -> str:
    return os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), str(folder / "site")])


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """Runs the tutorial on two ranks with a timeline. Returns its directory and output."""
    folder = tmp_path_factory.mktemp("trained")
    (folder / "train.py").write_text(MNIST)
    options = ("--timeline-filename", "trace.json", "--timeline-mark-cycles")
    argv = ("--horovod", "-np", "2", *options, "train.py", "--epochs", "2")
    done = launched.run(*argv, cwd=folder, python=forked_python(), timeout_s=DEADLINE_S)
    assert done.stderr == ""
    return folder, done.stdout


@pytest.mark.basic
def test_tutorial_trains_identically_on_both_ranks(trained: tuple[Path, str]) -> None:
    found = re.findall(r"rank (\d) of 2: loss (\S+) accuracy (\S+)", trained[1])
    by_rank = {rank: [line[1:] for line in found if line[0] == rank] for rank in "01"}
    assert len(by_rank["0"]) == 2
    assert by_rank["0"] == by_rank["1"]
    assert float(by_rank["0"][-1][1]) > 0.9


def test_all_modules_import_and_shadow_an_installed_horovod(folder: Path) -> None:
    path = python_path(folder)
    done = launched.run(
        "--horovod",
        "-np",
        1,
        "imports.py",
        cwd=folder,
        env={"PYTHONPATH": path},
        timeout_s=DEADLINE_S,
    )
    assert done.stdout == "[0] all there\n", done.stderr


def test_ray_and_spark_ranks_shadow_an_installed_horovod(folder: Path) -> None:
    (folder / "task.py").write_text(
        "from hora.ray_spark.cluster_task import job_environment\n"
        "with job_environment({}):\n"
        "    import horovod\n"
    )
    done = run("task", cwd=folder, PYTHONPATH=python_path(folder))
    assert done.returncode == 0, done.stderr


def test_worker_unpickles_a_function_whose_module_imports_horovod(folder: Path) -> None:
    (folder / "user.py").write_text("import horovod\ndef train(): return horovod.__version__\n")
    (folder / "driver.py").write_text(
        "import pickle, user\n"
        "from hora.ray_spark.cluster_task import ClusterTask\n"
        "with open('task', 'wb') as file:\n"
        "    pickle.dump(ClusterTask.create(user.train, (), {}, 1), file)\n"
    )
    (folder / "worker.py").write_text(
        "import pickle\nprint(pickle.load(open('task', 'rb')).function())\n"
    )
    assert run("hora.horovod", "driver.py", cwd=folder).returncode == 0
    done = run("worker", cwd=folder, PYTHONPATH=python_path(folder))
    assert (done.returncode, done.stdout) == (0, "0.28.1\n"), done.stderr


def test_submodules_resolve_as_attributes(folder: Path) -> None:
    (folder / "attributes.py").write_text(
        "import horovod.torch as hvd\n"
        "print(hvd.mpi_ops.Sum is hvd.Sum)\n"
        "print(hvd.functions.broadcast_object is hvd.broadcast_object)\n"
        "print(hvd.compression.Compression is hvd.Compression)\n"
        "print(hvd.optimizer.DistributedOptimizer is hvd.DistributedOptimizer)\n"
        "print(hvd.sync_batch_norm.SyncBatchNorm is hvd.SyncBatchNorm)\n"
        "print(hvd.elastic.state.TorchState)\n"
        "import horovod\n"
        "print(horovod.common.util.split_list, hasattr(horovod, 'spam'))\n"
    )
    done = run("hora.horovod", "attributes.py", cwd=folder)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("True") == 5
    assert done.stdout.endswith("False\n")


def test_alias_works_without_horarun(folder: Path) -> None:
    (folder / "horovod.py").write_text("raise ImportError('beside the script')\n")
    done = run("hora.horovod", "imports.py", cwd=folder, PYTHONPATH=python_path(folder))
    assert (done.returncode, done.stdout) == (0, "all there\n"), done.stderr
    as_module = run("hora.horovod", "-m", "train", "--epochs", "1", cwd=folder)
    assert "rank 0 of 1" in as_module.stdout, as_module.stderr
    assert run("hora.horovod", cwd=folder).stderr.startswith("usage: python -m hora.horovod")


def test_without_the_flag_nothing_changes(folder: Path) -> None:
    path = python_path(folder)
    done = launched.run("-np", 1, "imports.py", cwd=folder, env={"PYTHONPATH": path}, check=False)
    assert done.exit_code == 1
    assert "the installed horovod" in done.stderr


VARIABLES = """
import os
import horovod.torch as hvd
for value in ("4096", "8192"):
    os.environ["HOROVOD_FUSION_THRESHOLD"] = value
    hvd.init()
    print(hvd.size(), hvd.debug_state()["tuning"]["fusion_threshold_bytes"])
    hvd.shutdown()
print([name for name in os.environ if name.startswith("HORA_FUSION")])
os.environ["HOROVOD_FUSION_THRESHOLD"] = "64 MB"
try:
    hvd.init()
except ValueError as error:
    print("refused:", error)
"""


def test_each_init_reads_the_current_horovod_variables(folder: Path) -> None:
    (folder / "set.py").write_text(VARIABLES)
    done = launched.run("--horovod", "-np", "2", "set.py", cwd=folder, python=forked_python())
    lines = [line for line in done.stdout.splitlines() if "refused: " not in line]
    expected = [f"[{rank}] {text}" for rank in "01" for text in ("2 4096", "2 8192", "[]")]
    assert sorted(lines) == expected, done.stderr
    error = "refused: HOROVOD_FUSION_THRESHOLD: '64 MB' is not a whole number"
    assert done.stdout.count(error) == 2, done.stdout + done.stderr


FUNCTION = """
import horovod
import horovod.torch as hvd

def train(offset):
    hvd.init()
    return hvd.rank() + offset, hvd.size()

if __name__ == "__main__":
    print(horovod.run(train, args=(10,), np=2, use_gloo=True))
"""


def test_horovod_run(folder: Path) -> None:
    (folder / "call.py").write_text(FUNCTION)
    done = run("hora.horovod", "call.py", cwd=folder)
    assert done.stdout == "[(10, 2), (11, 2)]\n", done.stderr


def test_every_rank_writes_a_timeline_from_the_start(trained: tuple[Path, str]) -> None:
    for name in ("trace.json", "trace.rank1.json"):
        assert "conv1.weight" in (trained[0] / name).read_text()


OBJECTS = """
from collections import Counter
import hora.torch, torch
import horovod.torch as hvd
from hora.horovod.objects import allgather_object as of_keras

hvd.init()
for gather in (hvd.allgather_object, hvd.functions.allgather_object, of_keras):
    for allow_pickle in (True, False):
        own = [[hvd.rank()]]
        gathered = gather(obj=own, allow_pickle=allow_pickle)
        own[0].clear()
        assert gathered == [[[0]], [[1]]], gathered
assert hora.torch.allgather_object(own)[hvd.rank()] is own

seen = Counter()
for step in (1, 2, 3):
    seen["samples"] += 1
    total, other = hvd.allgather_object(seen)
    total.update(other)
    assert total["samples"] == 2 * step

class Result:
    def epoch(self):
        return epoch

epoch = 0
result = Result()
result.loss = torch.ones(1, requires_grad=True) * 2
result.keys = seen.keys()
copy = hvd.allgather_object(result)[hvd.rank()]
epoch = 1
result.loss.zero_()
assert (type(copy), copy.loss.item(), list(copy.keys)) == (Result, 2, ["samples"])
assert result.epoch() == 1
"""


def test_allgather_object_copies_the_own_object_only_under_horovods_name(folder: Path) -> None:
    (folder / "own.py").write_text(OBJECTS)
    launched.run("--horovod", "-np", "2", "own.py", cwd=folder, python=forked_python())


def test_copy_of_the_own_object_makes_no_python_call_per_number() -> None:
    own = [{"id": index, "box": [index / 2, 1.0]} for index in range(1000)]
    with cProfile.Profile() as profile:
        (copy,) = with_copy_of(own, [own])
    assert copy == own
    assert sum(entry.callcount for entry in profile.getstats()) < len(own)


def test_launch_module_is_horovodrun(folder: Path) -> None:
    module = "horovod.runner.launch"
    path = python_path_with_alias(os.environ)
    done = run(module, "-np", "2", "printenv", "HOROVOD_RANK", cwd=folder, PYTHONPATH=path)
    assert (done.returncode, done.stderr) == (0, "")
    assert sorted(done.stdout.splitlines()) == ["[0] 0", "[1] 1"]
    failed = run("hora.horovod", "-m", module, "-np", "1", "sh", "-c", "exit 3", cwd=folder)
    assert failed.returncode == 3, failed.stderr
