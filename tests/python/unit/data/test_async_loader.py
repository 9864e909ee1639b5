"""AsyncDataLoaderMixin: prefetching loses no batches and never hangs."""

from __future__ import annotations

import gc
import logging
import threading

import pytest
from hora.errors import UsageError


@pytest.fixture
def AsyncLoader(hvd):
    """A prefetching loader class over a range, built on the freshly imported modules."""
    from hora.data import AsyncDataLoaderMixin, BaseDataLoader

    class RangeLoader(BaseDataLoader):
        def __init__(self, count=5):
            self.count = count
            self.read = []

        def __len__(self):
            return self.count

        def _iterate(self):
            for number in range(self.count):
                self.read.append(number)
                yield number

    class AsyncLoader(AsyncDataLoaderMixin, RangeLoader):
        def _process_batch(self, batch):
            return batch, threading.current_thread() is threading.main_thread()

    return AsyncLoader


def loader_threads():
    return [t for t in threading.enumerate() if t.name == "hora-loader" and t.is_alive()]


@pytest.fixture(autouse=True)
def assert_no_leaked_thread():
    yield
    gc.collect()
    for thread in loader_threads():
        thread.join(10)
    assert loader_threads() == []


@pytest.mark.parametrize("size", [0, 1, 64])
def test_every_pass_has_every_batch(AsyncLoader, size):
    loader = AsyncLoader(size, count=7)
    assert len(loader) == 7
    for _ in range(3):
        assert list(loader) == [(number, True) for number in range(7)]
    loader.close_async_loader()
    loader.close_async_loader()
    assert len(list(loader)) == 7


def test_a_loader_without_a_thread(hvd):
    from hora.data import BaseDataLoader

    class Letters(BaseDataLoader):
        def _iterate(self):
            yield from "abc"

    assert list(iter(Letters())) == ["a", "b", "c"]
    with pytest.raises(NotImplementedError, match="BaseDataLoader does not define _iterate"):
        next(iter(BaseDataLoader()))
    with pytest.raises(NotImplementedError, match="Letters does not define __len__"):
        len(Letters())


def test_prefetching_is_bounded_by_the_queue_size(AsyncLoader):
    third = threading.Event()

    class Watched(AsyncLoader):
        def _iterate(self):
            for number in super()._iterate():
                if number == 2:
                    third.set()
                yield number

    loader = Watched(2, count=100)
    batches = iter(loader)
    assert next(batches)[0] == 0
    assert third.wait(10)  # the consumer has taken only one batch
    loader.close_async_loader()
    assert len(loader.read) <= 5
    assert list(batches) == []  # closing ends the pass


@pytest.mark.parametrize("size", [0, 1, 8])
def test_error_is_raised_after_the_preceding_batches(AsyncLoader, size):
    class Broken(AsyncLoader):
        def _iterate(self):
            yield from super()._iterate()
            raise OSError("disk gone")

    batches = iter(Broken(size, count=3))
    assert [next(batches)[0] for _ in range(3)] == [0, 1, 2]
    with pytest.raises(OSError, match="disk gone"):
        next(batches)


def test_leaving_early_ends_the_thread(AsyncLoader):
    loader = AsyncLoader(1, count=1000)
    for batch, _ in loader:
        if batch == 3:
            break
    assert [batch for batch, _ in loader] == list(range(1000))
    batches = iter(loader)
    next(batches)
    del batches, loader


def test_new_pass_stops_the_previous_one(AsyncLoader):
    loader = AsyncLoader(2, count=50)
    first = iter(loader)
    next(first)
    assert len(list(loader)) == 50
    assert list(first) == []


def test_closing_does_not_wait_for_a_stuck_reader(AsyncLoader, caplog):
    release = threading.Event()
    stuck = threading.Event()

    class Stuck(AsyncLoader):
        def _iterate(self):
            yield 0
            stuck.set()
            release.wait(30)

    loader = Stuck(4)
    batches = iter(loader)
    next(batches)
    assert stuck.wait(10)
    with caplog.at_level(logging.WARNING, "hora.data"):
        loader.close_async_loader(timeout=0.01)
    assert "timed out after 0.01 s waiting for the prefetch thread" in caplog.text
    release.set()


def test_debug_option_logs_queued_batches(AsyncLoader, caplog):
    with caplog.at_level(logging.INFO, "hora.data"):
        list(AsyncLoader(async_loader_queue_size=2, debug_data_loader=True, count=2))
    assert "batch 1 is queued" in caplog.text


@pytest.mark.parametrize("size", [-1, 1.5, None])
def test_invalid_queue_size_is_rejected(AsyncLoader, size):
    with pytest.raises(UsageError, match="async_loader_queue_size"):
        AsyncLoader(size)
