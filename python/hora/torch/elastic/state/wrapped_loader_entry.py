"""Saving and loading of a wrapped loader."""

from __future__ import annotations

from typing import Any

from hora.torch.elastic.state.entries import Entry, Extra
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
