"""Compares the records of two runs, and decides on the result of ``hora verify``."""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from hora.cli.verify import causes, distances
from hora.cli.verify.causes import Cause, Difference, listed
from hora.cli.verify.distances import gradient_distance, is_evidence, norm, shapes_of
from hora.cli.verify.records import Reason, Run, Step

# Runs the reference again for a number of steps. With True, its steps draw other random numbers.
Repeat = Callable[[int, bool], Run]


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


def compare(reference: Run, converted: Run, repeat_reference: Repeat) -> Verdict:
    """Returns the verdict on a converted script. ``reference`` has passed ``check_reference``.

    It calls ``repeat_reference`` only if random numbers may explain a difference.
    """
    different, equal = [], []
    for index, expected in enumerate(reference.steps[: len(converted.steps)]):
        if any(_differs(expected, each.steps[index]) for each in converted.processes):
            different.append(index)
        elif is_evidence(expected):
            equal.append(index)
    if different:
        return _explain(Difference(reference, converted, different, equal), repeat_reference)
    if reason := _why_unusable(converted):
        return _not_compared(reason)
    if not equal:
        return _not_compared(f"{converted.label} ended before the first nonzero, finite gradient.")
    if cause := causes.replica_cause(converted, len(converted.steps)):
        return _differ("The gradients agree, but the ranks' models differ.", cause, converted)
    return (
        _check_step_counts(reference, converted)
        or _check_division(converted)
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


def _differs(expected: Step, actual: Step) -> bool:
    if shapes_of(expected) != shapes_of(actual):
        return True
    if not math.isfinite(norm(*expected.gradients)):
        return False
    if gradient_distance(expected, actual).is_different:
        return True
    # Clipping hides a constant factor, but only while the gradients are large.
    norms = zip(expected.clipped_norms, actual.clipped_norms, strict=False)
    return any(abs(x - y) > distances.tolerance_of(expected) * x for x, y in norms)


def _explain(difference: Difference, repeat_reference: Repeat) -> Verdict:
    cause, converted = causes.likely_cause(difference), difference.converted
    summary = _describe(difference)
    if not cause.is_certain and (source := _find_randomness(difference, repeat_reference)):
        verdict = _not_compared(
            f"The script uses randomness that hora verify could not remove: {source}. Seed every "
            "generator that the script creates, and turn off random operations on whole batches "
            "while you verify."
        )
        return Verdict(verdict.status, [*verdict.paragraphs, f"With that randomness: {summary}"])
    verdict = _differ(summary, cause, converted)
    if converted.failure:
        verdict.paragraphs.append(f"Later, {converted.label} {converted.failure}")
    return verdict


def _describe(difference: Difference) -> str:
    compared = len(difference.different) + len(difference.equal)
    text = (
        f"The gradients differ in {len(difference.different)} of {compared} steps, first in step "
        f"{difference.index + 1}"
    )
    steps = (each.steps[difference.index] for each in difference.converted.processes)
    actual = next(each for each in steps if _differs(difference.expected, each))
    if shapes_of(actual) != shapes_of(difference.expected):
        return f"{text}."
    distance = gradient_distance(difference.expected, actual)
    if not distance.is_different:
        return f"{text}, in their norm before clipping."
    rows = [f"  {each.value:8.1%}  {each.name}" for each in distance.parameters[:3] if each.value]
    heading = f"{text}, by {distance.total:.1%} of their norm.\nThese parameters differ most:"
    return "\n".join([heading, *rows])


def _find_randomness(difference: Difference, repeat_reference: Repeat) -> str:
    """Returns the evidence that random numbers change the gradients, or ""."""
    expected, reference = difference.expected, difference.reference
    sources = listed(sorted({each.source for each in expected.draws - difference.actual.draws}))
    other_draws = f"the ranks get other numbers from {sources} than the reference"
    if sources and not difference.has_loader:  # no run can vary them and keep its batches
        return other_draws
    again = repeat_reference(difference.index + 1, bool(sources)).steps
    if len(again) <= difference.index or not _differs(expected, again[difference.index]):
        return ""
    return other_draws if sources else f"two runs of {reference.label} differ from each other"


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
                "whole batch, from loader.mean or loader.sum",
            )
            summary = f"{label} ended after step {count}, but {longest} continued."
            return _differ(summary, cause, converted)
    return None


def _check_division(converted: Run) -> Verdict | None:
    """Returns a verdict if the ranks all trained on the same samples."""
    first, *others = converted.processes
    for process in others:  # rank 0 may do more, such as generate images
        for own, other in zip(first.steps, process.steps, strict=False):
            if not (other.samples.items() <= own.samples.items() and other.inputs <= own.inputs):
                return None
    summary = "The ranks all trained on the same samples"
    batches = [batch for step in converted.steps for batch in step.batches]
    if batches and all(batch.is_wrapped and batch.size == 1 for batch in batches):
        return _not_compared(
            f"{summary}, because each batch has only one. Use a larger batch size."
        )
    cause = Cause(
        "The script does not divide its batches, so every rank repeats the work of the others",
        "Without a DataLoader, let each rank keep its part of a batch, as the training guide "
        f"shows. Otherwise, iterate over the wrapped loader:{causes.WRAP_LOADER}",
    )
    return _differ(f"{summary}. Only for that reason do the gradients agree.", cause, converted)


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
    shorter = min(reference, converted, key=lambda run: len(run.steps))
    if shorter.has_ended_by(Reason.SAVE):
        paragraphs.append(
            f"hora verify stopped {shorter.label} after step {len(steps)}, so that it saved no "
            "checkpoint."
        )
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
                    f"{expected:g}, so the script trains differently. wrap_loader keeps the batch "
                    "size, so keep the learning rate and its schedule too."
                ]
    return []


def _differ(summary: str, cause: Cause, converted: Run) -> Verdict:
    remedy = cause.remedy if "\n" in cause.remedy else f"{cause.remedy}."
    paragraphs = [f"FAILED: {summary}", f"Likely cause: {cause.text}.", f"Remedy: {remedy}"]
    return Verdict(Status.DIFFER, paragraphs + _warnings(converted))


def _not_compared(reason: str) -> Verdict:
    return Verdict(Status.NOT_COMPARED, [f"NOT COMPARED: {reason}"])


def _warnings(converted: Run) -> list[str]:
    return [f"hora warned: {each}" for each in converted.warnings]
