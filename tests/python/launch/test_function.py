"""``hora.run(function)``: results in rank order, and the error for each kind of failure."""

from __future__ import annotations

import linecache
import os
import pickle
import select
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import hora
import pytest
from hora import RankError
from hora.errors import ErrorReason, HoraError, UsageError
from support.jobs.launched import DEADLINE_S, default_signals, environment, wait_until_gone


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    for name in set(os.environ) - set(environment()):
        monkeypatch.delenv(name)


def rank_and(text: str, times: int = 1) -> tuple[int, str]:
    return int(os.environ["RANK"]), text * times


def test_results_are_in_rank_order():
    assert hora.run(rank_and, ("a",), {"times": 2}, np=3) == [(0, "aa"), (1, "aa"), (2, "aa")]


NOTEBOOK = """
import multiprocessing, sys, hora

class Dataset:
    def read(self):
        sys.exit(7)

def start_worker():
    assert multiprocessing.get_start_method(allow_none=True) is None  # it can still be set
    worker = multiprocessing.Process(target=Dataset().read)
    worker.start()
    worker.join()
    return worker.exitcode

assert hora.run(start_worker) == [7]
"""


@pytest.mark.torch_version  # CI repeats these tests on the newest Python
def test_class_of_a_notebook_reaches_the_workers_of_a_rank():
    subprocess.run([sys.executable, "-c", NOTEBOOK], check=True, timeout=DEADLINE_S)


def test_ranks_on_other_hosts_get_the_function_and_return_results(ssh):
    text = "a" * 3_000_000  # several chunks

    def folder_and_text() -> tuple[str, str]:
        return Path("/proc/self/cmdline").read_text().split("\0")[-2], text

    results = hora.run(folder_and_text, hosts="one:2,two:1")
    assert [found for _, found in results] == [text] * 3
    folders = {folder for folder, _ in results}
    assert len(folders) == 2
    assert not any(map(os.path.exists, folders))


def test_an_exception_comes_back_from_another_host(ssh):
    with pytest.raises(RankError, match="rank 1 raised ZeroDivisionError"):
        hora.run(lambda: 1 / (1 - int(os.environ["RANK"])), hosts="one:1,two:1")


def test_closures_and_lambdas_can_be_run():
    offset = 5
    assert hora.run(lambda: offset + int(os.environ["RANK"]), num_proc=2) == [5, 6]


def test_one_rank_is_the_default():
    assert hora.run(lambda: os.environ["WORLD_SIZE"]) == ["1"]


def test_the_environment_holds_only_what_was_asked_for(monkeypatch):
    monkeypatch.setenv("HOROVOD_FUSION_THRESHOLD", "77")

    def hora_variables() -> dict[str, str]:
        return {k: v for k, v in os.environ.items() if k.startswith(("HORA_", "HOROVOD_"))}

    (plain,) = hora.run(hora_variables)
    assert plain.keys() == {"HORA_BOOTSTRAP_FD", "HORA_LAUNCHER", "HOROVOD_FUSION_THRESHOLD"}
    (set_up,) = hora.run(hora_variables, start_timeout=50, horovod=True)
    assert set_up["HORA_START_TIMEOUT_SECONDS"] == "50"
    assert set_up["HORA_FUSION_THRESHOLD_BYTES"] == "77"
    assert (set_up["HOROVOD_RANK"], set_up["HOROVOD_LOCAL_SIZE"]) == ("0", "1")
    assert not [value for value in (*plain.values(), *set_up.values()) if "None" in value]


def test_output_is_shown_as_by_horarun(capfd, tmp_path):
    def greet() -> None:
        print("hello from", os.environ["RANK"])

    hora.run(greet, np=2, output_filename=str(tmp_path), use_gloo=True)
    shown = capfd.readouterr()
    assert sorted(shown.out.splitlines()) == ["[0] hello from 0", "[1] hello from 1"]
    assert "--gloo has no effect" in shown.err
    assert (tmp_path / "rank.1" / "stdout").read_text() == "hello from 1\n"


