"""The interface through which the stages reach a state."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from hora.elastic import references
from hora.errors import UsageError


class StageRecorder:
    """Saves and loads the end of each call of an elastic function. Main thread only.

    A state supplies one as its ``_stage_recorder``. This class serves a state whose contents hora
    does not know, so it keeps only return values. One call uses the methods in this order:

    1. ``hold``, if the group fails before the next step.
    2. ``enter``. A process that skips the call continues with ``load_state`` and ``load_result``.
    3. ``stored_result``, after each ``sync``. The function runs only if there is none.
    4. ``settle``, then ``dump_result`` and ``dump_state`` if a record is needed, then ``finish``.

    A call inside another one belongs to the outer stage, and omits steps 2 and 4.
    """

    def __init__(self, state: Any) -> None:
        self._reference = weakref.ref(state)  # the state may own its recorder

    @property
    def _state(self) -> Any:
        return self._reference()

    @property
    def needs_records(self) -> bool:
        """Whether the state needs the records of its stages even if no rank can be replaced."""
        return False

    def hold(self) -> None:
        """Copies what the state would lose when the rank leaves its group."""

    def enter(self, stage: int, signature: str) -> None:
        """Starts a stage. ``stage`` counts the calls of the script, with any state."""

    def stored_result(self) -> tuple[Any] | None:
        """Returns the function's return value if ``sync`` has found the call finished on disk."""
        return None

    def settle(self) -> None:
        """Completes the state's pending work after the function has returned."""

    def finish(self, result: tuple[Any] | None, read_state: Callable[[], bytes]) -> None:
        """Ends a stage. ``result`` holds its return value, unless that cannot be kept.

        ``read_state`` returns the stage's ``dump_state``, or an empty string.
        """

    def dump_state(self, limit: int) -> bytes | memoryview | None:
        """Serializes the state at the end of a stage. May return None if it exceeds ``limit``."""
        raise UsageError(
            "hora cannot copy a state that has its own save(). Use one state for all calls, or "
            "pass all values to the constructor of one of hora's states"
        )

    def load_state(self, content: bytes, *, is_own: bool) -> bool:
        """Loads this rank's or another's ``dump_state``. Returns whether the result is exact."""
        raise NotImplementedError

    def dump_result(self, result: Any) -> bytes | memoryview:
        """Serializes a return value, which may refer to the objects of ``result_references``."""
        return references.dump_sharing(result, self.result_references())

    def load_result(self, content: bytes) -> Any:
        """Reverses ``dump_result``."""
        return references.load_sharing(content, self.result_references())

    def result_references(self) -> dict[str, Any]:
        """Returns the state and its attributes, which a recorded return value does not copy."""
        attributes = {
            name: value
            for name, value in vars(self._state).items()
            if not (name.startswith("_") or isinstance(value, (int, float, str, type(None))))
        }
        return {"": self._state, **attributes, **self._state._references()}
