"""Saving and loading of a wrapped loader, and of the generators that determine its order."""

from __future__ import annotations

from typing import Any

from hora.torch.elastic.state.entries import Entry, Extra, PerRankEntry
from hora.torch.generators import GLOBAL_GENERATORS
from hora.torch.loader.wrapped_loader import WrappedLoader


class WrappedLoaderEntry(Entry):
    """A result of ``wrap_loader``, whose position is equal on all ranks and valid for any size."""

    types = WrappedLoader

    def capture(self) -> tuple[Any, Extra]:
        """Returns the position. A pass that the script has left is saved as finished."""
        state = self.value._state(resumes_left_pass=False)
        return state | {"place": ""}, {}  # needs no warning, because the script resumes as it was

    def before_interrupt(self) -> None:
        """Keeps the position, because the exception would look like a ``break``."""
        self.load(*self.capture())


class _GlobalGeneratorEntry(PerRankEntry):
    """A global generator, which a new rank copies if it has never differed between the ranks."""

    def capture(self) -> tuple[Any, Extra]:
        return self.value.get_state(), {}

    def load(self, state: Any, extra: Extra | None) -> None:
        self.value.set_state(state)


def global_generator_entries(entries: list[Entry]) -> list[PerRankEntry]:
    """Returns entries for the global generators, if a wrapped loader may shuffle with them.

    A new rank may become rank 0, whose generators then select the batches.
    """
    if not any(isinstance(entry, WrappedLoaderEntry) for entry in entries):
        return []
    return [
        _GlobalGeneratorEntry(f"the generator of {name}", generator, {})
        for name, generator in GLOBAL_GENERATORS.items()
    ]