def test_an_exception_comes_back_with_its_rank_and_traceback(capfd):
    def fail() -> None:
        if os.environ["RANK"] == "1":
            raise KeyError("lost")

    with pytest.raises(RankError) as caught:
        hora.run(fail, np=2)
    error = caught.value
    assert (error.rank, error.kind) == (1, "KeyError")
    assert "rank 1 raised KeyError: 'lost'" in str(error)
    assert 'raise KeyError("lost")' in error.traceback
    assert str(pickle.loads(pickle.dumps(error))) == str(error)
    assert "[1]! KeyError: 'lost'" in capfd.readouterr().err


def _cell(text: str) -> dict[str, Any]:
    """Executes ``text`` like a notebook cell, which has no file. Returns its namespace."""
    name = "<a notebook's cell>"
    linecache.cache[name] = (len(text), None, text.splitlines(keepends=True), name)
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, name, "exec"), names)
    return names


class Failing:
    def method(self) -> None:
        def nested() -> None:
            raise KeyError("in a nested function")  # a line of this file

        nested()


@pytest.mark.parametrize(
    ("func", "line"),
    [
        (Failing().method, 'raise KeyError("in a nested function")  # a line of this file'),
        (
            _cell("def func():\n    return 1 / 0  # a line of the cell\n")["func"],
            "a line of the cell",
        ),
    ],
    ids=["method", "notebook"],
)
def test_traceback_shows_the_source_of_a_pickled_function(func, line):
    with pytest.raises(RankError) as caught:
        hora.run(func)
    assert line in caught.value.traceback


def test_root_cause_is_raised_instead_of_a_secondary_failure():
    def fail() -> None:
        from hora.errors import PeerFailedError

        if os.environ["RANK"] == "0":
            raise PeerFailedError("rank 1 is gone")
        raise ValueError("the cause")

    with pytest.raises(RankError, match="rank 1 raised ValueError: the cause"):
        hora.run(fail, np=2)


@pytest.mark.parametrize("late", [(1,), (1, 3)])
def test_late_rank_is_the_root_cause_of_a_stall(late):
    def fail() -> None:
        import time

        from hora.errors import StallError

        time.sleep(0.3 if int(os.environ["RANK"]) in late else 0)  # the waiting ranks fail first
        raise StallError("stalled", reason=ErrorReason.NEVER_SUBMITTED, ranks=late)

    with pytest.raises(RankError, match="raised StallError") as caught:
        hora.run(fail, np=max(late) + 1)
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert error.rank in late
        assert (error.reason, error.ranks) == (ErrorReason.NEVER_SUBMITTED, late)


@pytest.mark.extended
def test_two_late_ranks_are_named_instead_of_a_waiting_rank(monkeypatch):
    monkeypatch.setenv("HORA_STALL_WARNING_SECONDS", "0.3")
    monkeypatch.setenv("HORA_STALL_ABORT_SECONDS", "2")

    def stall() -> None:
        import numpy

        hora.init()
        if hora.rank() in (1, 3):
            signal.pause()
        hora.allreduce(numpy.ones(1))

    with pytest.raises(HoraError, match="ranks 1, 3 exited without a result") as caught:
        hora.run(stall, np=4)
    assert caught.value.ranks == (1, 3)
    waiting = caught.value.__cause__
    assert (waiting.kind, waiting.ranks) == ("StallError", (1, 3))


@pytest.mark.parametrize("end", [lambda: sys.exit(75), lambda: os.kill(os.getpid(), 9)])
def test_rank_without_a_result_is_the_root_cause_of_peer_failures(end):
    def fail() -> None:
        from hora.errors import PeerFailedError

        if os.environ["RANK"] == "1":
            end()
        raise PeerFailedError("rank 1 is gone")

    with pytest.raises(HoraError, match="rank 1 exited without a result") as caught:
        hora.run(fail, np=2)
    assert "rank 0 raised PeerFailedError: rank 1 is gone" in str(caught.value.__cause__)


