"""A script cannot go on with the result of an operation that was aborted after it had returned.

The GPU of rank 1 stops before an allreduce, which returns on both ranks. Rank 1 aborts the job on a
signal from rank 0, which runs the script.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import io
import logging
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hora import _core, runtime
from hora.errors import PeerFailedError
from support.jobs.waiting import wait_until

pytestmark = pytest.mark.ranks(2, 2)


class Failure:
    """Rank 0's side of the allreduce that will be aborted."""

    def __init__(self, hvd, simulator, values) -> None:
        self._hvd = hvd
        self._simulator = simulator
        self.values = values

    def abort(self) -> None:
        self._hvd.allreduce_async(torch.ones(1), name="abort")

    def abort_once_blocked(self) -> None:
        """Starts the abort as soon as a thread waits for the GPU."""
        before = self._simulator.count_work()["host_waits"]

        def watch() -> None:
            wait_until(lambda: self._simulator.count_work()["host_waits"] > before, "a host wait")
            self.abort()

        threading.Thread(target=watch).start()

    def abort_and_wait_on_cpu(self) -> None:
        self.abort()
        self._hvd.allreduce(torch.ones(1), name="only on rank 0")


@pytest.fixture
def run_on_rank_0(hvd, simulator, restart, monkeypatch, tmp_path_factory):
    """Returns a function that calls its argument with a ``Failure``."""
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)
    hvd.shutdown()  # after an error that an earlier test has caught, operations wait for the GPU
    hvd.init()
    values = hvd.allreduce_(torch.ones(1, device=hvd.set_device()))
    torch.cuda.synchronize()
    has_ended = hvd.broadcast_object(tmp_path_factory.mktemp("script") / "has ended")

    def run(script) -> None:
        if hvd.rank() == 0:
            try:
                script(Failure(hvd, simulator, hvd.allreduce_(values)))
            finally:
                has_ended.touch()
            return
        with simulator.held(torch.cuda.current_stream()):
            hvd.allreduce_(values)
            hvd.allreduce(torch.ones(1), name="abort")
            _core.abort("rank 1 has failed")
            wait_until(has_ended.exists, "rank 0")  # the allreduce could otherwise still finish

    return run


def go_on() -> None:
    """Stands for the rest of a script. Python checks for pending errors in each iteration."""
    for _ in range(1000):
        pass


def read_in_logging(values) -> None:
    logger = logging.Logger("training")
    for _ in range(2):
        logger.addHandler(logging.StreamHandler(io.StringIO()))
    logger.info("loss %.3f", values)


def read_in_repr_for_logging(values) -> None:
    """The error passes through a ``with`` block of the script before ``logging`` catches it."""

    class Loss:
        def __repr__(self) -> str:
            with torch.no_grad():
                return str(values.item())

    logger = logging.Logger("training")
    logger.addHandler(logging.StreamHandler(io.StringIO()))
    logger.info("loss %r", Loss())


def read_quietly(values) -> None:
    with contextlib.suppress(Exception):
        values.item()
    go_on()


def in_callback(read):
    def release(values) -> None:
        target = set()
        reference = weakref.ref(target, lambda _: read(values))
        del target
        assert reference() is None

    return release


def in_del(read):
    def release(values) -> None:
        type("Report", (), {"__del__": lambda _: read(values)})()

    return release


def read_in_discarded_generator(values) -> None:
    def steps():
        try:
            yield
        finally:
            values.item()

    next(steps())


def read_in_future(values) -> None:
    async def read() -> None:
        values.item()

    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)
    with contextlib.closing(loop):
        loop.run_until_complete(asyncio.wait([loop.create_task(read())]))


DISCARDING = {
    "logging": read_in_logging,
    "logging a repr": read_in_repr_for_logging,
    "weak reference": in_callback(torch.Tensor.item),
    "weak reference with a handler": in_callback(read_quietly),
    "__del__ with a handler": in_del(read_quietly),
    "generator": read_in_discarded_generator,
    "asyncio task": read_in_future,
}


@pytest.mark.parametrize("read", DISCARDING.values(), ids=DISCARDING)
def test_discarded_error_is_raised_again_until_the_script_has_it(run_on_rank_0, read):
    def script(failure):
        failure.abort_once_blocked()
        with pytest.raises(PeerFailedError, match=r"has failed.* may be invalid"):  # noqa: PT012
            read(failure.values)
            go_on()
        go_on()

    run_on_rank_0(script)


