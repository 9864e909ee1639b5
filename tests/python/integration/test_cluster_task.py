"""Functions that another engine calls as ranks, in processes that it has started."""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing

import pytest
from hora.errors import PeerFailedError, UsageError, WaitTimeoutError
from hora.integrations.cluster_task import ClusterTask, RendezvousHost, first_cause, assign_ranks_by_host
from hora.membership.detect import detect

HOSTS = ["127.0.0.1"] * 2


@pytest.fixture
def call():
    """Calls a function on two ranks; returns what the calls will have returned."""
    spawn = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        processes = stack.enter_context(ProcessPoolExecutor(2, mp_context=spawn))

        def on_ranks(function):
            job = ClusterTask.of(function, [], {}, 2)
            meeting = stack.enter_context(closing(RendezvousHost(job.key, HOSTS)))
            return [processes.submit(job.as_rank, rank, meeting.variables) for rank in range(2)]

        yield on_ranks


def add_up_without_torch():
    sys.modules["torch"] = None  # as if it were not installed
    import hora
    import numpy

    sums = []
    for _ in range(2):  # the same ranks may meet again
        hora.init()
        sums.append(hora.allreduce(numpy.full(2, hora.rank() + 1.0), op=hora.Sum).tolist())
        hora.shutdown()
    return hora.__name__, sums


def fail_on_rank_1():
    import hora
    import numpy

    hora.init()
    if hora.rank() == 1:
        raise ValueError("no more data")
    hora.allreduce(numpy.ones(1))


def test_ranks_need_no_torch(call):
    assert [one.result() for one in call(add_up_without_torch)] == [("hora", [[3.0, 3.0]] * 2)] * 2


def test_the_first_cause_is_told(call):
    errors = [one.exception() for one in call(fail_on_rank_1)]
    assert isinstance(errors[0], PeerFailedError)
    assert str(first_cause(errors)) == "no more data"


@pytest.mark.parametrize(
    ("variable", "value", "reason"),
    [
        ("HORA_MEETING", "127.0.0.1:1", "no address with numbers"),
        ("HORA_MEETING", "127.0.0.1:1 0 2", "no address with numbers"),
        ("RANK", "2", "from 0 to 1"),
        ("HORA_SECRET_FILE", "/none", "secret file /none"),
    ],
)
def test_variables_that_somebody_has_changed(variable, value, reason):
    told = {"HORA_MEETING": "127.0.0.1:1 1 1", "RANK": "1", "HORA_SECRET_FILE": "/none"}
    with pytest.raises(UsageError, match=reason):
        detect(told | {variable: value}, timeout=0)


def test_who_waits_in_vain_is_not_the_cause():
    cause = ValueError("no more data")
    assert first_cause([WaitTimeoutError("1 is missing"), cause]) is cause


def test_ranks_are_numbered_host_by_host():
    assert assign_ranks_by_host(["a", "b", "a", "c", "b"]) == [0, 2, 1, 4, 3]