def test_unpicklable_result_is_reported():
    with pytest.raises(RankError, match="the result, a lock, cannot be pickled"):
        hora.run(threading.Lock)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ((abs, 0.1), r"args must be a sequence, but has the type float.*args=\(0.1,\)"),
        ((abs, 2), "args must be a sequence, but has the type int.*num_proc="),
        ((abs, "data"), "args is a string.* 4 characters.*needs a comma"),
        ((abs, (1,), 2), "kwargs must be a mapping, but has the type int.*num_proc="),
        ((abs, (), ["rate"]), "kwargs must be a mapping, but has the type list"),
        ((None,), "func must be callable, but has the type NoneType"),
    ],
)
def test_invalid_call_is_not_blamed_on_pickling(call, message):
    with pytest.raises(UsageError, match=f"^hora.run: {message}"):
        hora.run(*call)


def test_any_iterable_can_provide_the_arguments():
    assert hora.run(max, iter([1, -2]), [("key", abs)]) == [-2]


def test_unpicklable_function_is_rejected():
    lock = threading.Lock()

    def holding() -> None:
        lock.acquire()

    with pytest.raises(UsageError, match=r"holding or one of its arguments cannot be pickled"):
        hora.run(holding)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda: sys.exit(0), "did the function call sys.exit?"),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), "exit code is 137"),
    ],
)
def test_missing_result_is_explained(function, message):
    with pytest.raises(HoraError) as caught:
        hora.run(function, np=2)
    assert "exited without a result" in str(caught.value)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"np": 0}, "'0' is not a whole number of ranks"),
        ({"hosts": "h1:many"}, "h1:many"),
        ({"min_np": 3, "num_proc": 2}, "--min-np 3, but the job starts with 2 ranks"),
        ({"use_gloo": True, "use_mpi": True}, "either use_gloo or use_mpi"),
        ({"executable": "/no/such/python"}, "command '/no/such/python' not found"),
        ({"cooldown_range": (1,)}, "expected 2 arguments"),
    ],
)
def test_invalid_arguments_raise_usage_error(arguments, message):
    with pytest.raises(UsageError, match=message):
        hora.run(rank_and, ("a",), **arguments)


CALLER = """
import os, signal, sys
import hora

def wait():
    print("pid", os.getpid(), flush=True)
    signal.pause()

try:
    hora.run(wait, np=2)
except KeyboardInterrupt:
    print("interrupted", flush=True)
    sys.exit(9)
"""


@pytest.mark.parametrize(
    ("signum", "code"), [(signal.SIGINT, 9), (signal.SIGTERM, -15), (signal.SIGKILL, -9)]
)
def test_ranks_end_with_the_caller(tmp_path, signum, code):
    caller = subprocess.Popen(
        [sys.executable, "-c", CALLER],
        env=environment() | {"TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,  # shared with the launcher, so EOF means that it has exited
        bufsize=0,  # select() does not see buffered lines
        stderr=subprocess.DEVNULL,
        preexec_fn=default_signals,  # noqa: PLW1509
    )
    try:
        pids = []
        while len(pids) < 2:
            ready, _, _ = select.select([caller.stdout], [], [], DEADLINE_S)
            assert ready, "the ranks did not start in time"
            line = caller.stdout.readline()
            assert line, "the caller ended before its ranks started"
            pids.append(int(line.split()[-1]))
        caller.send_signal(signum)
        assert caller.wait(DEADLINE_S) == code
        wait_until_gone(pids)
        while caller.stdout.read(4096):
            pass
        assert list(tmp_path.iterdir()) == []
    finally:
        caller.kill()
        caller.wait(DEADLINE_S)
        caller.stdout.close()


def test_ranks_import_the_modules_that_the_caller_would(tmp_path, monkeypatch):
    for name in ("project", "working"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "twice.py").write_text(f"where = {name!r}")
    monkeypatch.syspath_prepend(tmp_path / "project")
    monkeypatch.chdir(tmp_path / "working")
    assert hora.run(lambda: __import__("twice").where) == ["project"]
