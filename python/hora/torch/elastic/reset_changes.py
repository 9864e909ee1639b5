"""Keeps the effect of reset callbacks that run before the ranks have agreed on a commit.

Loading that commit would overwrite the effect, so it is applied again afterward. As in Horovod, all
ranks then take the state of one rank that has run the callbacks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hora.torch.elastic.state.broadcasts import broadcast_state
from hora.torch.elastic.state.contents import RANDOM, Contents
from hora.torch.elastic.storage.replication import changes_since, complete, digest_of
from hora.torch.serialization import from_bytes, to_bytes


def record_changes(contents: Contents, run_callbacks: Callable[[], None]) -> Any:
    """Returns what ``run_callbacks`` changes in the state, or None, and undoes the changes."""
    before = _copy(contents.capture())
    run_callbacks()
    after = {**contents.capture(), RANDOM: before[RANDOM]}
    if digest_of(after) == digest_of(before):
        return None
    changes = _copy(changes_since(after, before))
    contents.load(before, "the state before the reset callbacks")
    return changes


def apply_changes(contents: Contents, changes: Any, root: int) -> None:
    """Applies this rank's result of ``record_changes``, and copies the root's state. Collective."""
    if changes is not None:
        contents.load(complete(changes, contents.capture()), "the result of the reset callbacks")
    broadcast_state(contents, root)


def _copy(data: Any) -> Any:
    return from_bytes(to_bytes(data))
