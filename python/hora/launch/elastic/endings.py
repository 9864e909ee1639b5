"""The messages for the endings of an elastic job in which no rank has failed.

docs/reference/fault-tolerance.md has the table of all endings.
"""

from __future__ import annotations

from hora.launch.elastic.generations import Generations
from hora.launch.ranks.exit_status import format_ranks
from hora.membership.size_options import SizeOptions


def describe_early_return(generations: Generations, options: SizeOptions) -> str:
    """Names the ranks that have returned while others trained. Returns "" if there are none."""
    if generations.finished and generations.stopped:
        return _describe_stop(generations, options)
    if not generations.finished_early:
        return ""
    early = format_ranks(sorted(rank.slot for rank in generations.finished_early))
    return f"{early} returned from the training function early, and the other ranks continued"


def _describe_stop(generations: Generations, options: SizeOptions) -> str:
    finished = generations.finished_root or generations.finished[0]
    subject = f"rank {finished.slot} ({finished.location})"
    stopped = format_ranks(sorted(generations.stopped))
    if generations.has_unfinished_call:
        return (
            f"{subject} has exited between two calls of hvd.elastic.run, so {stopped} could not "
            "run the next call. The training is incomplete unless the script meant to stop there. "
            "To stop early, omit that call on all ranks. To have a rank replaced, exit with a "
            "nonzero status"
        )
    message = (
        f"{subject} has returned from the training function, which ends the job before {stopped} "
        "returned"
    )
    if generations.has_stopped_root:
        message += (
            ". The job fails, because too few ranks are left, and rank 0 has not run the code "
            "after that function, which usually saves the model. Return on all ranks, call "
            f"hvd.join() first, or lower {options.minimum}"
        )
    return message
