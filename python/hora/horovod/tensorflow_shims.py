"""The ``allgather_object`` of ``horovod.tensorflow``, and the private names that scripts use."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import tensorflow as tf

from hora import _core
from hora._internal.autograph import without_autograph
from hora.horovod.objects import with_copy_of
from hora.tensorflow import objects

__all__ = ["_basics", "_executing_eagerly", "allgather_object"]

_basics = SimpleNamespace(_get_process_set_ids_and_ranks=_core.process_sets)
_executing_eagerly = tf.executing_eagerly


@without_autograph
def allgather_object(obj: Any, *args: Any, **kwargs: Any) -> list[Any]:
    """Calls ``hora.tensorflow.allgather_object``, and replaces this rank's entry with a copy."""
    return with_copy_of(obj, objects.allgather_object(obj, *args, **kwargs))