def test_error_of_another_thread_does_not_cancel_that_of_the_main_thread(run_on_rank_0):
    def script(failure):
        def report_metrics() -> None:
            with contextlib.suppress(PeerFailedError):
                failure.abort_and_wait_on_cpu()

        thread = threading.Thread(target=report_metrics)
        with pytest.raises(PeerFailedError, match="may be invalid"):  # noqa: PT012
            thread.start()
            thread.join()
            failure.values.item()
        go_on()

    run_on_rank_0(script)


def step_with_read(failure) -> None:
    failure.abort_once_blocked()
    failure.values.item()


def step_with_failing_hook(failure) -> None:
    """The operation's error arises on autograd's thread."""
    weight = torch.ones(1, device="cuda", requires_grad=True)
    weight.register_hook(lambda _: failure.abort_and_wait_on_cpu())
    weight.sum().backward()


@pytest.mark.parametrize(
    "step", [step_with_read, Failure.abort_and_wait_on_cpu, step_with_failing_hook]
)
@pytest.mark.parametrize("handler", ["empty", "restarts"])
def test_script_that_catches_the_failure_gets_no_second_error(hvd, run_on_rank_0, step, handler):
    # The decorator puts a frame of the standard library between those of the script.
    @contextlib.contextmanager(lambda: (yield))()
    def script(failure):
        try:
            step(failure)
        except PeerFailedError:
            if handler == "restarts":
                go_on()
                hvd.shutdown()
        else:
            pytest.fail("the step has not failed")
        go_on()

    run_on_rank_0(script)


def test_retry_loop_recovers_in_a_job_that_is_not_elastic(hvd, run_on_rank_0, monkeypatch):
    # The reset must not raise the error again. It would be retried after this one, but not a stall.
    monkeypatch.setattr(runtime, "retry_on_peer_failure", lambda join: join())
    attempts = []

    @hvd.elastic.run
    def train(state):
        attempts.append(state.step)
        if len(attempts) == 1:
            state.step += 1
            run_on_rank_0(step_with_read)
        return hvd.allreduce(torch.ones(1, device=hvd.set_device()), op=hvd.Sum).item()

    assert train(hvd.elastic.ObjectState(step=0)) == 2
    assert attempts == [0, 0]


def test_caught_error_keeps_no_tensor_alive(run_on_rank_0):
    references = []

    def step(failure):
        activations = torch.ones(3)
        references.append(weakref.ref(activations))
        step_with_read(failure)

    def script(failure):
        with pytest.raises(PeerFailedError):
            step(failure)
        go_on()
        gc.collect()
        assert references[0]() is None

    run_on_rank_0(script)


def test_saves_and_commits_raise_until_the_group_is_reset(hvd, run_on_rank_0, tmp_path):
    path = tmp_path / "checkpoint"
    state = hvd.elastic.ObjectState(step=0)
    hvd.save_on_primary("valid", path)

    def script(failure):
        with pytest.raises(PeerFailedError):
            step_with_read(failure)
        for target in (path, io.BytesIO()):
            with pytest.raises(PeerFailedError, match="may be invalid"):
                hvd.save_on_primary(failure.values, target)
        with pytest.raises(PeerFailedError, match="may be invalid"):
            state.commit()
        assert torch.load(path) == "valid"

    run_on_rank_0(script)
    hvd.shutdown()
    hvd.init()
    hvd.save_on_primary("after the reset", path)
    state.commit()
    assert hvd.load_from_primary(path) == "after the reset"


def test_thread_that_saves_during_the_abort_keeps_the_checkpoint(hvd, run_on_rank_0, tmp_path):
    path = tmp_path / "checkpoint"
    hvd.save_on_primary("valid", path)

    def script(failure):
        def save() -> None:
            torch.cuda.set_device(hvd.device())
            may_save.acquire()  # until the main thread is ready for its error
            failure.abort_once_blocked()
            hvd.save_on_primary(failure.values, path)

        may_save = threading.Semaphore(0)
        with ThreadPoolExecutor(1) as thread:
            future = thread.submit(save)
            with pytest.raises(PeerFailedError):  # noqa: PT012
                may_save.release()
                wait_until(lambda: False, "the error")
            assert isinstance(future.exception(), PeerFailedError)
        assert torch.load(path) == "valid" and list(tmp_path.iterdir()) == [path]

    run_on_rank_0(script)
