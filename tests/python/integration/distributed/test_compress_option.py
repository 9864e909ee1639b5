"""``horarun --compress`` with programs that do not mention compression."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.fork_server import forked_python
from support.network.hosts import network

pytest.importorskip("torch")
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

DEADLINE_S = 110
MODELS = str(Path(__file__).with_name("compress_models_program.py"))


def reports(output):
    return re.findall(
        r"hora: HORA_COMPRESS=(\w+): the gradients of an? (\w+) (?:model )?(.*)", output
    )


def run_on_two_hosts(script):
    """Returns the output and the error output of a program that runs with the codec int8."""
    if reason := network.unavailable_reason():
        pytest.skip(reason)
    variables = {"HORA_REPLACE_GLOO": "1", "HORA_COMPRESS": "Int8"}
    paths = [Path(__file__).parents[2], *os.environ.get("PYTHONPATH", "").split(":")]
    variables["PYTHONPATH"] = ":".join(map(str, filter(None, paths)))
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.cluster", "2x1", script],
        cwd=Path(__file__).parents[4],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout, done.stderr


def test_codec_applies_where_the_program_has_chosen_nothing():
    out, err = run_on_two_hosts(MODELS)
    assert out.count("a communication hook always divides by the initial size") == 2
    *found, automatic = reports(err)
    used = "use Int8 between hosts"
    unused = "are not compressed, because "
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


CASES = str(Path(__file__).with_name("compress_cases_program.py"))


@pytest.mark.allow_stderr("called without optimizer.skip_synchronize")
def test_programs_that_leave_the_usual_order():
    out, err = run_on_two_hosts(CASES)
    assert out.count("passed") == 2 * Path(CASES).read_text().count("@case")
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
    argv = ["-np", 1, "--compress", "int8", "--", sys.executable, "-c", program]
    done = launched.run(*argv, python=forked_python(), timeout_s=DEADLINE_S)
    assert done.stderr.count("HORA_COMPRESS=int8: nothing was compressed, because") == 1


def test_variable_on_only_some_ranks_is_an_error():
    program = """
import os, torch.distributed as dist
os.environ["HORA_COMPRESS"] = "int8" if os.environ["RANK"] == "1" else ""
dist.init_process_group("hora")
dist.barrier()
"""
    argv = ["-np", 2, sys.executable, "-c", program]
    done = launched.run(*argv, python=forked_python(), timeout_s=DEADLINE_S, check=False)
    assert done.exit_code != 0
    assert "rank 1 has HORA_COMPRESS=int8, but 1 rank(s) have another value" in done.stderr


ELASTIC = str(Path(__file__).with_name("compress_elastic_program.py"))


def test_replacement_rank_continues_with_its_residuals(tmp_path):
    def train():
        options = "-np 2 --min-np 2 --backend flat-tcp --compress onebit --"
        argv = [*options.split(), sys.executable, ELASTIC, tmp_path / "killed"]
        done = launched.run(*argv, timeout_s=DEADLINE_S)
        assert "use OneBit between hosts" in done.stderr
        return re.findall(r"weights (\S+)", done.stdout)

    interrupted = train()
    assert (tmp_path / "killed").exists()
    assert interrupted == train() == interrupted[:1] * 2
