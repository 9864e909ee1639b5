"""Selects the pass whose position a wrapped loader saves."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from hora._internal.script_warnings import warn
from hora.torch.loader.batch_stream import Position
from hora.torch.loader.passes import Pass

# Where a position was saved, unless that was inside the loop and before its last batch.
LAST_BATCH = "last batch"
BREAK = "break"

_WARNINGS = {
    LAST_BATCH: (
        "wrap_loader: this iteration is empty, because the loaded state was saved after the last "
        "batch of an unfinished one. If that epoch was complete, save the state after the loop has "
        "ended, or delete the result of iter(loader) first"
    ),
    BREAK: (
        "wrap_loader: this iteration yields only the rest of one that the script had left when it "
        "saved the state. If a break ends each epoch, do not save the loader. To resume within an "
        "epoch without this warning, save before the break"
    ),
}


class Saved(NamedTuple):
    """Where the next pass resumes."""

    position: Position | None = None  # None for a new pass
    place: str = ""

    def warn_if_ambiguous(self) -> None:
        """Warns if the script may expect a new pass."""
        if self.place:
            warn(_WARNINGS[self.place], RuntimeWarning)


class Progress:
    """Follows the passes of one loader. Not thread-safe.

    The position is that of the latest pass. Two kinds of pass do not count if the script has not
    trained during them: one inside a running pass, as for an evaluation, and a single batch.
    """

    def __init__(self, loaded: Saved) -> None:
        self._loaded = loaded  # applies until the script has used a pass
        self._latest: Pass | None = None
        self._outer: Pass | None = None  # a pass that was training when the latest one started
        self._first_yielded = 0

    def running_pass(self) -> Pass | None:
        """Returns the pass that counts, if the script may continue it."""
        self._drop_unused_pass()
        return self._latest if self._latest is not None and self._latest.is_running else None

    def next_start(self) -> Saved:
        """Returns where a new pass starts, with a position that the pass may change."""
        self._drop_unused_pass()
        position = self._loaded.position
        if self._latest is not None or position is None:
            return Saved()
        return Saved(replace(position, states=list(position.states)), self._loaded.place)

    def start(self, current: Pass) -> None:
        """Records a new pass."""
        running = self.running_pass()
        if self._latest is not None:
            self._loaded = Saved()
        self._outer = running if running is not None and running.has_trained else None
        self._latest = current
        self._first_yielded = current.stream.position.yielded

    def advance(self, current: Pass) -> None:
        """Records that the script takes a batch from this pass, which may be an earlier one."""
        if current is not self._latest:
            self._latest, self._outer, self._loaded = current, None, Saved()

    def saved(self, *, resumes_left_pass: bool) -> Saved:
        """Returns where a loader that loads the current state resumes."""
        self._drop_unused_pass()
        current = self._latest
        if current is None:
            return self._loaded
        position = current.position()
        if current.has_ended or not position.states:
            return Saved()
        if not current.is_left:
            return Saved(position, LAST_BATCH if current.is_exhausted() else "")
        if current.is_exhausted() or not resumes_left_pass:
            return Saved()
        return Saved(position, BREAK if current.has_trained else "")

    def _drop_unused_pass(self) -> None:
        current = self._latest
        if current is None or current.is_running:
            return
        is_peek = current.is_left and current.stream.position.yielded <= self._first_yielded + 1
        if self._outer is not None and self._outer.is_running and not current.has_trained_inside:
            self._latest, self._outer = self._outer, None
        elif is_peek and not (current.has_ended or current.has_trained or current.is_exhausted()):
            self._latest = None
