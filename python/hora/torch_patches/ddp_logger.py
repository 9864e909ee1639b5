"""Wraps the constructor of DDP's ``Reducer``, and ``Logger.set_construction_data_and_log``.

Reason: if a group is named "gloo", the logger casts its backend to ``ProcessGroupGloo`` without a
check, which crashes the process. Other code of PyTorch needs that name.
PyTorch versions: 2.16 and later.
"""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable
from typing import Any

from torch._C._distributed_c10d import Logger, ProcessGroup, Reducer

# Typed as Any to allow the patches.
_Logger: Any = Logger
_Reducer: Any = Reducer


@functools.cache
def patch_ddp_logger(backend_of: Callable[[Any], Any]) -> None:
    """Hides the name "gloo" from the logger if ``backend_of`` finds hora in the group, once."""
    create_reducer = _Reducer.__init__
    log = _Logger.set_construction_data_and_log
    thread = threading.local()  # a reducer does not reveal its group, but its logger follows it

    def create_and_record(self: Any, *args: Any, **kwargs: Any) -> None:
        create_reducer(self, *args, **kwargs)
        group = next(each for each in (*args, *kwargs.values()) if isinstance(each, ProcessGroup))
        thread.group = weakref.ref(group)

    def log_without_name(self: Any, *args: Any, **kwargs: Any) -> None:
        group = thread.group() if hasattr(thread, "group") else None
        if group is None or ProcessGroup.name(group) != "gloo" or backend_of(group) is None:
            log(self, *args, **kwargs)
            return
        group._set_default_backend(ProcessGroup.BackendType.UNDEFINED)
        try:
            log(self, *args, **kwargs)
        finally:
            group._set_default_backend(ProcessGroup.BackendType.GLOO)

    _Reducer.__init__ = create_and_record
    _Logger.set_construction_data_and_log = log_without_name
