"""Shortens the wait for a ``DataLoader``'s workers once a signal is ending a rank of horarun.

Reason: horarun spares the workers from SIGTERM, SIGUSR1 and SIGUSR2. When the script leaves its
loop, PyTorch waits 5 s for each worker that is loading a batch, and only then terminates it. The
grace period would end before the script reaches the code that writes its checkpoint.
PyTorch versions: all.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator

from hora._internal.signal_handlers import wrap_handlers

_JOIN_TIMEOUT_S = 0.01


def patch_loader_shutdown() -> None:
    """Wraps the script's signal handlers if horarun has started this process. Idempotent."""
    if "HORA_BOOTSTRAP_FD" in os.environ:
        wrap_handlers(signal.SIGTERM, _shorten_wait_at_once)
        for signum in (signal.SIGUSR1, signal.SIGUSR2):
            wrap_handlers(signum, _shorten_wait_on_exception)


@contextlib.contextmanager
def _shorten_wait_at_once() -> Iterator[None]:
    _shorten_wait()
    yield


@contextlib.contextmanager
def _shorten_wait_on_exception() -> Iterator[None]:
    """A job may continue for days after a handler that returns."""
    try:
        yield
    except BaseException:
        _shorten_wait()
        raise


def _shorten_wait() -> None:
    # The loaders of PyTorch and torchdata read this attribute only to join their workers. Their
    # other waits use a copy from the time of the import.
    if module := sys.modules.get("torch.utils.data._utils"):
        vars(module)["MP_STATUS_CHECK_INTERVAL"] = _JOIN_TIMEOUT_S
