"""Loads samples again, to find those that ``parallel_loader`` cannot reproduce on any rank."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy
import torch

from hora.cli.verify.records import Dependence
from hora.cli.verify.worker.seeds import identity
from hora.cli.verify.worker.session import Session
from hora.torch.generator_search import find_dataset_generators
from hora.torch.generators import generator_of, preserving_states, seed_generator
from hora.torch.parts.containers import flatten

_TOLERANCE = 1e-4  # a dataset may round otherwise if it computes several samples at once


def find_dependence(
    session: Session, dataset: Any, keys: Sequence[Any]
) -> tuple[Dependence, Any] | None:
    """Returns what a sample depends on besides its key and its seed, and that key.

    The caller suspends the session, and restores the global generators.
    """
    found = find_dataset_generators(dataset)
    accessors = {str(i): x for i, x in enumerate(map(generator_of, found)) if x is not None}
    with preserving_states(accessors):
        loads = _Loads(session, dataset, found)
        expected = [loads.values([each]) for each in keys]
        pairs = list(zip(keys, expected, strict=True))
        for key, values in reversed(pairs):
            if not _are_equal(values, loads.values([key])):
                return Dependence.EARLIER_SAMPLES, key
        for key, values in pairs:
            if not _are_equal(values, loads.values([key], has_other_generators=True)):
                return Dependence.GENERATOR, key
        if getattr(dataset, "__getitems__", None) and loads.are_deterministic(keys):
            for index, (key, values) in enumerate(pairs):
                if not _are_equal(values, loads.values(keys, index)):
                    return Dependence.OTHER_KEYS, key
    return None


class _Loads:
    """Loads samples of a dataset in which ``parallel_loader`` has found these generators."""

    def __init__(self, session: Session, dataset: Any, found: list[Any]) -> None:
        self._session, self._dataset, self._found = session, dataset, found

    def values(
        self, keys: Sequence[Any], index: int = 0, *, has_other_generators: bool = False
    ) -> list[Any] | None:
        """Returns copies of the leaves of one sample, or None if the dataset raises.

        With ``has_other_generators``, all other generators yield other numbers.
        """
        session, dataset = self._session, self._dataset
        seed = self._seed(keys[index])
        if has_other_generators:
            session.found_generators = set(map(identity, self._found))
            session.generators.seed_created(seed ^ 1, session.found_generators)
        try:
            load_several = getattr(dataset, "__getitems__", None)
            sample = load_several(list(keys))[index] if load_several else dataset[keys[index]]
        except Exception:  # it has loaded this sample before
            return None
        finally:
            session.found_generators = None
        return [_copied(each) for _, each in flatten(sample)]

    def are_deterministic(self, keys: Sequence[Any]) -> bool:
        """Returns whether ``__getitems__`` draws nothing, so that it gets all keys of a part."""
        self._seed(None)
        before = self._states()
        with suppress(Exception):
            self._dataset.__getitems__(list(keys))
        return self._states() == before

    def _seed(self, key: Any) -> int:
        seed = self._session.generators.seed("check", ascii(key))
        for each in self._found:  # the dataset may have created it for its first sample
            seed_generator(each, seed)
        return seed

    def _states(self) -> list[Any]:
        own = [each.get_state() for each in map(generator_of, self._found) if each is not None]
        return [self._session.generators.fingerprint(), *own]


def _copied(value: Any) -> Any:
    """Returns an array, a number or a string, or None for a value that cannot be compared."""
    if isinstance(value, torch.Tensor):
        with suppress(RuntimeError, TypeError):
            dense = value.detach().to_dense().cpu()
            return (dense.double() if dense.is_floating_point() else dense).numpy().copy()
    elif hasattr(value, "__array_interface__"):  # also an image of Pillow
        array = numpy.array(value)
        return None if array.dtype.hasobject else array
    return value if isinstance(value, int | float | str | bytes) else None


def _are_equal(first: Any, second: Any) -> bool:
    if type(first) is not type(second):
        return False
    if isinstance(first, list):
        return len(first) == len(second) and all(map(_are_equal, first, second))
    if isinstance(first, float):
        return math.isclose(first, second, rel_tol=_TOLERANCE) or math.isnan(first)
    if not isinstance(first, numpy.ndarray):
        return bool(first == second)
    if first.shape != second.shape or first.dtype.kind not in "fc":
        return numpy.array_equal(first, second)
    scale = numpy.abs(first[numpy.isfinite(first)]).max(initial=0)
    return bool(numpy.allclose(first, second, 0, _TOLERANCE * scale, equal_nan=True))
