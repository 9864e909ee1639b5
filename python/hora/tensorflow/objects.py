"""Collectives on Python objects, with the signatures of ``horovod.tensorflow``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from hora._internal.autograph import without_autograph
from hora.frameworks import objects
from hora.frameworks.tensorflow.errors import as_tensorflow_errors, session_error, usage_error
from hora.process_sets import ProcessSet, global_process_set

__all__ = ["allgather_object", "broadcast_object", "broadcast_object_fn"]


@without_autograph
def broadcast_object(
    obj: Any = None,
    root_rank: int = 0,
    session: None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Returns the root's object on every rank. See ``hora.torch.broadcast_object``."""
    _check_context("broadcast_object", session)
    with as_tensorflow_errors():
        return objects.broadcast_object(obj, root_rank, name, process_set)


def broadcast_object_fn(
    root_rank: int = 0,
    session: None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Callable[[Any], Any]:
    """Returns a function that calls ``broadcast_object`` with these arguments."""
    _check_context("broadcast_object_fn", session)
    return lambda obj: broadcast_object(obj, root_rank, None, name, process_set)


@without_autograph
def allgather_object(
    obj: Any,
    session: None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[Any]:
    """Returns the objects of all ranks, in rank order. See ``hora.torch.allgather_object``."""
    _check_context("allgather_object", session)
    with as_tensorflow_errors():
        return objects.allgather_object(obj, name, process_set)


def _check_context(operation: str, session: Any) -> None:
    if session is not None:
        raise session_error(f"{operation}(session=…)")
    if tf.inside_function():
        raise usage_error(
            f"{operation}: a Python object cannot be part of a graph, so the call would run only "
            "during tracing. Call it outside of tf.function"
        )
