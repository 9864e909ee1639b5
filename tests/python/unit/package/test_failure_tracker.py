"""The verdicts about an exception's fate, which depend on Python's frames and tracebacks.

tests/gpu/test_lost_results.py tests them together with the engine's interruptions.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from hora.core.failure_tracker import FailureTracker, Verdict
from hora.errors import PeerFailedError
from hora.membership.root_cause import record_wrapped_error

pytestmark = pytest.mark.torch_version  # also runs on the newest Python


class Script:
    def __init__(self) -> None:
        self.tracker = FailureTracker()

    def fail(self, *_) -> None:
        error = PeerFailedError("rank 1 has failed")
        self.tracker.add(error, is_interruption=True)
        raise error

    def fail_quietly(self, _=None) -> None:
        with contextlib.suppress(Exception):
            self.fail()

    def judge(self) -> Verdict:
        return self.tracker.judge(sys._getframe(1), has_lost_results=True)


@pytest.fixture
def script(monkeypatch) -> Script:
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)
    return Script()


def log(script):
    logger = logging.Logger("script")
    logger.addHandler(logging.StreamHandler())
    logger.info("%s", type("Loss", (), {"__str__": script.fail})())


def close_generator(script):
    def steps():
        try:
            yield
        finally:
            with contextlib.nullcontext():
                script.fail()

    next(steps())


def release_with(callback):
    target = set()
    reference = weakref.ref(target, callback)
    del target
    assert reference() is None


@pytest.mark.parametrize(
    "discard",
    [
        log,
        close_generator,
        lambda script: release_with(script.fail),
        lambda script: release_with(script.fail_quietly),
        lambda script: weakref.finalize(set(), script.fail_quietly),
        lambda script: type("Report", (), {"__del__": lambda _: script.fail_quietly()})() and None,
    ],
)
def test_discarded_error_is_raised_again(script, discard):
    discard(script)
    assert script.judge() is Verdict.RAISE


def test_error_that_is_caught_below_the_handler_of_logging_is_not_the_failure(script, monkeypatch):
    class Stream:
        def write(self, _):
            try:
                raise BlockingIOError
            except BlockingIOError:
                verdicts.add(script.judge())

    verdicts = set()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", Stream())
        log(script)
    assert verdicts == {Verdict.BEING_HANDLED} and script.judge() is Verdict.RAISE


def replace_error(script):
    with contextlib.suppress(KeyError):
        convert(script)


def convert(script):
    try:
        script.fail()
    except PeerFailedError:
        raise KeyError from None


def catch_in_generator(script):
    def steps():
        yield
        with contextlib.suppress(PeerFailedError):
            script.fail()

    list(steps())


@pytest.mark.parametrize("catch", [Script.fail_quietly, replace_error, catch_in_generator])
def test_error_that_the_script_has_caught_is_received(script, catch):
    catch(script)
    assert script.judge() is Verdict.RECEIVED


def test_error_may_yet_be_discarded_while_a_handler_runs_below_the_standard_library(script):
    @contextlib.contextmanager(lambda: (yield))()
    def judge_in_handler():
        try:
            script.fail()
        except PeerFailedError:
            return script.judge()

    assert judge_in_handler() is Verdict.BEING_HANDLED
    assert script.judge() is Verdict.RECEIVED


def test_error_of_another_thread_is_received_only_once_it_is_passed_on(script):
    def fail():
        error = PeerFailedError("rank 1 has failed")
        script.tracker.add(error, is_interruption=False)
        raise error

    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(fail)
    assert script.judge() is Verdict.RAISE
    with contextlib.suppress(PeerFailedError):
        future.result()
    assert script.judge() is Verdict.RECEIVED


def test_error_that_pytorch_has_wrapped_is_received(script):
    error = PeerFailedError("rank 1 has failed in a compiled graph")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(script.tracker.add, error, is_interruption=False)
    record_wrapped_error(error)
    assert script.judge() is Verdict.RAISE
    try:
        raise RuntimeError(f"hora::allreduce: {error}")
    except RuntimeError:
        script.judge()
    assert script.judge() is Verdict.RECEIVED
