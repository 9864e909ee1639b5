"""Wraps ``_new_process_group_helper``, so that all members use Gloo if hora fails on one of them.

Reason: a new release may call a backend in a way that hora does not expect.
PyTorch versions: those after the newest tested release, with ``HORA_REPLACE_GLOO=1``.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any

from hora._internal.torch_releases import tested_releases
from hora.errors import HoraError
from hora.torch_patches import gloo_switch, replace_gloo

# This module is imported while ``import torch`` is still running.
_c10d: Any = importlib.import_module("torch.distributed.distributed_c10d")
_SUCCESS = "success"


@functools.cache
def fall_back_on_failure(is_elastic: bool) -> None:
    """Installs the wrapper, once. Call this after ``replace_gloo.install``."""
    original = _c10d._new_process_group_helper
    signature = inspect.signature(original)

    @functools.wraps(original)
    def create(*args: Any, **kwargs: Any) -> Any:
        attempt = functools.partial(original, *args, **kwargs)
        arguments = signature.bind(*args, **kwargs).arguments
        is_member = arguments["group_rank"] is not None
        if not (is_member and "gloo" in replace_gloo.backends_of(arguments["backend"]).values()):
            return attempt()
        if not gloo_switch.is_enabled():
            return attempt()
        # The members of a group whose ranks change do not create it together.
        is_alone = is_elastic or arguments.get("enable_reconfigure", False)
        return _create_or_fall_back(attempt, arguments, _Outcome(arguments, is_alone))

    _c10d._new_process_group_helper = create


def _create_or_fall_back(
    attempt: Callable[[], Any], arguments: Mapping[str, Any], outcome: _Outcome
) -> Any:
    is_world = not _c10d.is_initialized()
    earlier_groups = set(_c10d._world.pg_map)
    with gloo_switch.holding_messages() as messages:
        try:
            result = attempt()
        except (HoraError, sys.modules["torch.distributed"].DistError):
            if not (failure := outcome.known_failure()):  # a late rank is not the release's fault
                raise
        except Exception as error:
            failure = outcome.report_failure(error)
        else:
            if not _is_served(result[0]):  # Gloo's rendezvous has completed
                if failure := outcome.known_failure():
                    messages[:] = _give_up(failure, arguments, is_world)
                return result
            if not (failure := outcome.report_success()):
                return result
        messages.clear()
        for group in _c10d._world.pg_map.keys() - earlier_groups:
            with contextlib.suppress(HoraError):  # a member that has failed has left
                group.shutdown()
            _c10d._cleanup_process_group_global_state(group)
        with gloo_switch.keeping_gloo():
            result = attempt()  # raises again if hora was not the cause
        messages[:] = _give_up(failure, arguments, is_world)
        return result


def _is_served(group: Any) -> bool:
    collectives = sys.modules.get("hora.torch.distributed.collectives")
    return collectives is not None and collectives.backend_of(group) is not None


def _give_up(failure: str, arguments: Mapping[str, Any], is_world: bool) -> list[str]:
    """Returns this rank's warnings. Only a failure of the default group is known to all ranks."""
    if is_world:
        gloo_switch.disable()
    subject = "all process groups stay" if is_world else "a process group stays"
    warning = (
        f"{subject} on Gloo because hora is tested with PyTorch {tested_releases()}, and has "
        f"failed with PyTorch {sys.modules['torch'].__version__} ({failure}). Upgrade hora"
    )
    return [warning] if arguments["group_rank"] == 0 else []


class _Outcome:
    """The agreement of a group's members on whether one of them has failed, through their store."""

    def __init__(self, arguments: Mapping[str, Any], is_alone: bool) -> None:
        self._rank = _c10d.get_rank() if _c10d.is_initialized() else arguments["group_rank"]
        self._size = 1 if is_alone else arguments["group_size"]
        store = sys.modules["torch.distributed"].HashStore() if is_alone else arguments["store"]
        prefix = f"hora/fallback/{arguments['group_name']}"
        use = store.add(f"{prefix}/uses/{self._rank}", 1)  # PyTorch reuses names
        self._store = _c10d.PrefixStore(f"{prefix}/{use}", store)

    def report_failure(self, error: Exception) -> str:
        """Publishes ``error`` without waiting, and returns its description."""
        failure = f"rank {self._rank}: {type(error).__name__}: {error}".splitlines()[0]
        self._store.set("outcome", failure)
        return failure

    def report_success(self) -> str:
        """Blocks until all members have succeeded or one has failed. Returns the failure or ""."""
        if self._store.add("successes", 1) == self._size:
            self._store.set("outcome", _SUCCESS)
        outcome: str = self._store.get("outcome").decode()
        return "" if outcome == _SUCCESS else outcome

    def known_failure(self) -> str:
        """Returns the failure that a member has published, or "". Does not wait."""
        try:
            return self._store.get("outcome").decode() if self._store.check(["outcome"]) else ""
        except RuntimeError:  # the store is lost, or has no check
            return ""
