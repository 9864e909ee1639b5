"""Compares the records of two runs, and decides on the result of ``hora verify``."""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum
from functools import partial
from typing import NamedTuple, Protocol

from hora.cli.verify import call_causes, causes, distances
from hora.cli.verify.difference import Cause, Difference, listed
from hora.cli.verify.distances import gradient_distance, is_evidence, shapes_of, steps_differ
from hora.cli.verify.loader_causes import other_noise
from hora.cli.verify.records import CallDifference, Reason, Run

_NO_CAUSE = (
    "hora verify found no evidence for a cause. The script agrees on one rank, so look for a value "
    "that depends on the rank, on the number of ranks, or on the size of a rank's part."
)
_RANDOMNESS = (
    "The script uses randomness that hora verify could not remove: {}. Seed every generator that "
    "the script creates, and turn off random operations on whole batches while you verify."
)
_NOT_REPEATABLE = (
    "hora verify runs the divided function {} several times, and it returns other results for the "
    "same arguments. Change a global variable or a parameter outside the call, and seed every "
    "generator that the function creates."
)
_CALL_RANDOMNESS = (
    "The script uses randomness that hora verify could not remove: {} draws numbers that the "
    "command cannot assign to its rows, as in a loop over the samples. Draw them before the call, "
    "or turn them off while you verify."
)


class FurtherRuns(Protocol):
    """The runs that a verdict may need. Each blocks, and makes the given number of steps."""

    def reference(self, steps: int, *, has_other_seeds: bool) -> Run:
        """Runs the reference again."""

    def on_one_rank(self, steps: int) -> Run:
        """Returns a run of the converted script on one rank."""

    def with_examined_totals(self, steps: int) -> Run:
        """Runs the converted script with ``Task.examines_totals``."""

    def with_own_noise(self, steps: int) -> Run:
        """Runs the converted script with its own seeds and random numbers."""


class Status(IntEnum):
    """The exit status."""

    AGREE = 0
    DIFFER = 1
    NOT_COMPARED = 2


class Verdict(NamedTuple):
    """The result, and the paragraphs that explain it."""

    status: Status
    paragraphs: list[str]


def check_reference(reference: Run) -> Verdict | None:
    """Returns a verdict if no run can be compared with this one."""
    if reason := _why_unusable(reference):
        return _not_compared(reason)
    if not any(map(is_evidence, reference.steps)):
        return _not_compared(
            f"{reference.label} had only zero or non-finite gradients. If the script trains "
            "normally, its loss may depend on noise or on the statistics of BatchNorm, which hora "
            "verify replaces. If its gradients appear later, raise --steps."
        )
    return None


def compare(reference: Run, converted: Run, further: FurtherRuns) -> Verdict:
    """Returns the verdict on a converted script. ``reference`` has passed ``check_reference``."""
    return _check_random_sources(converted) or _compare_steps(reference, converted, further)


def _check_random_sources(converted: Run) -> Verdict | None:
    """Returns a verdict for a mistake that the worker's seeds would hide, or make incomparable."""
    if cause := causes.dataset_cause(converted):
        return _differ("The batches depend on the rank that loads a sample.", [cause], converted)
    if cause := call_causes.repeated_noise(converted):
        return _differ("Different rows of a batch get the same noise.", [cause], converted)
    return None


def _compare_steps(reference: Run, converted: Run, further: FurtherRuns) -> Verdict:
    different, equal = [], []
    for index, expected in enumerate(reference.steps[: len(converted.steps)]):
        if any(steps_differ(expected, each.steps[index]) for each in converted.processes):
            different.append(index)
        elif is_evidence(expected):
            equal.append(index)
    if different:
        return _explain(Difference(reference, converted, different, equal), further)
    if reason := _why_unusable(converted):
        return _not_compared(reason)
    if not equal:
        return _not_compared(f"{converted.label} ended before the first nonzero, finite gradient.")
    if cause := causes.replica_cause(converted, len(converted.steps)):
        return _differ("The gradients agree, but the ranks' models differ.", [cause], converted)
    return (
        _check_step_counts(reference, converted)
        or _check_layer_modes(reference, converted)
        or _check_division(converted)
        or _check_calls(converted)
        or _check_own_noise(converted, further)
        or _agree(reference, converted, equal)
    )


