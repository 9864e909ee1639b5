"""The stall warnings inside ``hvd.elastic.run``, where a timeout does not abort the job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

ARRIVAL = "hora.elastic.stages.current"  # the first collective of an elastic call


class ElasticStalls:
    """The progress of the retry loop. The main thread writes it, and the engine's threads read it.

    Attributes:
        is_retrying: Whether a timeout makes the ranks form a new group.
        is_admitting: Whether the ranks of a new group have yet to meet in ``hvd.elastic.run``.
    """

    def __init__(self) -> None:
        self.is_retrying = False
        self.is_admitting = False

    @contextmanager
    def retrying(self) -> Iterator[None]:
        """Encloses the attempts of one call."""
        was_retrying = self.is_retrying
        self.is_retrying = True
        try:
            yield
        finally:
            self.is_retrying = was_retrying
            self.is_admitting = False

    def adapt_advice(self, advice: str) -> str:
        """Returns the engine's advice about the timeout, with its effect in the retry loop."""
        if advice and self.is_retrying:
            return f"{advice} After a timeout, the ranks form a new group."
        return advice

    def describe_admission(self, missing: str) -> str:
        """Returns the note for a wait for the ranks ``missing``, as in "rank 1"."""
        return (
            f"waiting for {missing} to reach hvd.elastic.run. A replacement or an added rank first "
            "runs the script's setup code; to shorten this pause, move slow steps before "
            "hvd.init(). If that code waits for a reset callback, for example through a file, "
            "move the wait into the training function, or call hvd.barrier() before the wait and "
            "at the start of the callback."
        )


elastic_stalls = ElasticStalls()
