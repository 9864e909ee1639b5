"""hora below a process group of PyTorch's own, beside other back ends (PyTorch 2.15)."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import Membership

__all__ = ["backend_on"]


@functools.cache
def backend_on(base: Any) -> Callable[[Membership], Collectives]:
    """The class on ``torch.distributed.BackendBase``, which older versions do not have."""

    class HoraBackend(Collectives, base):  # type: ignore[misc]
        """What PyTorch's process group calls."""

        def __init__(self, membership: Membership) -> None:
            """Blocks until all ranks are there. Raises HoraError."""
            super().__init__(membership.rank, membership.size)
            self._form(membership)

        def split(self, store: Any, ranks: Sequence[int], opts: Any) -> Collectives | None:
            """For a group of these ranks; None outside of it."""
            part = self._membership.part(ranks, store, opts._timeout)
            return None if part is None else type(self)(part)

    return HoraBackend
