"""Makes the errors of process groups instances of PyTorch's ``DistError`` classes too.

The rendezvous raises the classes that PyTorch's stores raise under Gloo. In all other cases Gloo
raises a plain ``RuntimeError``, which is the base of every ``DistError``.
"""

from __future__ import annotations

import contextlib
import copyreg
import functools
from collections.abc import Iterator
from typing import Any, TypeVar

from torch.distributed import DistBackendError, DistError, DistNetworkError, DistStoreError

from hora.errors import ErrorReason, HoraError, PeerFailedError

_Error = TypeVar("_Error", bound=BaseException)


def add_dist_class(error: _Error, dist_class: type | None = None) -> _Error:
    """Makes a ``HoraError`` an instance of ``dist_class``, by default of the class for its cause.

    Changes the error in place, so that it keeps its traceback, and returns it. Other exceptions,
    and errors that already are a ``DistError``, stay as they are.
    """
    if isinstance(error, HoraError) and not isinstance(error, DistError):
        dist_class = dist_class or _dist_class_for(error)
        if dist_class is not None:
            hora_class: type = type(error)
            error.__class__ = _combine(hora_class, dist_class)
    return error


def store_error(message: str, cause: RuntimeError) -> PeerFailedError:
    """Returns the error for a timeout or failure of PyTorch's store, which raised ``cause``."""
    is_lost = isinstance(cause, DistNetworkError)
    return add_dist_class(PeerFailedError(message), DistNetworkError if is_lost else DistStoreError)


@contextlib.contextmanager
def raising_dist_errors() -> Iterator[None]:
    """Applies ``add_dist_class`` to the error of a block or function that is not a hot path."""
    try:
        yield
    except HoraError as error:
        add_dist_class(error)
        raise


def _dist_class_for(error: HoraError) -> type | None:
    if error.reason is ErrorReason.PEER_INIT_FAILED:  # on Gloo, that rank would never arrive
        return DistStoreError
    if isinstance(error, ValueError):  # an invalid call is no failure of the group
        return None
    if isinstance(error, PeerFailedError) or error.reason is ErrorReason.UNREACHABLE:
        return DistNetworkError
    return DistBackendError


class _Combined(type):
    """The type of the combined classes, which pickle cannot find by their names."""


@functools.cache
def _combine(hora_class: type, dist_class: type) -> Any:
    """Returns a subclass of both classes that tracebacks show as ``hora_class``."""
    names = {"__module__": hora_class.__module__, "__doc__": hora_class.__doc__}
    return _Combined(hora_class.__name__, (hora_class, dist_class), names)


copyreg.pickle(_Combined, lambda combined: (_combine, combined.__bases__))
