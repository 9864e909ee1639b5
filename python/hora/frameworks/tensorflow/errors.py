"""hora's errors as TensorFlow exceptions, and the errors for features that are not supported."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import tensorflow as tf

from hora.errors import HoraError, MismatchError, NotInitializedError, UsageError

_TENSORFLOW_TYPES = {  # Any other error is an UnknownError, as in Horovod.
    UsageError: tf.errors.InvalidArgumentError,
    MismatchError: tf.errors.FailedPreconditionError,
    NotInitializedError: tf.errors.FailedPreconditionError,
}


@contextlib.contextmanager
def as_tensorflow_errors() -> Iterator[None]:
    """Raises each ``HoraError`` as an instance of both its own class and a ``tf.errors`` class."""
    try:
        yield
    except HoraError as error:
        if isinstance(error, tf.errors.OpError):
            raise
        translated = _translate(type(error), str(error), error.reason, error.ranks)
        raise translated.with_traceback(error.__traceback__) from None


def usage_error(message: str) -> Exception:
    """Returns an error that is both a ``UsageError`` and a ``tf.errors.InvalidArgumentError``."""
    error = UsageError(message)
    return _translate(UsageError, message, error.reason, error.ranks)


def session_error(feature: str) -> Exception:
    """Returns the error for a part of Horovod's API that needs a TensorFlow 1 session."""
    return usage_error(
        f"{feature}: TensorFlow 1 sessions are not supported. Use eager execution or tf.function, "
        "with hvd.broadcast_variables and hvd.DistributedGradientTape or a Keras optimizer"
    )


def check_not_compiled(kind: str) -> None:
    """Raises ``UsageError`` while a function is being traced for XLA."""
    if tf.__internal__.get_enclosing_xla_context() is not None:
        raise usage_error(
            f"{kind}: XLA cannot compile hora's collectives. Pass jit_compile=False to tf.function "
            "or model.compile, or call the collective outside of the compiled function"
        )


def _translate(hora_type: type, message: str, reason: int, ranks: tuple[int, ...]) -> Exception:
    error = _combined_type(hora_type)(None, None, message)
    error.reason = reason
    error.ranks = ranks
    error.args = (message,)
    translated: Exception = error
    return translated


@functools.cache
def _combined_type(hora_type: type) -> Any:
    matches = (found for base, found in _TENSORFLOW_TYPES.items() if issubclass(hora_type, base))
    members = {
        "__module__": __name__,
        "__reduce__": lambda self: (_translate, (hora_type, self.message, self.reason, self.ranks)),
        "ag_pass_through": True,  # Otherwise AutoGraph replaces the error with a StagingError.
    }
    return type(hora_type.__name__, (next(matches, tf.errors.UnknownError), hora_type), members)
