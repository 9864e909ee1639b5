"""The log of stages, the signatures of calls, and the stages of ``keep_in``."""

from __future__ import annotations

import os
import sys
import tracemalloc
import weakref

import numpy
import pytest
from hora._internal.memfd import memfd_create
from hora.errors import UsageError
from hora.frameworks.stages.log import Call, Record, StageLog
from hora.frameworks.stages.plan import Report, Skip, plan_catch_up
from hora.frameworks.stages.replay import stages
from hora.frameworks.stages.signature import signature_of

torch = pytest.importorskip("torch")


def record_of(rank, result_error="", state_error=""):
    return Record(0, "f()", {"optimizers": {0: 1}}, rank, 1, 2, result_error, state_error)


def test_log_survives_its_process_and_an_interrupted_write():
    memory = memfd_create("test")
    log = StageLog(os.dup(memory))
    log.append(Call(0, "f()", {}, 0, 0))
    log.append(record_of(0), b"r", b"st")
    with pytest.raises(TypeError):
        log.append(record_of(1), b"x", None)
    found = StageLog(memory)
    assert (found.last_call, found.records) == (log.last_call, {0: record_of(0)})
    assert (found.read_result(0), found.read_state(0)) == (b"r", b"st")
    found.append(log.last_call)  # the stage runs again
    assert not found.records


def plan(*records, state_since=1):
    """Returns the step of rank 0, which is one stage behind the others."""
    calls = [Call(0, "f()", {}, 0, 0), *[Call(1, "g()", {}, state_since, 1)] * (len(records) - 1)]
    reports = [Report(call, None, item, False) for call, item in zip(calls, records, strict=True)]
    return plan_catch_up(reports)[0]


def test_rank_gets_the_record_of_its_own_number():
    assert plan(record_of(2), record_of(1), record_of(0)) == Skip(2, record_of(0), True)


def test_missing_state_is_an_error_only_if_no_later_commit_replaces_it():
    record = record_of(1, state_error="too large")
    assert plan(None, record, state_since=0) == Skip(1, record, False)
    with pytest.raises(UsageError, match=r"in call 2, g\(\), and rank 0 .* f\(\): too large"):
        plan(None, record)


def test_signature_has_plain_arguments_and_the_variables_of_enclosing_loops():
    def train():
        return signature_of(train, [0.5, model], {"name": "a"}, sys._getframe(1))

    model = torch.nn.ReLU()
    found = []
    for earlier in range(2):
        found = [earlier]
    for fold, (name, _) in enumerate([("x", [])]):  # noqa: B007
        other = torch.nn.ReLU()
        reference = weakref.ref(other)
        found = train()
        del other
        assert reference() is None
    assert found == "train(0.5, ReLU, name='a') with fold=0, name='x', _=list"


def test_worker_counts_the_stages_of_each_job_from_zero(hvd, monkeypatch):
    index = hvd.elastic.run(lambda state: stages.index)
    found = []
    for job in ("first", "first", "second"):
        monkeypatch.setattr("hora.membership.detect.session.job", (job,))
        found.append(index(hvd.elastic.ObjectState()))
    assert found == [0, 1, 0]


def run_stages(hvd, directory, results):
    """Makes one call per result with one state. Returns each return value and final step."""
    state = hvd.elastic.TorchState(step=0)
    state.keep_in(directory, every=1)

    @hvd.elastic.run
    def train(state, end):
        while state.step < end:
            state.step += 1
            state.commit()
        return results[end - 1]

    return [(train(state, end), state.step) for end in range(1, len(results) + 1)]


@pytest.mark.filterwarnings("ignore:keep_in. this state resumes")
def test_restart_returns_the_saved_values_of_finished_calls(hvd, tmp_path):
    run_stages(hvd, tmp_path, ["a", ("b", 2), "c"])
    assert run_stages(hvd, tmp_path, ["x", "y", "z"]) == [("a", 1), (("b", 2), 2), ("z", 3)]
    (tmp_path / "stage-2.safetensors").unlink()
    with pytest.raises(UsageError, match=r"cannot skip call 2, .*stage-2\.safetensors is missing"):
        run_stages(hvd, tmp_path, ["x", "y", "z"])


@pytest.mark.filterwarnings("ignore:keep_in. this state resumes")
def test_restart_reports_a_return_value_that_needs_pickle(hvd, tmp_path):
    run_stages(hvd, tmp_path, [{1}, 2])
    with pytest.raises(UsageError, match="its return value was not saved"):
        run_stages(hvd, tmp_path, [{1}, 2])


def test_second_state_in_one_directory_warns(hvd, tmp_path):
    run_stages(hvd, tmp_path, [1])
    with pytest.warns(UserWarning, match="checkpoints of another state .* its own directory"):
        run_stages(hvd, tmp_path, [1])


@pytest.mark.parametrize("kind", ["ObjectState", "TorchState"])
def test_end_of_a_call_copies_nothing_large_if_memory_is_short(hvd, tmp_path, monkeypatch, kind):
    size = 1 << 22
    monkeypatch.setattr("hora.frameworks.stages.replay.available_memory", lambda: 2 * size)
    monkeypatch.setattr("hora.membership.detect.session.may_replace_ranks", lambda: True)
    state = getattr(hvd.elastic, kind)(table=numpy.zeros(size, "uint8") if "Object" in kind else 0)
    if kind == "TorchState":
        state.table = torch.zeros(size, dtype=torch.uint8)
        state.keep_in(tmp_path)
    predictions = numpy.zeros(size, "uint8")

    @hvd.elastic.run
    def train(state):
        tracemalloc.start()
        return {"predictions": predictions}

    try:
        assert train(state)["predictions"] is predictions
        assert tracemalloc.get_traced_memory()[1] < size
    finally:
        tracemalloc.stop()
    assert "did not fit" in stages._log.records[stages.index].state_error


class Scratch:
    """Deletes its file when it is collected."""

    def __init__(self, path):
        self.path = path
        path.touch()

    def __del__(self):
        self.path.unlink(missing_ok=True)


def test_recording_has_no_effect_on_the_return_value(hvd, tmp_path):
    cycle = []
    cycle.append(cycle)
    for index, result in enumerate([cycle, scratch := Scratch(tmp_path / "file")]):
        state = hvd.elastic.TorchState(step=0)
        state.keep_in(tmp_path / str(index))
        assert hvd.elastic.run(lambda state, value: value)(state, result) is result
    assert scratch.path.exists()
