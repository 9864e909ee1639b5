"""Scripts that call elastic functions several times end as they do without a failure."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest
from support.jobs import launched

pytest.importorskip("torch")

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

PREAMBLE = Path(__file__).with_name("stages_program.py").read_text()

FOLDS = """
@hvd.elastic.run
def fit(state, fold):
    steps(state, 3, rate=fold)
    return state.model, hvd.rank()

fitted = [fit(make(), fold) for fold in (1, 2, 3)]
report([[model.weight.item(), rank - hvd.rank()] for model, rank in fitted])
"""

CONSECUTIVE = """
state = make()
if len(sys.argv) > 2:
    state.keep_in(sys.argv[2], every=1)
first = train(state, 3)
teacher = state.model.weight.item()
reach("between")
state.step = 0
state.model.weight.data *= 10
report([first, teacher, train(state, 3, rate=2)])
"""
CONSECUTIVE_RESULT = [3, 3, 36]


def run(
    folder, text, *killed, options=("-np", "2", "--min-np", "2"), arguments=(), start="", env=None
):
    (folder / "train.py").write_text(start + PREAMBLE + text)
    for point in killed:
        (folder / point).touch()
    job = launched.run_forked(
        options, [str(folder / "train.py"), str(folder), *arguments], env=env, check=False
    )
    assert not any((folder / point).exists() for point in killed), job.output
    return job


def check(folder, job, expected, size=2):
    assert job.exit_code == 0, job.output
    results = [json.loads((folder / f"result{rank}").read_text()) for rank in range(size)]
    assert results == [expected] * size, job.output


def test_each_fold_gets_its_own_model_and_return_value(tmp_path):
    job = run(tmp_path, FOLDS, "1.2.1", "0.3.2")
    check(tmp_path, job, [[3, 0], [6, 0], [9, 0]])
    assert "Warning" not in job.output


@pytest.mark.parametrize("killed", ["0.between 1.2.1", "0.2.1 1.2.1"])
def test_code_between_stages_sees_the_state_of_its_stage(tmp_path, killed):
    job = run(tmp_path, CONSECUTIVE, *killed.split())
    check(tmp_path, job, CONSECUTIVE_RESULT)
    assert "Warning" not in job.output


@pytest.mark.parametrize("killed", ["1.1.1 0.2.1", "1.setup"])
def test_new_process_repeats_load_from_primary_outside_of_the_elastic_calls(tmp_path, killed):
    text = """
def load(value):
    torch.save(value, path := f"{folder}/{value}.{hvd.rank()}.pt")
    return hvd.load_from_primary(path if hvd.is_primary() else None)

torch.save(1, file := io.BytesIO())
file.seek(0)
reach("setup")
seen = [hvd.load_from_primary(file), load(2), load(3)]
seen += [train(make(), 2), load(4), train(make(), 2, rate=2)]
report(seen)
"""
    job = run(tmp_path, text, *killed.split(), start="import io\n")
    check(tmp_path, job, [1, 2, 3, 2, 4, 4])


def test_rank_that_dies_while_another_returns_keeps_its_own_values(tmp_path):
    text = """
@hvd.elastic.run
def first(state):
    state.own = hvd.rank()
    state.commit()
    reach("return")
    state.shared = 5

state = hvd.elastic.TorchState(own=None, shared=0)
state.keep_per_rank("own")
first(state)
seen = [state.own - hvd.rank(), state.shared]
hvd.elastic.run(lambda state: report(seen))(state)
"""
    check(tmp_path, run(tmp_path, text, "1.return"), [0, 5])


@pytest.mark.allow_stderr("with the result of rank", "without the rank-local state")
def test_process_without_a_log_copies_the_stages_of_a_peer(tmp_path):
    text = """
@hvd.elastic.run
def count(state, fold):
    while state.step < 3:
        reach(f"{fold}.{state.step}")
        state.total += hvd.allreduce(torch.tensor(fold), op=hvd.Max).item()
        state.step += 1
        state.commit()
    return state

del os.environ["HORA_MEMORY_FD"], os.environ["HORA_STAGE_LOG_FD"]  # as on a new host
states = [count(hvd.elastic.ObjectState(step=0, total=0), fold) for fold in (1, 2)]
report([state.total for state in states] + [train(make(), 2, rate=4), train(make(), 2, rate=5)])
"""
    check(tmp_path, run(tmp_path, text, "0.5.1"), [3, 6, 8, 10])


@pytest.mark.allow_stderr("with the result of rank")
def test_smaller_group_finishes_a_stage_and_admits_a_replacement_in_the_next(tmp_path):
    text = """
@hvd.elastic.run
def wait_for_all(state):
    open(f"{folder}/second", "w").close()
    while hvd.size() < 2:
        state.check_host_updates()
    return steps(state, 5)

state = make()
report([train(state, 3), wait_for_all(state)])
"""
    delay = """
import os, sys, time
started = f"{sys.argv[1]}/started{os.environ['RANK']}"
while os.path.exists(started) and not os.path.exists(f"{sys.argv[1]}/second"):
    time.sleep(0.01)