def _why_unusable(run: Run) -> str:
    if run.failure:
        return f"{run.label} {run.failure}"
    if not run.steps:
        where = " on some ranks" if any(each.steps for each in run.processes) else ""
        return (
            f"{run.label} ended without a step of an optimizer{where}. Pass arguments with which "
            "the script trains, in the process that starts it."
        )
    return ""


def _explain(difference: Difference, further: FurtherRuns) -> Verdict:
    certain, converted = causes.certain_cause(difference), difference.converted
    summary = _describe(difference)
    calls = call_causes.differing_calls(converted, difference.different)
    if not certain and (reason := _call_randomness(calls) or _find_randomness(difference, further)):
        verdict = _not_compared(reason)
        return Verdict(verdict.status, [*verdict.paragraphs, f"With that randomness: {summary}"])
    on_one_rank = partial(further.on_one_rank, difference.index + 1)
    found = [certain] if certain else causes.find_causes(difference, on_one_rank)
    if not found and converted.uses_data_parallel:
        found = _cause_in_totals(difference.index, further)
    verdict = _differ(summary, found, converted)
    if converted.failure:
        verdict.paragraphs.append(f"Later, {converted.label} {converted.failure}")
    return verdict


def _cause_in_totals(index: int, further: FurtherRuns) -> list[Cause]:
    """Finds a term that changes a gradient, although rounding hides it in the loss."""
    run = further.with_examined_totals(index + 1)
    calls = call_causes.differing_calls(run, range(len(run.steps))[index : index + 1])
    return list(filter(None, map(call_causes.call_cause, calls)))[:1]


def _describe(difference: Difference) -> str:
    compared = len(difference.different) + len(difference.equal)
    text = (
        f"The gradients differ in {len(difference.different)} of {compared} steps, first in step "
        f"{difference.index + 1}"
    )
    actual = next(
        each for each in difference.actual_by_rank if steps_differ(difference.expected, each)
    )
    if shapes_of(actual) != shapes_of(difference.expected):
        return f"{text}."
    distance = gradient_distance(difference.expected, actual)
    if not distance.is_different:
        return f"{text}, in their norm before clipping."
    rows = [f"  {each.value:8.1%}  {each.name}" for each in distance.parameters[:3] if each.value]
    heading = f"{text}, by {distance.total:.1%} of their norm.\nThese parameters differ most:"
    return "\n".join([heading, *rows])


def _call_randomness(calls: Sequence[Sequence[CallDifference]]) -> str:
    if any(each.padding for by_rank in calls for each in by_rank):
        return ""  # that evidence comes from runs with equal random numbers
    for call in (each for by_rank in calls for each in by_rank):
        if not call.is_repeatable:
            return _NOT_REPEATABLE.format(call.function)
        if call.has_other_draws:
            return _CALL_RANDOMNESS.format(call.function)
    return ""


def _find_randomness(difference: Difference, further: FurtherRuns) -> str:
    """Returns the evidence that random numbers change the gradients, or ""."""
    expected, reference = difference.expected, difference.reference
    sources = listed(sorted({each.source for each in expected.draws - difference.actual.draws}))
    other_draws = f"the ranks get other numbers from {sources} than the reference"
    if sources and not difference.has_loader:  # no run can vary them and keep its batches
        return _RANDOMNESS.format(other_draws)
    again = further.reference(difference.index + 1, has_other_seeds=bool(sources)).steps
    if len(again) <= difference.index or not steps_differ(expected, again[difference.index]):
        return ""
    other_runs = f"two runs of {reference.label} differ from each other"
    return _RANDOMNESS.format(other_draws if sources else other_runs)


