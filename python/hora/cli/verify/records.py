"""What a process of ``hora verify`` records, and the file in which it passes that to the command.

A record holds a sketch of each tensor instead of its values, so its size does not depend on the
number of elements.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import numpy

Sketch = numpy.ndarray[Any, Any]


class Summary(NamedTuple):
    """The name and shape of a tensor, and a linear sketch of its values.

    The distance between two sketches estimates that between their tensors. A parameter without a
    gradient has the sketch None.
    """

    name: str
    shape: tuple[int, ...]
    sketch: Sketch | None


class Batch(NamedTuple):
    """A batch of a ``DataLoader``."""

    size: int  # on all ranks together, if the loader is wrapped
    is_wrapped: bool


class Draw(NamedTuple):
    """A use of random numbers. Two processes that draw the same numbers record equal values."""

    source: str  # an operator with the shape of its result, or a module
    state: int = 0  # the checksum of that module's generator afterward


@dataclass
class Step:
    """One step of an optimizer, with everything that the script has done since the previous one.

    Attributes:
        optimizer: The name of the optimizer's class.
        learning_rates: Those of its parameter groups.
        gradients: Those of the optimizer's parameters, in their order.
        initial: In an optimizer's first step, the values of those parameters.
        others: In the first step of the run, the values of all other parameters and buffers.
        updated: The optimizer's parameters and all buffers after the step.
        clipped_norms: The results of ``clip_grad_norm_``.
        batches: The batches that the script has taken with autograd enabled.
        samples: A checksum of each of their samples, by its dataset's length and its key.
        inputs: The checksums of the models' inputs and of the losses.
        draws: The random numbers that the worker has not replaced.
        has_16_bits: Whether a model has parameters of 16 bits.
    """

    optimizer: str = ""
    learning_rates: list[float] = field(default_factory=list)
    gradients: list[Summary] = field(default_factory=list)
    initial: list[Summary] = field(default_factory=list)
    others: list[Summary] = field(default_factory=list)
    updated: list[Summary] = field(default_factory=list)
    clipped_norms: list[float] = field(default_factory=list)
    batches: list[Batch] = field(default_factory=list)
    samples: dict[tuple[int | None, str], int] = field(default_factory=dict)
    inputs: set[int] = field(default_factory=set)
    draws: set[Draw] = field(default_factory=set)
    has_16_bits: bool = False


class Reason(Enum):
    """Why a process has ended."""

    LIMIT = "it has made the requested steps"
    SAVE = "it was about to save a checkpoint"
    EXIT = "the script has ended"
    FAILURE = "the script has failed, or cannot be compared"


class End(NamedTuple):
    """The last record of a process. ``time_ns`` orders the failures of several ranks."""

    reason: Reason
    detail: str = ""
    time_ns: int = 0


@dataclass
class Process:
    """The records of one process. ``end`` is None if it was killed."""

    steps: list[Step] = field(default_factory=list)
    end: End | None = None


@dataclass
class Run:
    """One run of a script.

    Attributes:
        label: The script and its number of processes, for messages.
        processes: By rank.
        failure: Why the run has failed, as the rest of a sentence that starts with the label.
        warnings: hora's warnings about the script.
    """

    label: str
    processes: list[Process]
    failure: str = ""
    warnings: list[str] = field(default_factory=list)

    @property
    def steps(self) -> list[Step]:
        """Rank 0's records of the steps that all ranks have made."""
        return self.processes[0].steps[: min(len(each.steps) for each in self.processes)]

    def has_ended_by(self, reason: Reason) -> bool:
        """Returns whether any process has ended for this reason."""
        return any(each.end and each.end.reason is reason for each in self.processes)


def append(folder: Path, rank: int, record: Step | End) -> None:
    """Adds a record to the file of a rank."""
    with (folder / f"rank{rank}").open("ab") as file:
        pickle.dump(record, file)


def read(folder: Path, rank: int) -> Process:
    """Returns the complete records of a rank. Only this user may be able to write to ``folder``."""
    process = Process()
    try:
        with (folder / f"rank{rank}").open("rb") as file:
            while isinstance(record := pickle.load(file), Step):
                process.steps.append(record)
            process.end = record
    except (FileNotFoundError, EOFError, pickle.UnpicklingError):
        pass  # the process was killed
    return process
