"""One pass over a sampler: the first rank reads it ahead, and sends its batches to all ranks."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

import numpy
import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from hora import runtime
from hora._internal.script_warnings import warn
from hora.data.dataset_digest import warn_about_datasets
from hora.errors import HoraError
from hora.process_sets import ProcessSet
from hora.torch.generators import (
    GLOBAL_GENERATORS,
    States,
    get_states,
    preserving_states,
    set_states,
)
from hora.torch.loader.draw_check import DrawCheck
from hora.torch.loader.generators import own_generators
from hora.torch.loader.messages import Exchange, pack, serialize

BATCHES_PER_MESSAGE = 16
_pass_numbers = itertools.count()  # the messages of an abandoned pass may still be in flight


@dataclass(slots=True)
class Position:
    """A position within a pass, which is the same on all ranks.

    Attributes:
        states: The first rank's generators when it called ``iter`` on the sampler, and ``next``.
        read: The number of calls of ``next`` on the sampler.
        yielded: The number of batches that the script has received.
        checksum: That of the last such batch, to verify that a resumed pass has the same order.
    """

    states: list[States] = field(default_factory=list)
    read: int = 0
    yielded: int = 0
    checksum: int = 0


def checksum_of(batch: object) -> int:
    """Returns the checksum of a batch's keys."""
    return crc32(serialize(pack(batch)))


def _has_checksum(batch: object, checksum: int) -> bool:
    """Also accepts the checksum of release 0.7, which did not pack the batch."""
    return checksum in (checksum_of(batch), crc32(serialize(batch)))


