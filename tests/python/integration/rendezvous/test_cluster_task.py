"""Functions that run as ranks in processes of Ray or Spark, simulated by a process pool."""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import sys
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
from hora.core.ops import SequenceCounter, save_sequence_counters
from hora.elastic.stages.replay import stages
from hora.errors import (
    ErrorReason,
    HoraError,
    PeerFailedError,
    StallError,
    UsageError,
    WaitTimeoutError,
)
from hora.launch.options.job_spec import ElasticSpec
from hora.membership.detect import detect, session
from hora.membership.launcher_protocol import SigtermHandled, new_job_key
from hora.membership.root_cause import classify_error, root_cause
from hora.ray_spark.cluster_task import (
    ClusterTask,
    RendezvousHost,
    assign_ranks_by_host,
    call_or_abort,
    job_environment,
)
from hora.ray_spark.elastic_driver import ElasticDriver, WorkerLostError
from hora.ray_spark.elastic_rank import ElasticRank
from support.launchers.launcher_variables import check_variables

pytestmark = pytest.mark.extended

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


@pytest.mark.basic
@pytest.mark.torch_independent
def test_ranks_need_no_torch(call):
    assert [future.result() for future in call(add_up_without_torch)] == [
        ("hora", [[3.0, 3.0]] * 2)
    ] * 2


def environment():
    return dict(os.environ)


def test_ranks_get_the_variables_of_torchrun_and_horovod(call):
    check_variables([future.result() for future in call(environment)], HOSTS, horovod=True)


def describe_key_file():
    path = Path(os.environ["HORA_SECRET_FILE"])
    return path, path.read_text()


def test_key_file_ends_with_the_call():
    task = ClusterTask.create(describe_key_file, [], {}, 2)
    with closing(RendezvousHost(task.key, HOSTS)) as rendezvous:
        path, key = task.run_as_rank(0, rendezvous.variables)
        assert key == task.key
        assert not path.exists()


def report_key_file_and_die(report):
    report.symlink_to(os.environ["HORA_SECRET_FILE"])
    signal.raise_signal(signal.SIGKILL)


def test_killed_worker_leaves_no_key_file(tmp_path):
    report = tmp_path / "key"
    task = ClusterTask.create(report_key_file_and_die, [report], {}, 2)
    with closing(RendezvousHost(task.key, HOSTS)) as rendezvous:
        spawn = multiprocessing.get_context("spawn")
        worker = spawn.Process(target=task.run_as_rank, args=(0, rendezvous.variables))
        worker.start()
        worker.join()
    assert worker.exitcode == -signal.SIGKILL
    assert report.is_symlink()
    assert not report.exists()


class ReportingWorker:
    """A worker of an elastic job, whose function returns its variables at once."""

    def __init__(self, _key, host):
        self._answers = {"open_channel": host, "reserve_master_port": 29500}

    def invoke(self, method, *_args):
        future = Future()
        future.set_result(self._answers.get(method, ""))
        return future

    def call(self, _task, variables):
        self._answers["call"] = variables
        return self.invoke("call")

    def kill(self):
        pass


def test_elastic_ranks_get_the_variables_of_torchrun_and_horovod():
    spec = ElasticSpec(1, max_size=8)
    logger = logging.getLogger(__name__)
    driver = ElasticDriver(ReportingWorker, lambda: {"a": 1, "b": 2}, spec, logger)
    environments = driver.run(ClusterTask.create(environment, [], {}, 8))
    check_variables(environments, ["a", "b", "b"], horovod=True)
    assert environments[0]["MASTER_ADDR"] == "a"


class DistantWorker(ReportingWorker):
    """A worker that runs no ``receive`` of a job until the next job has started."""

    def __init__(self, key, host):
        super().__init__(key, host)
        self.rank = ElasticRank(key, host)
        self.receives = []

    def invoke(self, method, *args):
        if method == "open_channel":
            self.rank.open_channel(*args)
        if method != "receive":
            return super().invoke(method, *args)
        self.receives.append(partial(self.rank.receive, *args))
        return Future()


def send_on_channel(packet):
    os.write(int(os.environ["HORA_BOOTSTRAP_FD"]), packet.encode())


def driver_of(worker):
    logger = logging.getLogger(__name__)
    return ElasticDriver(lambda *_: worker, lambda: {"a": 1}, ElasticSpec(1, max_size=1), logger)


def test_receive_of_the_previous_elastic_job_neither_delays_the_next_nor_takes_its_message():
    worker = DistantWorker(new_job_key(), "a")
    driver = driver_of(worker)
    task = ClusterTask.create(send_on_channel, ["join"], {}, 1)
    for _ in range(2):
        driver.run(task)
    worker.rank.call(task, {})
    assert [receive() for receive in worker.receives] == ["", "join"]


def join_launcher():
    """Reads the first assignment from the socket, as ``hvd.init()`` does."""
    assert session.horarun_assignment() is not None
    session.send_to_launcher(SigtermHandled())
    return os.environ["HORA_BOOTSTRAP_FD"]


def test_elastic_jobs_leak_no_socket_and_may_reuse_its_descriptor():
    def count_descriptors():
        return len(os.listdir("/proc/self/fd"))

    before = count_descriptors()
    task = ClusterTask.create(join_launcher, [], {}, 1)
    rank = ElasticRank(task.key, "a")
    descriptors = set()
    for number in range(10):
        rank.open_channel(number)
        descriptors.add(rank.call(task, {}))
        assert "SigtermHandled" in rank.receive(number)
    assert len(descriptors) < 10
    rank.close()
    assert count_descriptors() == before


def test_handler_of_sigchld_runs_only_during_calls():
    received = []
    call_or_abort(signal.signal, signal.SIGCHLD, lambda *_: received.append("SIGCHLD"))
    signal.raise_signal(signal.SIGCHLD)
    assert received == []
    call_or_abort(signal.raise_signal, signal.SIGCHLD)
    call_or_abort(signal.signal, signal.SIGCHLD, signal.SIG_DFL)
    assert received == ["SIGCHLD"]


def test_warning_names_the_host_of_a_worker_that_died_between_elastic_jobs(caplog):
    worker = ReportingWorker("", "a")
    driver = driver_of(worker)
    task = ClusterTask.create(environment, [], {}, 1)
    driver.run(task)
    lost = Future()
    lost.set_exception(WorkerLostError("killed"))
    worker.invoke = lambda *_: lost
    with pytest.raises(HoraError):
        driver.run(task)
    assert caplog.messages[0] == "rank 0 (on a) has died: killed"


def test_worker_starts_each_job_like_a_new_process():
    counter = SequenceCounter("test")
    for _ in range(2):
        with job_environment({}), stages.enter(counter, "train()"):
            found = stages.index, counter.next()
            save_sequence_counters()
    assert found == (0, 0)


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
