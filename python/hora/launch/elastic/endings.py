"""The messages for the endings of an elastic job in which no rank has failed.

docs/reference/fault-tolerance.md has the table of all endings.
"""

from __future__ import annotations

from hora.launch.elastic.generations import Generations
from hora.launch.ranks.exit_status import format_ranks


def describe_early_return(generations: Generations) -> str:
    """Names the rank whose return has ended the job. Returns "" unless others were stopped."""
    finished = generations.finished
    if finished is None or not generations.stopped:
        return ""
    message = (
        f"rank {finished.slot} ({finished.location}) has returned from the training function, "
        f"which ends the job before {format_ranks(sorted(generations.stopped))} returned"
    )
    if generations.has_stopped_root:
        message += (
            ". The job fails, because rank 0 has not run the code after that function, which "
            "usually saves the model. Return on all ranks, or call hvd.join() first"
        )
    return message