def _check_step_counts(reference: Run, converted: Run) -> Verdict | None:
    counts = [
        (len(process.steps), process.end and process.end.reason, f"{run.label}{where}")
        for run in (reference, converted)
        for rank, process in enumerate(run.processes)
        for where in [f" (rank {rank})" if len(run.processes) > 1 else ""]
    ]
    most, _, longest = max(counts, key=lambda each: each[0])
    for count, reason, label in counts:
        if reason is Reason.EXIT and count < most:
            cause = Cause(
                "The scripts have other batches, or end by other conditions",
                "Keep the batch size and the number of epochs, and decide only by results of the "
                "whole batch"
                + ", from loader.mean or loader.sum"
                * (not converted.uses_data_parallel),
            )
            summary = f"{label} ended after step {count}, but {longest} continued."
            return _differ(summary, [cause], converted)
    return None


def _check_layer_modes(reference: Run, converted: Run) -> Verdict | None:
    """Returns a verdict if a layer trains in only one script, which the worker's patches hide."""
    for index, step in enumerate(reference.steps[: len(converted.steps)]):
        actual: dict[str, bool] = {}
        for process in converted.processes:
            for name, is_training in process.steps[index].layer_modes.items():
                actual[name] = is_training or actual.get(name, False)
        runs = (reference, step.layer_modes), (converted, actual)
        for (run, modes), (other, other_modes) in runs, runs[::-1]:
            if names := _training_only_in(modes, other_modes):
                cause = Cause(
                    f"In step {index + 1}, {run.label} trains these layers, but {other.label} "
                    f"runs them in eval() mode: {listed(names)}",
                    "Call train() and eval() on the same layers in both scripts",
                )
                summary = "The scripts run their normalization or dropout layers in other modes."
                return _differ(summary, [cause], converted)
    return None


def _training_only_in(modes: dict[str, bool], others: dict[str, bool]) -> list[str]:
    """Returns the layers that train only in ``modes``. If their names differ, those that may."""
    training = [name for name, is_training in modes.items() if is_training]
    is_renamed = len(modes) == len(others) and modes.keys() != others.keys()
    if is_renamed:
        return training if len(training) > sum(others.values()) else []
    return [name for name in training if not others.get(name, True)]


def _check_division(converted: Run) -> Verdict | None:
    """Returns a verdict if the ranks all trained on the same samples."""
    first, *others = converted.processes
    largest_call = max(step.largest_call for step in converted.steps)
    if largest_call > 1:
        return None
    for process in others:  # rank 0 may do more, such as generate images
        for own, other in zip(first.steps, process.steps, strict=False):
            if not (other.samples.items() <= own.samples.items() and other.inputs <= own.inputs):
                return None
    summary = "The ranks all trained on the same samples"
    batches = [batch for step in converted.steps for batch in step.batches]
    if largest_call or (batches and all(each.is_wrapped and each.size == 1 for each in batches)):
        return _not_compared(
            f"{summary}, because each batch has only one. Use a larger batch size."
        )
    cause = Cause(
        "The script does not divide its batches, so every rank repeats the work of the others",
        "Call the result of hvd.data_parallel itself, because its other methods run undivided. "
        "Divide the model, or else the method that the training calls:\n"
        "  model = hvd.data_parallel(model)\n"
        "  encode = hvd.data_parallel(model.encode)",
    )
    return _differ(f"{summary}. Only for that reason do the gradients agree.", [cause], converted)


def _check_calls(converted: Run) -> Verdict | None:
    """Returns a verdict if a divided call has a wrong result that changes no gradient."""
    # With 16 bits, rounding often changes a result such as that of argmax.
    indices = (index for index, step in enumerate(converted.steps) if not step.has_16_bits)
    for calls in call_causes.differing_calls(converted, indices):
        is_wrong = calls[0].distance > calls[0].tolerance and not _call_randomness([calls])
        if is_wrong and (cause := call_causes.call_cause(calls)):
            summary = "The gradients agree, but a divided call returns a wrong result."
            return _differ(summary, [cause], converted)
    return None


