"""The private names of ``horovod.tensorflow`` that scripts and test suites use."""

from __future__ import annotations

from types import SimpleNamespace

import tensorflow as tf

from hora import _core

__all__ = ["_basics", "_executing_eagerly"]

_basics = SimpleNamespace(_get_process_set_ids_and_ranks=_core.process_sets)
_executing_eagerly = tf.executing_eagerly
