"""All comparisons of one divided call, whose values share the collective of its results.

The numbers on the host are a section of the header. Those on a GPU form one vector, which a later
call compares, so that the host does not wait.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import torch

from hora import runtime
from hora.torch.divided.checks import result_gradients
from hora.torch.divided.checks.equal_values import (
    ARGUMENT_REMEDY,
    EARLIER_CALL,
    Rows,
    Summary,
    check_equal,
    late_checks,
)
from hora.torch.divided.checks.fingerprints import (
    SKETCH_LENGTH,
    GpuSample,
    fingerprints_of,
    gpu_vector,
    sample_fingerprints,
    text_digest,
)
from hora.torch.divided.checks.model_state import ModelState
from hora.torch.divided.checks.state_comparison import StateComparison
from hora.torch.divided.leaves import Leaf
from hora.torch.parts.rows import GatheredRows

Column = Sequence[float]  # one number from each rank

_SUMMARY_NUMBERS = 3 + SKETCH_LENGTH  # one for each kind of tensor, and those of the gradients
_DIVISION_REMEDY = "Pass the same mask, pieces and shares on all ranks"


class _Late(NamedTuple):
    """The numbers of one summary in the vector on the GPU."""

    length: int
    factor: float  # turns them into the numbers that ``check`` takes
    check: Any  # see Summary


class Comparisons:
    """Add the arguments, run the function, and call ``add_state``, ``encode`` and ``check``.

    Attributes:
        schedule: What the call compares.
    """

    def __init__(self, name: str, state: ModelState, number: int) -> None:
        """``name`` is the prefix of the call's operations, and ``number`` that of the call."""
        self.schedule = state.schedule
        self._number = number
        self._state = StateComparison(name, state, number)
        self._division = 0.0
        self._arguments: dict[str, float] = {}  # the fingerprints on the host, by their subjects
        self._gpu_arguments: list[Summary] = []  # their keys are their subjects
        self._summaries: list[Summary] = []

    @property
    def gpu(self) -> torch.device | None:
        """The GPU of an argument, if there is one."""
        return _device_of(self._gpu_arguments[0].values) if self._gpu_arguments else None

    def add_arguments(
        self, leaves: Sequence[Leaf], described: Mapping[str, str], sizes: Sequence[int]
    ) -> None:
        """Adds the whole arguments if the call is due, and otherwise samples of them.

        ``described`` has the name and the description of each leaf, and ``sizes`` each rank's rows.
        """
        self._division = text_digest(repr(sizes))
        sample = partial(sample_fingerprints, number=self._number)
        read = fingerprints_of if self.schedule.due else sample
        for leaf, (name, description) in zip(leaves, described.items(), strict=False):
            if name == "self":  # it may hold a whole dataset, or the records of one rank
                continue
            subject = f"the argument {name}"
            self._arguments[subject] = text_digest(description)
            for each in read(leaf.value):
                if isinstance(each, float):
                    self._arguments[subject] += each
                else:
                    check = partial(_check_argument, subject)
                    self._gpu_arguments.append(Summary(subject, each, check))

    def add_state(self, leaves: Sequence[torch.Tensor]) -> None:
        """Adds the models, the ``leaves`` that the results reach, and the earlier gradients."""
        if runtime.size() > 1:
            with torch._C._DisableAutocast(), torch._C.DisableTorchFunction():
                self._summaries = self._state.summaries(leaves) + result_gradients.take_summaries()

    def subjects(self) -> list[str]:
        """Returns the subjects of the arguments, which must be the same on all ranks."""
        return [*self._arguments, *(f"{each.key} on a GPU" for each in self._gpu_arguments)]

    def encode(self, gpu: torch.device | None) -> tuple[list[float], list[torch.Tensor]]:
        """Returns the numbers for the header, and the vector to send unless ``gpu`` is None.

        Without ``gpu``, the call has neither arguments nor results on a GPU. A function that uses
        one has thus waited for it already, so this method may read it.
        """
        if gpu is None:
            self._summaries = list(map(_on_host, self._summaries))
        on_host, on_gpu = self._split_summaries()
        keys = repr([[each.key for each in group] for group in (on_host, on_gpu)])
        numbers = [number for each in on_host for number in each.values]
        numbers += [0.0] * (_SUMMARY_NUMBERS - len(numbers))
        header = [bool(self.schedule.due), text_digest(keys), self._division, *numbers]
        header += self._arguments.values()
        if gpu is None:
            return header, []
        return header, [gpu_vector([x.values for x in (*self._gpu_arguments, *on_gpu)], gpu)]

    def check(self, columns: Sequence[Column], vectors: GatheredRows | None) -> None:
        """Raises if the ranks' values differ, given all results of ``encode``. Collective."""
        are_due, keys, divisions, *numbers = columns
        is_agreed = len(set(are_due)) == 1  # a sample is not comparable with a whole value
        for subject, column in zip(self._arguments, numbers[_SUMMARY_NUMBERS:], strict=True):
            if is_agreed:
                check_equal(subject, ARGUMENT_REMEDY, column, "")
        check_equal("the division", _DIVISION_REMEDY, divisions, "")
        # The ranks may have different models, or have run different backward passes.
        has_same_keys = is_agreed and len(set(keys)) == 1
        on_host, on_gpu = self._split_summaries() if has_same_keys else ([], [])
        remaining = iter(numbers)
        found = [list(zip(*islice(remaining, len(x.values)), strict=True)) for x in on_host]
        for summary, rows in zip(on_host, found, strict=True):
            summary.check(rows, False)
        if is_agreed and vectors is not None and (late := self._gpu_arguments + on_gpu):
            check = partial(_check_vectors, list(map(_late, late)), vectors.counts)
            late_checks.add(vectors.whole, check)
        self._state.finish(were_summaries_compared=has_same_keys or not any(are_due))
        if is_agreed:
            self.schedule.count_call()
        else:
            self.schedule.restart()

    def _split_summaries(self) -> tuple[list[Summary], list[Summary]]:
        on_host = [each for each in self._summaries if type(each.values) is list]
        return on_host, [each for each in self._summaries if type(each.values) is not list]


def _device_of(values: Any) -> torch.device:
    device: torch.device = (values.elements if isinstance(values, GpuSample) else values).device
    return device


def _on_host(summary: Summary) -> Summary:
    if type(summary.values) is list:
        return summary
    numbers = gpu_vector([summary.values], _device_of(summary.values)).tolist()
    return summary._replace(values=[each * _late(summary).factor for each in numbers])


def _late(summary: Summary) -> _Late:
    if isinstance(summary.values, GpuSample):
        return _Late(1, 1 / summary.values.tolerance, summary.check)
    return _Late(summary.values.numel(), 1.0, summary.check)


def _check_argument(subject: str, rows: Rows, _is_late: bool) -> None:
    check_equal(subject, ARGUMENT_REMEDY, [each for (each,) in rows], EARLIER_CALL)


def _check_vectors(summaries: list[_Late], lengths: list[int], gathered: list[float]) -> None:
    """A rank's vector may have further numbers at its end, which the other ranks lack."""
    numbers = iter(gathered)
    vectors: list[Iterator[float]] = [iter(list(islice(numbers, each))) for each in lengths]
    for length, factor, check in summaries:
        check([[each * factor for each in islice(vector, length)] for vector in vectors], True)
