"""Makes all ranks raise if the backward pass of a divided call raises on some of them.

The failed rank interrupts the others, which may wait in any collective. All ranks then exchange
their errors. They can skip the batch if all were still in the same pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import distributed

from hora import _core, runtime
from hora._internal.message_text import ranks_text
from hora.core.interruptions import interrupt, is_interruption, mark_as_from_other_rank
from hora.errors import HoraError, MismatchError, UsageError, WaitTimeoutError
from hora.torch.divided import optimizers, reports
from hora.torch.divided.gradients import leaf_gradients
from hora.torch.divided.gradients.crossings import Captured, Pass, PassKey, numbers, owners_of
from hora.torch.objects import allgather_object
from hora.torch.operations.autograd import graph_nodes
from hora.torch.parts.error_transfer import add_note, describe_error

# The ranks may wait in a collective of another group, such as DDP's, which hora cannot interrupt.
_OTHER_GROUP_TIMEOUT_S = 30.0


class Failure(NamedTuple):
    """What the ranks have agreed on."""

    error: Exception  # the error that this rank raises
    keeps_gradients: bool  # the pass has raised on all ranks, as it would in one process


def agree_on_failure(error: Exception, key: PassKey | None) -> Failure | None:
    """Returns None if the job cannot communicate any more. Collective.

    Args:
        error: This rank's own error, or the interruption by another rank.
        key: The pass that this rank runs, or None if it has reached its next divided call.
    """
    own = None if is_interruption(error) else error
    try:
        gathered = _exchange(own, key)
    except HoraError:
        if own is None:
            raise
        return None
    latest = max(number for _, number, _ in gathered)
    for _ in range(latest - numbers.peek()):  # some ranks have started further calls
        numbers.next()
    failures = {rank: each for rank, (_, _, each) in enumerate(gathered) if each is not None}
    if not failures:  # the script has caught the error of the rank that has interrupted the others
        return None
    if all(each == key for each, _, _ in gathered):
        if own is not None and len(failures) == len(gathered):
            return Failure(own, keeps_gradients=True)
        agreed = reports.shared_error(failures, own)
        note = f"hora: backward() has raised on {ranks_text(failures)}, so all ranks have discarded"
        add_note(agreed, f"{note} the gradients of this step")
        return Failure(agreed, keeps_gradients=False)
    classes, message, _ = next(iter(failures.values()))
    late = UsageError(
        f"data_parallel: backward() has raised on {ranks_text(failures)} ({classes[0][1]}: "
        f"{message}), but other ranks had already ended that pass, so the ranks cannot skip its "
        "batch together. They can if each pass averages its gradients: remove no_sync() and "
        "backward_passes_per_step",
        ranks=failures,
    )
    late.__cause__ = own
    if own is None:
        mark_as_from_other_rank(late)
    return Failure(late, keeps_gradients=False)


def follow_interruption(error: MismatchError) -> Exception:
    """Returns the error for a divided call that another rank has interrupted. Collective."""
    failure = agree_on_failure(error, None)
    _discard_gradients([])
    return error if failure is None else failure.error


def after_error(error: Exception, current: Pass, failure: Failure | None) -> Exception:
    """Returns the error that the pass raises, and leaves the ranks with equal gradients.

    ``failure`` is set if the ranks have already agreed on the error.
    """
    if failure is None and current.outer is None and is_interruption(error):
        failure = agree_on_failure(error, current.key)
    if failure is None:
        return error
    if not failure.keeps_gradients:
        leaves = [*leaf_gradients.leaves_of(current.roots), *(each() for each in current.hidden)]
        _discard_gradients(leaves, current.calls)
    elif current.accumulates:
        current.owners |= owners_of(graph_nodes(current.roots))  # a rank may have got further
        leaf_gradients.average_leaves((), current)
    return failure.error


def _discard_gradients(leaves: Sequence[Any], calls: Sequence[Captured] = ()) -> None:
    optimizers.discard_gradients()
    readable = (leaf for each in calls for leaf in each.readable)
    for leaf in *leaves, *readable, *leaf_gradients.deferred.leaves():
        if leaf is not None:
            leaf.grad = None
    leaf_gradients.deferred.clear()


def _exchange(own: Exception | None, key: PassKey | None) -> list[tuple[Any, int, Any]]:
    optimizers.wait_for_gpu_hooks()
    text = "" if own is None else f" ({type(own).__name__}: {str(own)[:300]})"
    cause = f"backward() has raised on rank {runtime.rank()}{text}"
    if own is None:
        interrupt("backward() has raised on another rank")
    else:
        try:
            with optimizers.reporting_late_error(own):
                interrupt(cause, _OTHER_GROUP_TIMEOUT_S if _has_other_groups() else None)
        except WaitTimeoutError:
            _core.abort(f"{cause} while other ranks wait in another process group")
            raise
    described = None if own is None else describe_error(own)
    return allgather_object((key, numbers.peek(), described), "data_parallel.backward.reports")


def _has_other_groups() -> bool:
    has_subset = optimizers.hooked_parameters() != optimizers.hooked_parameters(of_all_ranks=True)
    return has_subset or (distributed.is_available() and distributed.is_initialized())
