"""Functions that run as ranks in processes of Ray or Spark, simulated by a process pool."""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing

import pytest
from hora.errors import ErrorReason, PeerFailedError, StallError, UsageError, WaitTimeoutError
from hora.integrations.cluster_task import ClusterTask, RendezvousHost, assign_ranks_by_host
from hora.membership.detect import detect
from hora.membership.root_cause import classify_error, root_cause

HOSTS = ["127.0.0.1"] * 2


@pytest.fixture
def call():
    """Returns a function that runs its argument on two ranks and returns their futures."""
    spawn = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        processes = stack.enter_context(ProcessPoolExecutor(2, mp_context=spawn))

        def on_ranks(function):
            job = ClusterTask.create(function, [], {}, 2)
            rendezvous = stack.enter_context(closing(RendezvousHost(job.key, HOSTS)))
            return [
                processes.submit(job.run_as_rank, rank, rendezvous.variables) for rank in range(2)
            ]

        yield on_ranks


def root_cause_of(errors):
    return root_cause({error: classify_error(error, rank) for rank, error in enumerate(errors)})


def add_up_without_torch():
    sys.modules["torch"] = None  # as if it were not installed
    import hora
    import numpy

    sums = []
    for _ in range(2):  # the same ranks can rendezvous again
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


@pytest.mark.smoke
def test_ranks_need_no_torch(call):
    assert [future.result() for future in call(add_up_without_torch)] == [
        ("hora", [[3.0, 3.0]] * 2)
    ] * 2


def test_root_cause_is_the_error_of_the_failed_rank(call):
    errors = [future.exception() for future in call(fail_on_rank_1)]
    assert isinstance(errors[0], PeerFailedError)
    assert str(root_cause_of(errors)) == "no more data"


@pytest.mark.parametrize(
    ("variable", "value", "reason"),
    [
        ("HORA_MEETING", "127.0.0.1:1", "expected an address followed by the number of ranks"),
        ("HORA_RENDEZVOUS_ENDPOINT", "127.0.0.1:1 0 2", "ENDPOINT=.* expected an address followed"),
        ("RANK", "2", "from 0 to 1"),
        ("HORA_SECRET_FILE", "/none", "secret file /none"),
    ],
)
def test_invalid_variables_are_rejected(variable, value, reason):
    environ = {"HORA_MEETING": "127.0.0.1:1 1 1", "RANK": "1", "HORA_SECRET_FILE": "/none"}
    with pytest.raises(UsageError, match=reason):
        detect(environ | {variable: value}, timeout=0)


def test_timed_out_rank_is_not_the_root_cause():
    cause = ValueError("no more data")
    assert root_cause_of([WaitTimeoutError("1 is missing"), cause]) is cause


def test_waiting_rank_is_not_the_root_cause_of_a_stall():
    late = {"reason": ErrorReason.NEVER_SUBMITTED, "ranks": (1, 3)}
    errors = [StallError("stalled", **late) for _ in range(4)]
    assert root_cause_of(errors) is errors[1]


def test_ranks_are_numbered_host_by_host():
    assert assign_ranks_by_host(["a", "b", "a", "c", "b"]) == [0, 2, 1, 4, 3]
