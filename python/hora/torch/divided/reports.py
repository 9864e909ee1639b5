"""Makes all ranks raise the same error in a divided call.

A rank that fails interrupts the collective in which the others wait next. After any mismatch, all
ranks exchange reports, from which each derives the same error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hora._internal.message_text import ranks_text
from hora.core.interruptions import mark_as_from_other_rank
from hora.errors import HoraError, MismatchError, UsageError
from hora.torch.divided.arguments.arguments import Arguments
from hora.torch.divided.checks.equal_values import ARGUMENT_REMEDY
from hora.torch.objects import allgather_object
from hora.torch.parts.error_transfer import add_note, describe_error, restore_error
from hora.torch.parts.part import Part

GRADIENT_PLACE = "torch.autograd.grad"
GRADIENT_REMEDY = (
    "The gradient of a parameter covers the rows of all ranks, so all ranks must compute it, also "
    "inside no_sync(). For a gradient on some ranks only, run the forward pass with model.module"
)
ErrorDescription = tuple[list[tuple[str, str]], str, bytes | None]  # see describe_error


class Report(NamedTuple):
    """The state of one rank. It consists of plain data, except for a pickled error."""

    arguments: dict[str, str] | None  # their descriptions, if the rank has got that far
    place: str  # the collective that the rank has reached
    description: Any  # of its values in that collective
    error: ErrorDescription | None = None


def is_engine_failure(error: BaseException) -> bool:
    """Returns whether the ranks cannot communicate after this error."""
    return isinstance(error, HoraError) and not isinstance(error, (UsageError, MismatchError))


def exchange_reports(name: str, own: Report) -> list[Report]:
    """Returns the reports of all ranks. Collective."""
    return [Report(*each) for each in allgather_object(tuple(own), f"{name}.reports")]


def error_of(reports: Sequence[Report], own: Exception | None) -> Exception | None:
    """Returns the error that all ranks raise, which may be ``own``. None if the reports agree."""
    described = [(rank, x.arguments) for rank, x in enumerate(reports) if x.arguments is not None]
    if (difference := first_difference(described)) is not None:
        name, text, ranks = difference
        message = f"data_parallel: the argument {name} is {text}. {ARGUMENT_REMEDY}"
        return MismatchError(message, ranks=ranks)
    failures = {rank: each.error for rank, each in enumerate(reports) if each.error is not None}
    if failures:
        error = shared_error(failures, own)
        if len(failures) < len(reports):
            add_note(error, f"hora: the divided call has raised on {ranks_text(failures)}")
        return error
    if any(each.place == GRADIENT_PLACE for each in reports):
        callers = [rank for rank, each in enumerate(reports) if each.place == GRADIENT_PLACE]
        return MismatchError(
            f"data_parallel: {ranks_text(callers)} called torch.autograd.grad through a divided "
            f"call, while the other ranks made their next call. {GRADIENT_REMEDY}",
            ranks=callers,
        )
    for rank, other in enumerate(reports):
        if other.place != reports[0].place:
            return MismatchError(
                f"data_parallel: rank 0 has reached {reports[0].place}, but rank {rank} has "
                f"reached {other.place}. All ranks must make the same calls of batch_mean, "
                "batch_sum and SyncBatchNorm, whatever their rows. For a part without terms, pass "
                "the count 0 to batch_mean, and the value 0 to batch_sum",
                ranks=(0, rank),
            )
    return None


def shared_error(failures: Mapping[int, ErrorDescription], own: Exception | None) -> Exception:
    """Returns an error of the class that the first failed rank has raised, which may be ``own``."""
    classes, message, pickled = next(iter(failures.values()))
    if own is not None and describe_error(own)[0] == classes:
        return own
    error = restore_error(classes, message, pickled)
    if own is None and not isinstance(error, HoraError):  # a wrong use would recur
        mark_as_from_other_rank(error)
    return error


def first_difference(
    described: Sequence[tuple[int, dict[str, str]]],
) -> tuple[str, str, tuple[int, int]] | None:
    """Returns a name whose descriptions differ, a text with both, and the two ranks."""
    for rank, other in described[1:]:
        first_rank, first = described[0]
        for name in first | other:
            one, another = first.get(name, "missing"), other.get(name, "missing")
            if one != another:
                text = f"{one} on rank {first_rank}, but {another} on rank {rank}"
                return name, text, (first_rank, rank)
    return None


def describe_part(arguments: Arguments, part: Part, rank: int) -> str:
    """Returns the note for an error of the function, which the division may have caused."""
    divided = ", ".join(each.name for each in arguments.leaves[:8] if each.dim is not None)
    note = (
        f"hora: data_parallel has passed {len(part.keys)} of {part.total} rows of "
        f"{divided} to the function on rank {rank}. "
    )
    if len(part.keys) == 1:
        note += (
            "BatchNorm1d cannot train on one row, unless the script calls "
            "hvd.convert_sync_batchnorm(model). "
        )
    if names := ", ".join(arguments.padding.not_trimmed(arguments.leaves)):
        note += (
            f"It has not removed the padding of {names}. Add each argument with one value per "
            "position to padded. "
        )
    return note + (
        "The function must get all rows through its arguments, and must not assume a batch "
        "size, or that its longest row fills the padded width. See in_dims and hvd.Samples. "
        "For a single sample without a dimension of rows, call model.module"
    )
