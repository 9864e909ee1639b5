"""What a process of ``hora verify`` records, and the file in which it passes that to the command.

A record holds a sketch of each tensor instead of its values, so its size does not depend on the
number of elements.
"""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import numpy

Sketch = numpy.ndarray[Any, Any]
Statistics = tuple[list[float], float]  # of a BatchNorm: each channel's mean, and one variance

MANUAL = "manual"  # Step.optimizer, if the script updates the parameters itself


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
    positions: Sequence[int] = ()  # the rows of the batch that this process computes
    is_repeated: bool = False  # the rank has no rows of its own, and only repeats a sample
    is_parallel: bool = False  # it comes from parallel_loader


class Dependence(Enum):
    """What a sample of ``parallel_loader`` depends on, besides its key and its seed."""

    EARLIER_SAMPLES = "the dataset's state, or a generator that is created for the sample"
    OTHER_KEYS = "the other keys of __getitems__"
    GENERATOR = "a generator that parallel_loader has not found"


class DatasetFault(NamedTuple):
    """A sample that has other values when the worker loads it again."""

    dependence: Dependence
    dataset: str  # the name of its class
    key: str


class Measurement(NamedTuple):
    """The shape of a tensor and the sum of its squares, to which the parts of a batch add up."""

    shape: tuple[int, ...]
    squares: float


class Stage(Enum):
    """A point of a step at which the worker measures tensors."""

    BATCH = "batch"
    INPUT = "input"  # of an outermost module
    OUTPUT = "output"


class Site(NamedTuple):
    """Identifies a measured tensor within a step, in every run."""

    stage: Stage
    call: str  # such as " of Linear (no. 2 of the step)"; empty for the first batch
    path: str  # the indices and keys of the tensor, such as "[0]['x']"

    def __str__(self) -> str:
        return f"{self.stage.value}{self.path}{self.call}"


class Result(NamedTuple):
    """A tensor of the whole batch that a collective call has returned with its gradient."""

    call: str  # as the script writes it, such as "loader.gather"
    number: int  # of the call
    name: str  # of the tensor among the call's results


class Draw(NamedTuple):
    """A use of random numbers. Two processes that draw the same numbers record equal values."""

    source: str  # an operator with the shape of its result, or a module
    state: int = 0  # the checksum of that module's generator afterward


class TermGradient(NamedTuple):
    """A tensor that a divided function has passed to ``batch_mean`` or ``batch_sum``."""

    call: str
    weight: float  # the count of batch_mean, or else 1
    gradient: Sketch | None  # with one row for each parameter


class PaddingFault(NamedTuple):
    """The same rows give other results without their surplus padding.

    The function depends on the padding, unless ``cut`` or ``omitted`` shows a wrong ``padded``.
    """

    mask: str  # its name, if the call has several or ``cut`` is set
    cut: str = ""  # a padded argument that has data beyond the lengths, which the function uses
    omitted: tuple[str, ...] = ()  # the arguments whose addition to ``padded`` gives equal results


class SharedGenerator(NamedTuple):
    """A generator that is no argument, and from which a divided function draws for each row."""

    function: str
    description: str
    seed: int  # equal on the ranks that draw the same numbers


class Surplus(Enum):
    """A way in which a rank gets all rows of a batch, although it computes with only its own."""

    LOADED = "the batches of a DataLoader"
    UNINDEXED = "those of a DataLoader that has no batches of indices"
    EXCHANGED = "the fields that parallel_loader exchanges"
    RESULTS = "the results of divided calls"


@dataclass
class CallDifference:
    """A result of ``data_parallel`` that differs from that of the undivided function.

    Attributes:
        function: The name of the function, or of the module's class.
        result: The expression for the result, such as ``result['logits']``.
        distance: The norm of the difference, divided by that of the undivided result.
        tolerance: The largest such distance of a gradient that rounding explains.
        has_other_draws: A piece has used other random numbers than the undivided function.
        is_repeatable: The undivided function has the same result in a second run.
        shapes: The undivided and the joined shape, if the former lacks the rows.
        padding: Why a piece of this rank has other results with its full padding, if it has.
        has_unequal_samples: An argument is a ``Samples`` of tensors with different shapes.
        in_dims: Other dimensions of the arguments, with which parts give the undivided results.
        whole_lists: The lists among the arguments whose division gives the undivided results.
        whole_terms: Those of the undivided function.
        piece_terms: Those of each piece of this rank.
    """

    function: str
    result: str
    distance: float
    tolerance: float
    has_other_draws: bool = False
    is_repeatable: bool = True
    shapes: tuple[tuple[int, ...], ...] = ()
    padding: PaddingFault | None = None
    has_unequal_samples: bool = False
    in_dims: dict[str, int | None] = field(default_factory=dict)
    whole_lists: list[str] = field(default_factory=list)
    whole_terms: list[TermGradient] = field(default_factory=list)
    piece_terms: list[list[TermGradient]] = field(default_factory=list)


