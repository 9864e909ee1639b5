"""The framework-independent names that the TensorFlow and Keras modules export."""

from __future__ import annotations

from hora import introspection, runtime
from hora.errors import HoraError, HostsUpdatedInterrupt, MismatchError, UsageError
from hora.introspection import *  # noqa: F403
from hora.process_sets import ProcessSet, add_process_set, global_process_set, remove_process_set
from hora.runtime import *  # noqa: F403

HorovodInternalError = HoraError

__all__ = [
    "HoraError", "HorovodInternalError", "HostsUpdatedInterrupt", "MismatchError", "ProcessSet",
    "UsageError", "add_process_set", "global_process_set", "remove_process_set",
]  # fmt: skip
__all__ += introspection.__all__
__all__ += runtime.__all__
