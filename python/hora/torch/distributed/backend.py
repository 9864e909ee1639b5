"""hora as one of several backends inside PyTorch's own ``ProcessGroup`` (PyTorch 2.15)."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import GroupSpec


@functools.cache
def backend_class(base: Any) -> Callable[[GroupSpec], Collectives]:
    """Returns the backend class derived from ``BackendBase``, which older PyTorch lacks."""

    class HoraBackend(Collectives, base):  # type: ignore[misc]
        """The backend that PyTorch's process group dispatches to."""

        def __init__(self, spec: GroupSpec) -> None:
            """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
            super().__init__(spec.rank, spec.size)
            self._connect(spec)

        def split(self, store: Any, ranks: Sequence[int], opts: Any) -> Collectives | None:
            """Returns the backend of the subgroup ``ranks``, or None on a non-member."""
            subgroup = self._spec.subgroup(ranks, store, opts._timeout)
            return None if subgroup is None else type(self)(subgroup)

    return HoraBackend