class BatchStream:
    """An iterator over the batches of the first rank's sampler. Collective; not thread-safe.

    Every rank reads its own sampler just as far, so that the generators advance alike. Only the
    first batch waits for a round trip: each later message is sent while its predecessor is used.
    Only ``start`` and ``next`` communicate, so the ranks must call them at the same points.
    """

    def __init__(
        self, loader: DataLoader[Any], name: str, process_set: ProcessSet, position: Position
    ) -> None:
        """``position`` is new, or that of a pass to resume. The stream updates it."""
        self.position = position
        self.dataset_digest = ""  # if set, the first message compares it between the ranks
        self._loader = loader
        self._name = name
        self._process_set = process_set
        self._is_resumed = bool(position.states)
        self._is_root = process_set.rank() == 0
        self._generators = GLOBAL_GENERATORS | own_generators(loader)
        self._sampler: Iterator[Any] | None = None
        self._length: int | None = None  # see _length_if_end_draws
        self._first: tuple[list[Any], bool] | None = None  # the content of the first message
        self._pass_name = ""
        self._ready: deque[Any] = deque()
        self._in_flight: Exchange | None = None
        self._has_ended = False  # no further message follows

    def open_sampler(self) -> None:
        """Calls ``iter`` on the sampler, which may draw random numbers."""
        self.position.states = [get_states(self._generators)]
        self._sampler = iter(self._loader._index_sampler)

    def read_first(self) -> tuple[list[Any], bool]:
        """Returns this rank's first batches, and whether they are the last. Reads them once."""
        if self._first is None:
            with DrawCheck.ignoring_draws():
                self._length = _length_if_end_draws(self._loader)
                batches, count = self._resume() if self._is_resumed else self._begin()
            self._first = batches, len(batches) < count
        return self._first

    def start(self, depth: int) -> int:
        """Exchanges the first message, and returns the largest ``depth`` of any rank."""
        first, position, start = self.read_first(), self.position, None
        if self._is_root:
            progress = position.states, position.read, position.yielded, position.checksum
            start = next(_pass_numbers), self._length, progress, _packed(*first)
        own = runtime.rank(), self.dataset_digest, depth, start
        is_needed = self._is_root or self.dataset_digest or depth
        received = Exchange(self._name, own if is_needed else None, self._process_set).wait()
        ranks, digests, depths, starts = zip(*received, strict=True)
        number, self._length, progress, message = starts[0]
        position.states, position.read, position.yielded, position.checksum = progress
        self._pass_name = f"{self._name}.iteration {number}"
        self._receive(message)
        different = [rank for rank, each in zip(ranks, digests, strict=True) if each != digests[0]]
        if digests[0] and different:
            warn_about_datasets(f"{ranks[0]} and {different[0]}")
        return int(max(depths))

    def __iter__(self) -> BatchStream:
        return self

    def __next__(self) -> Any:
        while not self._ready:
            if self._has_ended:
                raise StopIteration
            self._receive(*(self._in_flight or self._send(self._next_count())).wait())
        batch = self._ready.popleft()
        if self._may_read_ahead():
            self._in_flight = self._send(self._next_count())
        return batch

    def is_exhausted(self) -> bool:
        """Returns whether the last batch is known to have been taken. Starts no collective."""
        if not self._pass_name:
            return False
        if self._in_flight is not None and not self._ready:
            with suppress(HoraError):  # a script may save its state after a rank has failed
                self._receive(*self._in_flight.wait())
        return not self._ready and (self._has_ended or self.position.read == self._length)

    def _begin(self) -> tuple[list[Any], int]:
        """Returns the first batches, and how many it has requested."""
        if self._sampler is None:
            self.open_sampler()
        self.position.states.append(get_states(self._generators))
        count = self._next_count()
        return self._read(count), count

    def _resume(self) -> tuple[list[Any], int]:
        """Repeats the reads up to the position, and returns the batches that were read ahead."""
        position = self.position
        read, position.read = position.read, position.yielded
        with preserving_states(self._generators):
            set_states(self._generators, position.states[0])
            self._sampler = iter(self._loader._index_sampler)
            set_states(self._generators, position.states[-1])
            last = itertools.islice(self._sampler, max(position.yielded - 1, 0), position.yielded)
            is_restored = any(_has_checksum(self._keys(each), position.checksum) for each in last)
            batches = self._read(read - position.yielded)
        if not read:  # the script had only called iter()
            return self._begin()
        if self._is_root and position.yielded and not is_restored:
            warn(
                "wrap_loader: cannot restore the sampler's order, so the iteration continues after "
                f"batch {position.yielded} of another order, and samples may be skipped or "
                "repeated. To resume exactly, keep the dataset and the batch size, and let the "
                "sampler's order depend only on its epoch attribute and on generators that it "
                "uses when the iteration starts",
                RuntimeWarning,
            )
        return batches, read - position.yielded

    def _next_count(self) -> int:
        """Returns the number of batches in the next message."""
        if self._length is None or self.position.read > self._length:
            return BATCHES_PER_MESSAGE
        return max(1, min(BATCHES_PER_MESSAGE, self._length - 1 - self.position.read))

    def _may_read_ahead(self) -> bool:
        if self._has_ended or self._in_flight or self.position.read == self._length:
            return False
        is_last_batch = self.position.read + 1 == self._length
        return len(self._ready) < (1 if is_last_batch else BATCHES_PER_MESSAGE)

    def _read(self, count: int) -> list[Any]:
        assert self._sampler is not None
        self.position.read += count
        return [self._keys(batch) for batch in itertools.islice(self._sampler, count)]

    def _keys(self, batch: Any) -> Any:
        """Returns a batch as a new sequence, because a sampler may refill the same list."""
        if isinstance(batch, torch.Tensor):
            return batch.clone()
        if isinstance(batch, numpy.ndarray):
            return batch.copy()
        is_iterable = self._loader.batch_sampler is not None or isinstance(batch, (list, range))
        return list(batch) if is_iterable else batch

    def _send(self, count: int) -> Exchange:
        with DrawCheck.ignoring_draws():
            batches = self._read(count)
        message = _packed(batches, len(batches) < count) if self._is_root else None
        return Exchange(self._pass_name, message, self._process_set)

    def _receive(self, message: tuple[list[Any], bool]) -> None:
        batches, self._has_ended = message
        self._ready += batches
        self._in_flight = None


def _packed(batches: list[Any], has_ended: bool) -> tuple[list[Any], bool]:
    return list(map(pack, batches)), has_ended


def _length_if_end_draws(loader: DataLoader[Any]) -> int | None:
    """Returns the number of batches if the stream must not read the end of the sampler ahead.

    A ``RandomSampler`` draws from its generator once more at its end. A script that leaves the pass
    early, as ``next(iter(loader))`` does, would then get another order in its next pass.
    """
    batches = loader._index_sampler
    sampler = batches.sampler if type(batches) is BatchSampler else None
    has_generator = type(sampler) is RandomSampler and sampler.generator is not None
    return len(loader) if has_generator else None
