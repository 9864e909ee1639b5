"""The rank and size as tensors. A graph reads them when it runs, as elastic training requires."""

from __future__ import annotations

from typing import Any

from hora import _core, runtime
from hora._internal.autograph import without_autograph
from hora.errors import UsageError
from hora.frameworks.tensorflow.execution import query

__all__ = ["local_rank_op", "local_size_op", "process_set_included_op", "rank_op", "size_op"]

# Horovod's results of process_set_included_op
_UNKNOWN_SET = -2
_NOT_INITIALIZED = -1


@without_autograph
def rank_op(name: str | None = None) -> Any:
    """Returns ``rank()`` as an int32 tensor."""
    return query("rank_op", runtime.rank, name)


@without_autograph
def local_rank_op(name: str | None = None) -> Any:
    """Returns ``local_rank()`` as an int32 tensor."""
    return query("local_rank_op", runtime.local_rank, name)


@without_autograph
def local_size_op(name: str | None = None) -> Any:
    """Returns ``local_size()`` as an int32 tensor."""
    return query("local_size_op", runtime.local_size, name)


@without_autograph
def size_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Returns the number of ranks in a process set, by default in the job, as an int32 tensor."""

    def size() -> int:
        ranks = _core.process_sets().get(process_set_id)
        if ranks is None:
            raise UsageError(
                f"size_op: there is no process set {process_set_id}. Pass the process_set_id of a "
                "set that hvd.add_process_set has returned"
            )
        return len(ranks)

    return query("size_op", size, name)


@without_autograph
def process_set_included_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Returns 1 if this rank is in the set, else 0; -1 before ``init``, -2 for an unknown set."""

    def included() -> int:
        if not _core.is_initialized():
            return _NOT_INITIALIZED
        ranks = _core.process_sets().get(process_set_id)
        return _UNKNOWN_SET if ranks is None else int(runtime.rank() in ranks)

    return query("process_set_included_op", included, name)