@dataclass
class Step:
    """One step of an optimizer, with everything that the script has done since the previous one.

    Attributes:
        optimizer: The name of the optimizer's class.
        learning_rates: Those of its parameter groups.
        gradients: Those of the optimizer's parameters, in their order.
        initial: In an optimizer's first step, the values of those parameters.
        others: In the first step of the run, the values of all other parameters and buffers.
        changed: The names of those of both that have changed since the first forward pass began.
        updated: The optimizer's parameters and all buffers after the step.
        clipped_norms: The results of ``clip_grad_norm_``.
        batches: The batches that the script has taken with autograd enabled.
        samples: A checksum of each of their samples, by its dataset's length and its key.
        inputs: The checksums of the models' inputs and of the losses.
        measurements: Those of the batches and of the models' inputs and outputs, in their order.
        losses: The value of each loss that is a single number.
        result_gradients: The gradient that has reached each result of the whole batch.
        detaching_calls: The collective calls that have returned no gradient for a tensor with one.
        statistics: Those that the reference has measured for ``Task.statistics``.
        layer_modes: Whether each normalization or dropout layer that has run was ever training.
        draws: The random numbers that the worker has not replaced.
        has_noise: Whether the script has drawn numbers that it may combine with a ``Result``.
        has_16_bits: Whether a model has parameters of 16 bits, or the script keeps its autocast.
        uses_data_parallel: Whether the script has created a divided function.
        largest_call: The most rows that a call of such a function has divided.
        call_differences: The largest one of each such function, by its name.
        used_padding: The results of such calls whose padded positions have got a gradient.
        shared_generators: Those of such calls.
        whole_bytes: The sizes of the whole batches and results of the training.
        gradient_bytes: The size of the gradients.
    """

    optimizer: str = ""
    learning_rates: list[float] = field(default_factory=list)
    gradients: list[Summary] = field(default_factory=list)
    initial: list[Summary] = field(default_factory=list)
    others: list[Summary] = field(default_factory=list)
    changed: set[str] = field(default_factory=set)
    updated: list[Summary] = field(default_factory=list)
    clipped_norms: list[float] = field(default_factory=list)
    batches: list[Batch] = field(default_factory=list)
    samples: dict[tuple[int | None, str], int] = field(default_factory=dict)
    inputs: set[int] = field(default_factory=set)
    measurements: dict[Site, Measurement] = field(default_factory=dict)
    losses: list[float] = field(default_factory=list)
    result_gradients: dict[Result, Sketch] = field(default_factory=dict)
    detaching_calls: set[str] = field(default_factory=set)
    statistics: dict[str, Statistics] = field(default_factory=dict)
    layer_modes: dict[str, bool] = field(default_factory=dict)
    draws: set[Draw] = field(default_factory=set)
    has_noise: bool = False
    has_16_bits: bool = False
    uses_data_parallel: bool = False
    largest_call: int = 0
    call_differences: dict[str, CallDifference] = field(default_factory=dict)
    used_padding: set[str] = field(default_factory=set)
    shared_generators: set[SharedGenerator] = field(default_factory=set)
    whole_bytes: Counter[Surplus] = field(default_factory=Counter)
    gradient_bytes: int = 0


class Line(NamedTuple):
    """A line of the script."""

    file: str
    number: int


class Computation(NamedTuple):
    """The multiplications of the models' forward passes in one process, for whole batches."""

    inside: int  # of divided calls
    outside: dict[Line, int]  # by the line that has called the model


class Reason(Enum):
    """Why a process has ended."""

    LIMIT = "it has made the requested steps"
    EXIT = "the script has ended"
    FAILURE = "the script has failed, or cannot be compared"


class End(NamedTuple):
    """The last record of a process. ``time_ns`` orders the failures of several ranks."""

    reason: Reason
    detail: str = ""
    time_ns: int = 0
    lacked_autocast: bool = False  # the worker has turned off an autocast of the script


@dataclass
class Process:
    """The records of one process. ``end`` is None if it was killed."""

    steps: list[Step] = field(default_factory=list)
    end: End | None = None
    warnings: list[str] = field(default_factory=list)
    computation: Computation | None = None
    dataset_faults: list[DatasetFault] = field(default_factory=list)


@dataclass
class Run:
    """One run of a script.

    Attributes:
        label: The script and its number of processes, for messages.
        processes: By rank.
        failure: Why the run has failed, as the rest of a sentence that starts with the label.
        discarded: The bytes of the new files in each folder that had many of them.
        shared_files: The ranks that have written each file, if there are several.
    """

    label: str
    processes: list[Process]
    failure: str = ""
    discarded: dict[str, int] = field(default_factory=dict)
    shared_files: dict[str, list[int]] = field(default_factory=dict)

    @property
    def warnings(self) -> list[str]:
        """The distinct warnings of hora about the script."""
        return list(dict.fromkeys(each for process in self.processes for each in process.warnings))

    @property
    def lacked_autocast(self) -> bool:
        """Whether the worker has turned off an autocast of the script."""
        return any(each.end and each.end.lacked_autocast for each in self.processes)

    @property
    def uses_data_parallel(self) -> bool:
        """Whether the script has created a divided function, and has no wrapped loader."""
        is_wrapped = any(batch.is_wrapped for step in self.steps for batch in step.batches)
        return not is_wrapped and any(step.uses_data_parallel for step in self.steps)

    @property
    def steps(self) -> list[Step]:
        """Rank 0's records of the steps that all ranks have made."""
        return self.processes[0].steps[: min(len(each.steps) for each in self.processes)]


def append(folder: Path, rank: int, record: Step | Computation | DatasetFault | End | str) -> None:
    """Adds a record to the file of a rank. A string is a warning."""
    with (folder / f"rank{rank}").open("ab") as file:
        pickle.dump(record, file)


def read(folder: Path, rank: int) -> Process:
    """Returns the complete records of a rank. Only this user may be able to write to ``folder``."""
    process = Process()
    try:
        with (folder / f"rank{rank}").open("rb") as file:
            while not isinstance(record := pickle.load(file), End):
                if isinstance(record, Step):
                    process.steps.append(record)
                elif isinstance(record, Computation):
                    process.computation = record
                elif isinstance(record, DatasetFault):
                    process.dataset_faults.append(record)
                else:
                    process.warnings.append(record)
            process.end = record
    except (FileNotFoundError, EOFError, pickle.UnpicklingError):
        pass  # the process was killed
    return process
