"""Wraps ``Reducer._set_forward_pass_work_handle``, so that DDP keeps a C++ work under ``join()``.

Reason: the reducer holds only the C++ half of a work, and the Python half would be collected.
PyTorch versions: up to 2.15.
"""

from __future__ import annotations

import functools
from typing import Any

from torch._C._distributed_c10d import Reducer


@functools.cache
def patch_reducer(work_class: type[Any]) -> None:
    """Makes the reducer convert instances of ``work_class`` with their ``as_native``, once."""
    original = Reducer._set_forward_pass_work_handle

    def set_work(self: Reducer, work: Any, *args: Any) -> None:
        original(self, work.as_native() if isinstance(work, work_class) else work, *args)

    Reducer._set_forward_pass_work_handle = set_work  # type: ignore[assignment,method-assign]
