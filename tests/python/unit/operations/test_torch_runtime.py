"""init, shutdown and exit hooks."""

from __future__ import annotations

import os
import sys
from unittest import mock

import pytest
from hora import _core
from hora.core import exit_hooks
from hora.errors import ErrorReason, HoraError, PeerFailedError, StallError, UsageError

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


def test_init_starts_the_engine_once_and_can_be_retried(hvd):
    end = sys.exit
    with mock.patch.object(_core, "init", wraps=_core.init) as start:
        hvd.init()
        assert start.call_count == 0
        hvd.shutdown()
        start.side_effect = HoraError("rank 1 is missing"), mock.DEFAULT
        with pytest.raises(HoraError, match="missing"):
            hvd.init()
        assert not hvd.is_initialized()
        hvd.init()
    assert hvd.is_initialized() and start.call_count == 2
    assert sys.exit is end  # the exit hooks are installed once


@pytest.mark.parametrize("text", ["soon", "-1", "0", "nan"])
def test_invalid_timeout_is_reported(hvd, monkeypatch, text):
    hvd.shutdown()
    monkeypatch.setenv("HORA_START_TIMEOUT_SECONDS", text)
    with pytest.raises(UsageError, match=f"HORA_START_TIMEOUT_SECONDS='{text}'"):
        hvd.init()


def test_init_rejects_every_invalid_variable(hvd, monkeypatch):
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
def end_with(hvd, monkeypatch):
    """Returns a function that simulates an uncaught error and returns the resulting reports."""
    reports = []

    def send_to_launcher(message):
        if isinstance(message, exit_hooks.SecondaryFailure):
            reports.extend(message.ranks or [-1])
        else:
            reports.append(f"code {message.exit_code}")

    monkeypatch.setattr(exit_hooks.session, "send_to_launcher", send_to_launcher)
    monkeypatch.setattr(_core, "abort", lambda message: reports.insert(0, message))

    def end(error):
        monkeypatch.setattr(exit_hooks, "uncaught_exception", lambda: error)
        exit_hooks.report_failure(os.getpid())
        return reports

    return end


def test_peers_learn_of_an_uncaught_exception(end_with):
    reports = end_with(ValueError("first line\n  second line"))
    assert reports == ["rank 0 ended with ValueError: first line second line", "code 1"]


def test_long_message_for_the_peers_shows_that_it_is_truncated(end_with):
    assert end_with(ValueError("x" * 301))[0] == f"rank 0 ended with ValueError: {'x' * 297}..."


@pytest.mark.parametrize("second", [KeyboardInterrupt, ValueError])
def test_failure_is_reported_even_if_formatting_it_raises(end_with, second):
    class Interrupted(RuntimeError):
        def __str__(self):
            raise second

    assert end_with(Interrupted()) == ["rank 0 ended with Interrupted", "code 1"]


def stall_by(*ranks):
    return StallError("allreduce 'x' stalled", reason=ErrorReason.NEVER_SUBMITTED, ranks=ranks)


def caused_by(cause):
    error = RuntimeError("training has failed")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "ranks"),
    [
        (PeerFailedError("rank 1 is gone"), [-1]),
        (caused_by(PeerFailedError("rank 1 is gone")), [-1]),
        (stall_by(2, 3, 5), [2, 3, 5]),
        (stall_by(12), [12]),
    ],
)
def test_secondary_failure_does_not_abort_the_group(end_with, error, ranks):
    assert end_with(error) == ranks


def test_own_runtime_error_after_a_lost_rank_is_not_secondary(end_with, monkeypatch):
    monkeypatch.setattr(_core, "failed_rank", lambda: 1)
    reports = end_with(RuntimeError("the loss is NaN"))
    assert reports == ["rank 0 ended with RuntimeError: the loss is NaN", "code 1"]


def test_late_rank_reports_its_own_failure(end_with):
    assert "code 1" in end_with(stall_by(0, 1))


def test_forked_child_does_not_shut_down_the_group(hvd):
    exit_hooks.shutdown_engine(os.getpid() + 1)
    assert hvd.is_initialized()


def test_worker_reports_an_unreadable_parent(hvd, monkeypatch):
    import hora.core.worker_topology
    from hora.core.worker_topology import Ancestor

    def deny(folder):
        raise PermissionError(13, "Permission denied", folder)

    rank = Ancestor(7, "python", ("python", "train.py"))
    with monkeypatch.context() as changed:
        changed.setattr(hora.core.worker_topology, "ancestors", lambda: [rank])
        changed.setattr(os, "listdir", deny)
        with pytest.raises(HoraError, match="cannot determine the rank of its parent process 7"):
            hora.core.worker_topology._memory_of_parent()


def test_object_numbering_restarts_in_a_new_group(hvd):
    def names():
        return [hvd.MetricAverager("loss")._name, hvd.DistributedLossReducer()._name]

    first, second = names(), names()
    assert first != second
    hvd.shutdown()
    assert names() == first
    hvd.init()  # objects created before init() keep their numbers
    assert names() == second


def test_calls_before_init_raise(hvd):
    hvd.shutdown()
    hvd.shutdown()
    for call in (hvd.rank, hvd.size, hvd.local_rank, hvd.cross_size, hvd.barrier):
        with pytest.raises(ValueError, match=r"call hvd\.init\(\) first"):
            call()


def test_unknown_names_get_a_hint(hvd):
    with pytest.raises(AttributeError, match="did you mean 'DistributedDataLoader'"):
        _ = hvd.DistributedDataloader
    with pytest.raises(AttributeError, match="did you mean 'grouped_allreduce'"):
        _ = hvd.group_allreduce
    with pytest.raises(AttributeError, match=r"no attribute 'xyzzy'$"):
        _ = hvd.xyzzy
    assert len(hvd.__all__) == len(set(hvd.__all__))
    assert all(hasattr(hvd, name) for name in hvd.__all__)
    assert hvd.HorovodInternalError is hvd.HoraError


def test_operator_values_match_the_engine(hvd):
    for op in (hvd.Average, hvd.Sum, hvd.Min, hvd.Max, hvd.Product):
        assert int(op) == getattr(_core, op.name)
