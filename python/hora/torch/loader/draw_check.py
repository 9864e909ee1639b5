"""The check that the ranks' training steps draw different random numbers."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import ClassVar

import torch

from hora._internal.script_warnings import warn
from hora.process_sets import ProcessSet
from hora.torch.generators import GLOBAL_GENERATORS, current_gpu_generator, get_states
from hora.torch.loader.messages import Exchange, serialize

# A single draw, such as the seed of another loader, is not part of training.
_WATCHED_STEPS = 3
_SEED_CALLS = {
    "torch": "torch.manual_seed",
    "cuda": "torch.manual_seed",
    "random": "random.seed",
    "numpy": "numpy.random.seed",
}
_SHARED_LOSS = (
    ". Exception: all ranks must make the same random choices among the results of loader.gather, "
    "sum or mean with with_grad=True. If those are the only random numbers, change nothing. "
    "Otherwise draw them from a separate generator that has the same seed on all ranks"
)


class DrawCheck:
    """Watches some steps of one loader in one group of ranks. Not thread-safe.

    It starts to watch after batches 0, 8, 16, 32 and so on, because the first ones may not train.
    A step is the time between two batches. Two ranks draw the same numbers if a global generator
    advances in each watched step, and had the same state on both ranks before its first draw.

    Attributes:
        has_shared_loss: The script uses ``with_grad=True``, after which all ranks must draw alike.
    """

    _watching: ClassVar[weakref.WeakSet[DrawCheck]] = weakref.WeakSet()
    _has_warned: ClassVar[bool] = False

    def __init__(self, name: str, process_set: ProcessSet) -> None:
        self.has_shared_loss = False
        self._name = f"{name}.random numbers"
        self._process_set = process_set
        self._batches = 0
        self._first = 0  # the batch at which the watched steps start
        self._states: dict[str, str] = {}  # the digests of the generators at the last observation
        self._first_draws: dict[str, str] = {}  # their digests before their first draw
        self._drawn: set[str] = set()  # in the current step
        self._steps: Counter[str] = Counter()  # in which each generator has advanced
        self._exchange: Exchange | None = None

    @classmethod
    @contextmanager
    def ignoring_draws(cls) -> Iterator[None]:
        """Encloses the draws of a sampler or loader, which the ranks may share."""
        for check in cls._watching:
            check._observe()
        try:
            yield
        finally:
            for check in cls._watching:
                check._states = _digests()

    def count_batch(self) -> None:
        """Ends a step. Collective, but waits only for an exchange from an earlier step."""
        if self._batches >= 8 and self._batches.bit_count() == 1:
            self._first = self._batches
            self._states, self._first_draws, self._steps = {}, {}, Counter()
        step = self._batches - self._first
        self._batches += 1
        if step > _WATCHED_STEPS:
            self.finish()
            return
        self._observe()
        self._watching.add(self)
        if torch.is_grad_enabled():
            self._steps.update(self._drawn)
        self._drawn.clear()
        if step == _WATCHED_STEPS:
            self._watching.discard(self)
            names = [name for name, steps in self._steps.items() if steps == _WATCHED_STEPS]
            draws = [(name, self._first_draws[name]) for name in names]
            self._exchange = Exchange(self._name, draws or None, self._process_set)

    def finish(self) -> None:
        """Evaluates the exchange, if it has started. Warns on the first rank, once per process."""
        exchange, self._exchange = self._exchange, None
        if exchange is None:
            return
        counts = Counter(draw for draws in exchange.wait() for draw in draws)
        calls = sorted({_SEED_CALLS[name] for (name, _), count in counts.items() if count > 1})
        if calls and self._process_set.rank() == 0 and not DrawCheck._has_warned:
            DrawCheck._has_warned = True
            lines = " and ".join(f"{call}(1 + hvd.rank())" for call in calls)
            warn(
                "wrap_loader: the training steps of several ranks draw the same random numbers, so "
                "their parts of a batch get the same dropout, noise or augmentation. After you "
                "have created the models and their copies, and have split the dataset, add "
                f"{lines}{_SHARED_LOSS if self.has_shared_loss else ''}",
                RuntimeWarning,
            )

    def _observe(self) -> None:
        before, self._states = self._states, _digests()
        for name, digest in before.items():
            if digest != self._states[name]:
                self._drawn.add(name)
                self._first_draws.setdefault(name, digest)


def _digests() -> dict[str, str]:
    states = get_states(GLOBAL_GENERATORS | current_gpu_generator())
    return {
        name: blake2b(serialize(state), digest_size=8).hexdigest() for name, state in states.items()
    }