open(started, "w").close()
"""
    job = run(tmp_path, text, "1.1.1", options=("-np", "2", "--min-np", "1"), start=delay)
    check(tmp_path, job, [3, 5])
    assert "rank 1 skips call 1, steps(3), which has finished, with the result of" in job.output


@pytest.mark.allow_stderr("skips call .* with the result of rank")
def test_restart_from_disk_skips_the_finished_stage_on_any_number_of_ranks(tmp_path):
    arguments = [str(tmp_path / "checkpoints")]
    # Rank 0 waits for the checkpoint of a commit when its call ends with the error of its peer.
    assert run(tmp_path, CONSECUTIVE, "1.2.2", options=("-np", "2"), arguments=arguments).exit_code
    (tmp_path / "0.1.2").touch()  # the first stage must not run again
    job = run(tmp_path, CONSECUTIVE, options=("-np", "3"), arguments=arguments)
    check(tmp_path, job, CONSECUTIVE_RESULT, size=3)


@pytest.mark.allow_stderr("without its final state")
def test_stage_beyond_the_memory_limit_warns_and_training_stays_exact(tmp_path):
    env = {"HORA_STAGE_MEMORY_BYTES": "0"}
    job = run(tmp_path, CONSECUTIVE.replace("first, teacher", "first"), "0.between", env=env)
    check(tmp_path, job, [3, 36])
    assert re.search("skips call 1, .* without its final state.*HORA_STAGE_MEMORY", job.output)


@pytest.mark.allow_stderr("rank 0 continues in call 3")
def test_loop_that_the_state_controls_may_run_collectives_between_calls(tmp_path):
    text = """
one_step = hvd.elastic.run(lambda state: steps(state, state.step + 1))
state = make()
while state.step < 4:
    one_step(state)
    hvd.allreduce(torch.ones(1))
report(state.model.weight.item())
"""
    job = run(tmp_path, text, "0.1.2")
    check(tmp_path, job, 4)
    assert "rank 0 continues in call 3" in job.output


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "for fold in (1, 2):\n train(make(), 2, fold)\n hvd.allreduce(torch.ones(1))",
            "collectives between calls 1 and 2",
        ),
        (
            "for fold in (1, 2):\n if not os.path.exists(done := f'{folder}/done{fold}'):\n"
            "  hvd.elastic.run(lambda state: steps(state, 2, fold))(make())\n  open(done, 'w')",
            r"with fold=2: the job's call was <lambda>\(\) with fold=1",
        ),
    ],
    ids=["collective", "omitted call"],
)
def test_job_stops_if_a_replacement_cannot_reach_its_stage(tmp_path, text, message):
    options = "-np", "2", "--min-np", "2", "--grace-period", "0.1"
    job = run(tmp_path, text, "1.2.1", options=options)
    assert job.exit_code == 1, job.output
    assert re.search(f"UsageError: .*rank 1 cannot get there .*{message}", job.output), job.output


NESTED = """
@hvd.elastic.run
def outer(state):
    train(state, 2)
    return steps(state, 4, rate=2)

report([outer(make()), train(make(), 1, rate=5)])
"""


def test_replacement_joins_an_outer_function_after_its_inner_call(tmp_path):
    check(tmp_path, run(tmp_path, NESTED, "1.2.3", "0.5.0"), [6, 5])


def test_job_stops_if_a_replacement_would_join_an_inner_call(tmp_path):
    options = "-np", "2", "--min-np", "2", "--grace-period", "0.1"
    job = run(tmp_path, NESTED, "1.1.1", options=options)
    assert job.exit_code == 1, job.output
    assert "UsageError: hvd.elastic.run: rank 1 cannot join the job inside" in job.output


# Rank 1 is killed in the second fold, and its host is lost in the third.
ON_HOSTS = """
import os, sys, time, hora, hora.elastic, numpy
from hora.frameworks.elastic_state import BaseObjectState as State  # needs no PyTorch

@hora.elastic.run
def count(state, fold):
    while state.step < 3:
        marker = f"{sys.argv[1]}/{fold}"
        if fold > 1 and (hora.rank(), state.step) == (1, 1) and not os.path.exists(marker):
            open(marker, "w").close()
            os.kill(os.getpid() if fold == 2 else os.getppid(), 9)
            time.sleep(100)
        state.total += hora.allreduce(numpy.array([fold]), op=hora.Sum).item()
        state.step += 1
        state.commit()
    return 10 * fold

states = {fold: State(step=0, total=0) for fold in (1, 2, 3)}
print([(count(state, fold), state.total) for fold, state in states.items()])
"""


@pytest.mark.allow_stderr("skips call .* with the result of rank")
def test_stages_survive_the_loss_of_a_rank_and_of_a_host(two, tmp_path):
    script = tmp_path / "discover"
    script.write_text("#!/bin/sh\necho h1:1; echo h2:1\n")
    script.chmod(0o755)
    line = two.horarun(
        "--no-prefix",
        "--host-discovery-script",
        str(script),
        "--min-np",
        "2",
        "--spares",
        "0",
        "--network-interfaces",
        "eth0",
        sys.executable,
        "-c",
        ON_HOSTS,
        str(tmp_path),
    )
    code, out, err = two.run("h1", line)
    assert (code, out.splitlines()) == (0, ["[(10, 6), (20, 12), (30, 18)]"] * 2), err
    assert (tmp_path / "3").exists()
    assert err.count("skips call 1, count(1) with fold=1") == 1, err  # only the new host warns
