"""Wraps the handlers of "env://" and "tcp://", so that hora can explain a wait in ``TCPStore``.

The wrappers change nothing unless ``init_process_group`` is about to create a group of hora. For
another backend, they only arrange the report that ``--compress`` has had no effect.

Reason: PyTorch creates its store, and waits for all ranks, before it calls the backend.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

from hora.errors import UsageError
from hora.torch_patches import callers

_Handler = Callable[..., Iterator[Any]]


@functools.cache
def patch_rendezvous_handlers() -> None:
    """Installs the wrappers, once. Does nothing if PyTorch keeps its handlers elsewhere."""
    handlers = getattr(sys.modules.get("torch.distributed.rendezvous"), "_rendezvous_handlers", {})
    for scheme in {"env", "tcp"} & handlers.keys():
        handlers[scheme] = _wrap(handlers[scheme])


def _wrap(original: _Handler) -> _Handler:
    @functools.wraps(original)
    def handler(url: str, *args: Any, **kwargs: Any) -> Iterator[Any]:
        results = original(url, *args, **kwargs)  # a generator, which has not started
        if not _is_for_hora(callers.requested_backend()):
            if os.environ.get("HORA_COMPRESS") and os.environ.get("RANK") == "0":
                importlib.import_module("hora.config.compress_report").report_at_exit_if_unused(0)
            return results
        monitor = importlib.import_module("hora.membership.rendezvous.torch_monitor")
        return iter(monitor.monitor_creation(url, results))

    return handler


def _is_for_hora(backend: str | None) -> bool:
    """Returns whether this argument of ``init_process_group`` leads to a group of hora."""
    if backend is None:
        return False
    if "hora" in backend:
        return True
    switch = sys.modules.get("hora.torch_patches.replace_gloo")
    try:
        return bool(
            switch and switch.is_enabled() and "gloo" in switch.backends_of(backend).values()
        )
    except (UsageError, ValueError):  # The creation of the group reports an invalid setting.
        return False
