"""``HORA_REPLACE_GLOO=1``: registers hora as the backend "gloo".

A group that hora cannot serve gets PyTorch's own backend. A rank that decides so alone starts
Gloo's rendezvous, which the other ranks detect.

Reason: libraries hard-code "gloo".
PyTorch versions: all. Up to 2.15, a patch takes the place of the registration.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import importlib
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any

from hora._internal.torch_releases import needs_legacy_backend
from hora.config.env_vars import REPLACE_GLOO, first_invalid_variable, get_value
from hora.errors import UsageError
from hora.torch_patches.gloo_constructor import Construction, patch_gloo_constructor

# This module is imported while ``import torch`` is still running.
_c10d: Any = importlib.import_module("torch.distributed.distributed_c10d")

_is_disabled = threading.Event()
_keeps_gloo = contextvars.ContextVar("keeps_gloo", default=False)
_held_messages = contextvars.ContextVar[list[str] | None]("held_messages", default=None)


class StayOnGloo(Exception):
    """hora cannot serve the group. The message gives the reason."""

    def __init__(self, reason: str, is_logged_here: bool) -> None:
        super().__init__(reason)
        self._is_logged_here = is_logged_here

    def log(self) -> None:
        """Logs the reason, unless another rank does."""
        if self._is_logged_here:
            _log(f"a process group stays on Gloo because {self}")


@functools.cache
def install() -> None:
    """Replaces Gloo, once. Each new group reads ``HORA_REPLACE_GLOO`` again."""
    if needs_legacy_backend():
        importlib.import_module("hora.legacy_c10d.patches.group_creation").patch_group_creation()
    else:
        backends = _c10d.Backend
        backends.register_backend(
            "gloo",
            _create_backend,
            extended_api=True,
            devices=backends.backend_capability["gloo"],
            _backend_type=backends.backend_type_map["gloo"],
        )
    if _c10d.is_gloo_available():
        patch_gloo_constructor(_c10d, _serve_construction)


def backends_of(backend: str | None) -> dict[str, str]:
    """Returns the backend of each device type, for an argument of ``init_process_group``."""
    return dict(_c10d.BackendConfig(_c10d.Backend(backend or "undefined")).get_device_backend_map())


def replaces_all_of(backend: str | None) -> bool:
    """Returns whether ``HORA_REPLACE_GLOO`` is on and ``backend`` would use only Gloo."""
    backends = backends_of(backend)
    return is_enabled() and "cpu" in backends and set(backends.values()) == {"gloo"}


def _create_backend(options: Any, backend_options: Any) -> Any:
    """Creates the backend "gloo". PyTorch calls this on each member of a new group."""
    if is_enabled():
        group = options.process_group
        is_mixed = group.name() != "gloo" or bool(group._device_types)
        try:
            if is_mixed and options.enable_reconfigure:
                reason = "hora cannot reconfigure a group that has other backends too"
                raise StayOnGloo(reason, is_logged_here=options.group_rank == 0)
            with joining(options.group_rank) as factory:
                create_mixed = factory.design.Group if is_mixed else None
                backend = factory.join_in_place_of_gloo(options, create_mixed=create_mixed)
        except StayOnGloo as error:
            error.log()
        else:
            log_use(_c10d.get_rank() if _c10d.is_initialized() else options.group_rank)
            return backend
    with keeping_gloo():
        return _c10d._create_gloo_process_group(options, backend_options)


@contextlib.contextmanager
def keeping_gloo() -> Iterator[None]:
    """Turns the replacement off in this thread."""
    token = _keeps_gloo.set(True)
    try:
        yield
    finally:
        _keeps_gloo.reset(token)


def disable() -> None:
    """Turns the replacement off for the rest of the process."""
    _is_disabled.set()


def is_enabled() -> bool:
    """Returns whether hora replaces Gloo. Raises ``UsageError`` if the variable is invalid."""
    if _keeps_gloo.get() or _is_disabled.is_set():
        return False
    value = os.environ.get(REPLACE_GLOO) or "0"
    if message := first_invalid_variable({REPLACE_GLOO: value}):
        raise UsageError(message)
    is_on = get_value(REPLACE_GLOO, os.environ) == "1"
    if not is_on and os.environ.get("HORA_BACKEND") == "hora":
        _log_once(first_invalid_variable({"HORA_BACKEND": "hora"}))
    return is_on


def _serve_construction(construction: Construction) -> Any:
    """Returns hora's backend for a program's call of ``ProcessGroupGloo``, or None for Gloo."""
    if not is_enabled():
        return None
    try:
        if getattr(construction.options, "enable_reconfigure", False):
            reason = "hora cannot reconfigure a group that was created as ProcessGroupGloo(…)"
            raise StayOnGloo(reason, is_logged_here=construction.rank == 0)
        with joining(construction.rank) as factory:
            backend = factory.construct_in_place_of_gloo(construction)
    except StayOnGloo as error:
        error.log()
        return None
    log_use(construction.rank)
    return backend


@contextlib.contextmanager
def joining(rank: int) -> Iterator[Any]:
    """Yields hora's factory of groups. Raises ``StayOnGloo`` if it cannot serve the group."""
    try:
        factory = importlib.import_module("hora.torch.distributed.factory")
        peers = importlib.import_module("hora.torch.distributed.gloo_peers")
    except (ImportError, UsageError) as error:
        raise StayOnGloo(f"hora cannot be loaded: {error}", is_logged_here=True) from error
    try:
        yield factory
    except peers.Declined as error:
        is_logged_here = rank == 0 or isinstance(error, peers.MemberUsesGloo)
        raise StayOnGloo(str(error), is_logged_here) from None


def log_use(rank: int) -> None:
    """Makes rank 0 confirm that hora serves a group."""
    if rank == 0:
        _log(f"torch.distributed uses hora in place of Gloo ({REPLACE_GLOO}=1)")


@contextlib.contextmanager
def holding_messages() -> Iterator[list[str]]:
    """Collects this thread's messages in a list, and logs what it contains at the end."""
    messages: list[str] = []
    token = _held_messages.set(messages)
    try:
        yield messages
    finally:
        _held_messages.reset(token)
        for message in messages:
            _log(message)


def _log(message: str) -> None:
    if (messages := _held_messages.get()) is None:
        _log_once(message)
    else:
        messages.append(message)


@functools.cache
def _log_once(message: str) -> None:
    if get_value("HORA_LOG_LEVEL", os.environ) not in ("error", "off"):
        sys.stderr.write(f"hora: {message}\n")  # one write, so that ranks do not interleave
        sys.stderr.flush()
