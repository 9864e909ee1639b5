"""The comparison of two ranks' positions in a program."""

from __future__ import annotations

from pathlib import Path

import pytest
from hora.diagnosis.call_site import Frame
from hora.diagnosis.control_flow import exception_handler, has_left_loop, skipped_condition

pytestmark = pytest.mark.torch_independent

# This text is parsed and never run, and the tests assert its line numbers.
PROGRAM = Path(__file__).with_name("control_flow_program.txt").read_text()


@pytest.fixture
def stack(tmp_path):
    """Returns a function from comments of the program, outermost first, to their frames."""
    (path := tmp_path / "train.py").write_text(PROGRAM)
    lines = {line.partition("# ")[2]: n for n, line in enumerate(PROGRAM.splitlines(), 1)}
    return lambda *marks: [Frame(str(path), lines[mark], mark.split(":")[0]) for mark in marks]


@pytest.mark.parametrize(
    ("caller", "other", "if_running", "if_waiting"),
    [
        ("main: epoch", ["main: after"], True, True),
        ("main: epoch", ["main: barrier"], False, True),
        ("main: epoch", ["main: report", "report: conditional"], False, False),
        ("main: epoch", ["main: epoch", "epoch: log"], False, False),
        ("main: epoch", ["main: epoch", "epoch: step"], False, False),
        ("main: epoch", ["main: before"], False, False),
        ("main: epoch", ["main: handler"], False, False),
        ("main: epoch", ["main: finally"], False, False),
        ("main: epoch", [], False, False),
        ("main: trainer", ["main: server"], False, False),
        ("main: if", ["main: else"], False, False),
    ],
)
def test_a_rank_has_left_the_loop_only_if_that_is_certain(
    stack, caller, other, if_running, if_waiting
):
    frames = stack(*other), stack(caller, "epoch: step")
    assert has_left_loop(*frames, is_waiting=False) == if_running
    assert has_left_loop(*frames, is_waiting=True) == if_waiting


def test_a_loop_that_runs_the_script_is_no_epoch(stack):
    other = stack("main: after")
    waiting = stack("main: epoch")
    server = stack("epoch: step")
    script = [Frame("<string>", 1, "<module>")]
    assert has_left_loop(server + script + other, server + script + waiting, is_waiting=False)
    assert not has_left_loop(server + other, server + waiting, is_waiting=False)


def test_a_condition_in_a_called_function_is_found(stack):
    waiting = stack("main: report", "report: conditional")
    assert skipped_condition(stack("main: barrier"), waiting).endswith("train.py:6")
    assert skipped_condition(stack("main: epoch"), waiting).endswith("train.py:6")
    periodic = stack("main: report", "report: periodic")
    assert skipped_condition(stack("main: barrier"), periodic).endswith("train.py:8")
    assert skipped_condition(stack("main: epoch"), periodic) == ""
    assert skipped_condition(stack("main: else"), stack("main: if")) == ""


def test_a_handler_counts_only_if_the_waiting_rank_is_outside(stack):
    handler = stack("main: handler")
    assert exception_handler(handler, stack("main: epoch")).endswith("train.py:17")
    assert exception_handler(handler, handler) == ""


@pytest.mark.parametrize("text", [None, "def (", "\0", PROGRAM.replace("main()", "other()")])
def test_a_missing_or_changed_file_is_no_evidence(stack, tmp_path, text):
    path = tmp_path / "train.py"
    path.unlink() if text is None else path.write_text(text)
    assert not has_left_loop(stack("main: after"), stack("main: epoch"), is_waiting=True)
