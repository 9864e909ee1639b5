"""Tells the other ranks of an error on this rank, in whichever collective they wait.

The failed rank joins with a cause. Every operation of the other ranks then fails with an
*interruption*, a ``MismatchError`` with that cause, until they have joined too.
"""

from __future__ import annotations

from hora import _core
from hora.core.ops import forget_names
from hora.errors import MismatchError

_SUFFIX = "so no collective can complete until all ranks have left this step"
_MAX_CAUSE = 600  # characters; the engine accepts 4096 bytes
_ELSEWHERE = "_hora_is_from_other_rank"


def interrupt(cause: str, timeout: float | None = None) -> None:
    """Interrupts the other ranks, and blocks until all of them have called this function.

    All earlier operations of the global process set have then ended.

    Raises:
        WaitTimeoutError: ``timeout`` seconds have passed. The rank can submit nothing further.
    """
    text = cause[:_MAX_CAUSE].encode(errors="replace").decode()
    options = _core.Options(_core.JOIN)
    _core.submit(f"{text}, {_SUFFIX}", None, None, options, False, True).wait(timeout)
    forget_names(0)


def is_interruption(error: BaseException) -> bool:
    """Returns whether a collective has failed because another rank has called ``interrupt``."""
    return isinstance(error, MismatchError) and _SUFFIX in str(error)


def mark_as_from_other_rank(error: Exception) -> None:
    """Records that this rank raises ``error`` only because another rank has failed."""
    vars(error)[_ELSEWHERE] = True


def is_from_other_rank(error: BaseException) -> bool:
    """Returns whether this rank raises ``error`` only because another rank has failed."""
    return _ELSEWHERE in vars(error) or is_interruption(error)
