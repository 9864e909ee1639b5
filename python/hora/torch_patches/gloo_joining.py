"""Loads the engine for a group that would use Gloo. It patches nothing."""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Iterator
from typing import Any

from hora.errors import UsageError
from hora.torch_patches.gloo_switch import StayOnGloo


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
