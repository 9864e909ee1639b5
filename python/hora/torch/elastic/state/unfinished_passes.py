"""Warns if a commit saves a pass of a ``StatefulDataLoader`` that the script has already left.

A commit cannot tell that a pass has ended while the script keeps its iterator. The next batch shows
it, because that batch belongs to a new pass.
"""

from __future__ import annotations

import inspect
import weakref
from typing import Any, NamedTuple

from hora._internal.script_warnings import warn


class _SavedPass(NamedTuple):
    name: str  # of the loader in the state
    iterator: weakref.ref[Any]
    batches: int  # read before the commit
    call_site: str  # of the commit


_saved: weakref.WeakKeyDictionary[Any, _SavedPass] = weakref.WeakKeyDictionary()  # by loader
# The commits that the script makes within a pass, and those that have caused a warning.
_known_call_sites: set[str] = set()


def record_saved_pass(name: str, loader: Any, *, is_unfinished: bool) -> None:
    """Records whether the last commit would resume the loader's current pass."""
    _saved.pop(loader, None)
    if is_unfinished and loader._iterator._num_yielded:
        iterator = loader._iterator
        _saved[loader] = _SavedPass(name, weakref.ref(iterator), iterator._num_yielded, _caller())


def check_saved_pass(iterator: Any) -> None:
    """Warns once per call site if the first batch after a commit starts a new pass."""
    for loader in [each for each in _saved if each._iterator is iterator]:
        saved = _saved.pop(loader)
        is_continued = iterator._num_yielded == saved.batches and saved.iterator() is iterator
        if not is_continued and saved.call_site not in _known_call_sites:
            warn(
                f"'{saved.name}' has started a new pass, but the commit at {saved.call_site} saved "
                "the previous pass as unfinished, so a recovery from that commit would resume it. "
                "If the pass has ended at that commit, delete the result of iter(loader) first",
            )
        _known_call_sites.add(saved.call_site)


def _caller() -> str:
    """Returns the files and lines of the two innermost frames outside of hora."""
    frame = inspect.currentframe()
    places = list[str]()
    while frame and len(places) < 2:
        if not frame.f_globals.get("__name__", "").startswith("hora."):
            places.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")
        frame = frame.f_back
    return ", called from ".join(places)
