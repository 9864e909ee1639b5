"""init, shutdown and what happens at exit, over a fake engine."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from hora.errors import HoraError, PeerFailedError, StallError, UsageError


@pytest.fixture
def departure(hvd):
    import hora.exit_hooks

    return hora.exit_hooks


def test_init_twice_starts_once(core, hvd):
    hvd.init()
    assert core.starts == 1
    assert hvd.is_initialized()


def test_init_fails_and_is_tried_again(core, hvd):
    hvd.shutdown()
    core.fail_init = HoraError("rank 1 is missing")
    with pytest.raises(HoraError, match="missing"):
        hvd.init()
    assert not hvd.is_initialized()
    core.fail_init = None
    hvd.init()
    assert hvd.is_initialized()


def test_init_and_shutdown_in_a_loop(core, hvd):
    end = sys.exit
    for _ in range(100):
        hvd.shutdown()
        hvd.init()
    assert sys.exit is end
    assert core.starts == 101


@pytest.mark.parametrize("text", ["soon", "-1", "0", "nan"])
def test_a_senseless_timeout_is_named(hvd, monkeypatch, text):
    hvd.shutdown()
    monkeypatch.setenv("HORA_START_TIMEOUT_SECONDS", text)
    with pytest.raises(UsageError, match=f"HORA_START_TIMEOUT_SECONDS='{text}'"):
        hvd.init()


def test_a_variable_without_sense_is_named_whatever_reads_it(hvd, monkeypatch):
    from hora.config.env_vars import VARIABLES, first_invalid_variable

    hvd.shutdown()
    strict = [name for name in VARIABLES if first_invalid_variable({name: "?"})]
    assert {"HORA_PLUGIN_NO_DEEPBIND", "HORA_MPI", "HORA_JOB_ID", "HORA_GPUS_PER_RANK"} < {*strict}
    for name in strict:
        with monkeypatch.context() as changed:
            changed.setenv(name, "?")
            with pytest.raises(UsageError, match=f"^{name}='"):
                hvd.init()


@pytest.fixture
def end_with(core, departure, monkeypatch):
    """Ends the main thread with an error: what the others and horarun are told."""
    told = []

    def send_to_launcher(message):
        if isinstance(message, departure.SecondaryFailure):
            told.extend(message.ranks or [-1])
        else:
            told.append(f"code {message.exit_code}")

    monkeypatch.setattr(departure.session, "send_to_launcher", send_to_launcher)

    def end(error):
        monkeypatch.setattr(departure, "uncaught", lambda: error)
        departure.tell_failure(os.getpid())
        return core.aborted + told

    return end


def test_peers_learn_of_an_uncaught_exception(end_with):
    told = end_with(ValueError("first line\n  second line"))
    assert told == ["rank 0 ended with ValueError: first line second line", "code 1"]


@pytest.mark.parametrize("second", [KeyboardInterrupt, ValueError])
def test_an_interruption_while_the_failure_is_told(end_with, second):
    class Interrupted(RuntimeError):
        def __str__(self):
            raise second

    assert end_with(Interrupted()) == ["rank 0 ended with Interrupted", "code 1"]


def caused_by(cause):
    error = RuntimeError("training has failed")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "culprit"),
    [
        (PeerFailedError("rank 1 is gone"), -1),
        (caused_by(PeerFailedError("rank 1 is gone")), -1),
        (StallError("process set 3: ranks 2-3,5 never submitted allreduce 'x'"), 2),
        (StallError("rank 12 never submitted allreduce 'x', for which rank 0 has waited"), 12),
    ],
)
def test_the_failure_of_a_peer_is_not_passed_on(end_with, error, culprit):
    assert end_with(error) == [culprit]


def test_who_keeps_the_others_waiting_fails_by_itself(end_with):
    assert "code 1" in end_with(StallError("ranks 0-1 never submitted allreduce 'x'"))


def test_a_forked_child_leaves_nothing(core, departure):
    departure.leave(os.getpid() + 1)
    assert core.is_initialized()


def test_a_worker_that_cannot_see_its_rank_says_so(hvd, monkeypatch):
    import hora.worker_topology
    from hora.membership.processes import Ancestor

    def refuse(folder):
        raise PermissionError(13, "Permission denied", folder)

    rank = Ancestor(7, "python", ("python", "train.py"))
    with monkeypatch.context() as changed:
        changed.setattr(hora.worker_topology, "ancestors", lambda: [rank])
        changed.setattr(os, "listdir", refuse)
        with pytest.raises(HoraError, match="cannot determine the rank of its parent process 7"):
            hora.worker_topology._memory_of_parent()


def test_constants_are_the_engines(hvd):
    import fake_core

    for op in (hvd.Average, hvd.Sum, hvd.Min, hvd.Max, hvd.Product):
        assert int(op) == getattr(fake_core, op.name)


def test_importing_hora_leaves_the_compiler_alone():
    # PyTorch's takes most of a second to import.
    script = "import sys, torch, hora.torch; sys.exit('torch._dynamo' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0


def test_numbers_of_objects_start_anew_in_another_group(hvd):
    def names():
        return [hvd.MetricAverager("loss")._name, hvd.DistributedLossReducer()._name]

    first, second = names(), names()
    assert first != second
    hvd.shutdown()
    assert names() == first
    hvd.init()  # what was made in between keeps its number
    assert names() == second