def _check_own_noise(converted: Run, further: FurtherRuns) -> Verdict | None:
    """Returns a verdict if the script's own noise gives the ranks different losses."""
    steps = [step for process in converted.processes for step in process.steps]
    if not (any(x.has_noise for x in steps) and any(x.result_gradients for x in steps)):
        return None
    noisy = further.with_own_noise(len(converted.steps))
    if not noisy.steps:
        return _not_compared(f"With its own random numbers, {_why_unusable(noisy)}")
    for index in range(min(len(noisy.steps), len(converted.steps))):
        if (calls := _unequal_results(noisy, index)) and not _unequal_results(converted, index):
            summary = "The gradients agree without noise, but the ranks compute different losses."
            return _differ(summary, [other_noise(index, calls)], converted)
    return None


def _unequal_results(run: Run, index: int) -> list[str]:
    own, *others = (process.steps[index] for process in run.processes)
    return sorted({call for other in others for call in distances.unequal_results(own, other)})


def _agree(reference: Run, converted: Run, equal: list[int]) -> Verdict:
    largest = max(
        gradient_distance(reference.steps[index], each.steps[index]).total
        for index in equal
        for each in converted.processes
    )
    tolerance = distances.tolerance_of(reference.steps[equal[0]])
    paragraphs = [
        f"PASSED: The gradients agree in {len(equal)} step{'s' * (len(equal) != 1)}.\n"
        f"They differ by at most {max(largest, 1e-6):.4%} of their norm; the tolerance is "
        f"{100 * tolerance:g}%."
    ]
    steps = converted.steps[: len(reference.steps)]
    if len(equal) < len(steps):
        skipped = f"{len(steps) - len(equal)} of {len(steps)} steps"
        paragraphs.append(f"Not compared: {skipped}, with zero or non-finite gradients.")
    gradients = [each for step in steps for each in step.gradients if each.sketch is not None]
    checked = {name for index in equal for name in distances.significant_names(steps[index])}
    if names := list(dict.fromkeys(each.name for each in gradients if each.name not in checked)):
        count = len({each.name for each in gradients})
        paragraphs.append(
            f"Too small to compare: the gradients of {listed(names)}. That leaves "
            f"{count - len(names)} of {count} parameters."
        )
    paragraphs += _other_learning_rate(reference, converted)
    return Verdict(Status.AGREE, paragraphs + _warnings(converted))


def _other_learning_rate(reference: Run, converted: Run) -> list[str]:
    """Returns a note on the first one. It is no failure, because a user may scale it on purpose."""
    for number, (first, second) in enumerate(
        zip(reference.steps, converted.steps, strict=False), 1
    ):
        for expected, actual in zip(first.learning_rates, second.learning_rates, strict=False):
            if not math.isclose(expected, actual, rel_tol=1e-6):
                return [
                    f"Warning: The learning rate of step {number} is {actual:g} instead of "
                    f"{expected:g}, so the script trains differently. The conversion keeps the "
                    "batch size, so keep the learning rate and its schedule too."
                ]
    return []


def _differ(summary: str, found: Sequence[Cause], converted: Run) -> Verdict:
    paragraphs = [f"FAILED: {summary}"] + [_NO_CAUSE] * (not found)
    for number, cause in enumerate(found, 1):
        title = "Likely cause" if len(found) == 1 else f"Possible cause {number} of {len(found)}"
        remedy = cause.remedy if "\n" in cause.remedy else f"{cause.remedy}."
        paragraphs += [f"{title}: {cause.text}.", f"Remedy: {remedy}"]
    return Verdict(Status.DIFFER, paragraphs + _warnings(converted))


def _not_compared(reason: str) -> Verdict:
    return Verdict(Status.NOT_COMPARED, [f"NOT COMPARED: {reason}"])


def _warnings(converted: Run) -> list[str]:
    return [f"hora warned: {each}" for each in converted.warnings]
