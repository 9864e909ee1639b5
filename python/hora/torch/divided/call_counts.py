"""Counts the divided calls, which show an elastic state that all ranks read the same data."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class CallCounts:
    """The numbers of calls in this process, including those in a job with one rank."""

    with_grad: int = 0  # autograd was enabled


call_counts = CallCounts()
