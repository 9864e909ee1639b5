"""Synchronization without data: ``barrier``, and ``join`` for uneven inputs."""

from __future__ import annotations

from collections.abc import Callable

from hora import _core
from hora.core.ops import Join
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.operations.loss_scales import broadcast_loss_scales

__all__ = ["barrier", "join"]

# Called with the ID of the process set before this rank joins. They must not wait for other ranks.
before_join_hooks: list[Callable[[int], None]] = []
# Called with the ID of the process set and the pending join. They may block until it completes.
during_join_hooks: list[Callable[[int, _core.Handle], None]] = []
# Called with the ID of the process set after the join, which has completed all earlier operations.
after_join_hooks: list[Callable[[int], None]] = []


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Blocks until every rank of ``process_set`` has called ``barrier``."""
    _core.run(None, None, None, _core.Options(_core.BARRIER, process_set=process_set))


def join(device: int = -1, process_set: ProcessSet = global_process_set) -> int:
    """Signals that this rank has no more data, and blocks until all ranks of the set have joined.

    Meanwhile the other ranks' allreduces continue without this rank. It contributes nothing to a
    sum, and an average divides by the number of remaining ranks (or by the size of the set with
    ``HORA_JOIN_DIVIDES_BY_SIZE=1``, as in Horovod). Other operations on the set raise an error that
    names the joined ranks. Afterward, the numbering of unnamed operations restarts, and the
    ``GradScaler`` of a distributed optimizer has the loss scale of the rank that joined last.

    Args:
        device: Ignored; accepted for compatibility with Horovod.
        process_set: The ranks that take part.

    Returns:
        The rank that joined last.
    """
    call = Join(process_set)
    set_id = call.set_id
    for before in before_join_hooks:
        before(set_id)
    handle = call.submit()
    for during in during_join_hooks:
        during(set_id, handle)
    last_rank = call.wait()
    for after in after_join_hooks:
        after(set_id)
    broadcast_loss_scales(last_rank, process_set, set_id)
    return last_rank
