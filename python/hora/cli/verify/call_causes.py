"""The causes for which a call of ``data_parallel`` differs from its undivided function."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence

import numpy

from hora.cli.verify import distances
from hora.cli.verify.difference import Cause, Difference, listed
from hora.cli.verify.records import CallDifference, Run, Sketch, Step, TermGradient

_INTERACTION_REMEDY = (
    "Return the rows, and combine them after the call, as for mixup or a contrastive, Dice or "
    "load-balancing loss. Inside the call, take any statistic of the batch from hvd.batch_mean or "
    "hvd.batch_sum. Pass each tensor with rows, and any row numbers, as an argument"
)


def differing_calls(run: Run, indices: Iterable[int]) -> list[list[CallDifference]]:
    """Returns the ranks' records of each call that differs in these steps, the largest first."""
    found = []
    for index in indices:
        by_rank = [process.steps[index].call_differences for process in run.processes]
        names = (name for name in by_rank[0] if all(name in each for each in by_rank))
        found += [[each[name] for each in by_rank] for name in names]
    return sorted(found, key=lambda calls: -calls[0].distance)


def call_cause(calls: Sequence[CallDifference]) -> Cause | None:
    """Returns the cause for the ranks' records of one call, unless rounding may explain them."""
    first = calls[0]
    if first.shapes:
        return wrong_out_dim(first)
    cause = _padding(calls) or _totals(calls)
    if first.distance > first.tolerance / 10 or cause is not None:
        cause = _padding(calls) or _wrong_argument(first) or cause or _interaction(first)
        amount = f" by {first.distance:.2g} of its norm" if first.distance < math.inf else ""
        symptom = f"The {first.result} of {first.function} differs from the undivided one{amount}"
        if first.distance <= first.tolerance / 100:
            symptom = f"The gradient of {first.function} differs from the undivided one"
        return Cause(f"{symptom}. {cause.text}", cause.remedy)
    return None


def wrong_out_dim(call: CallDifference) -> Cause:
    """Returns the cause of a result whose parts had the number of their rows only by chance."""
    whole, joined = map(list, call.shapes)
    return Cause(
        f"data_parallel has joined the {call.result} of {call.function} in a wrong dimension. It "
        f"has the shape {joined}, but {whole} in the undivided call",
        "Give the dimension of its rows with out_dims, or None if it has no rows",
    )


def whole_lists(names: Sequence[str]) -> Cause:
    """Returns the cause of a function that reads the items of other rows."""
    return Cause(
        f"Every rank gets all items of {listed(names)}, but the function reads one for each of its "
        "rows: the parts give the undivided results if those items are divided too",
        f"Mark a list with one item per row, as in hvd.Samples({names[0]})",
    )


def repeated_noise(run: Run) -> Cause | None:
    """Returns a cause if several ranks draw the same numbers for their rows."""
    for index in range(len(run.steps)):
        counts = Counter(x for each in run.processes for x in each.steps[index].shared_generators)
        if shared := sorted(each for each, ranks in counts.items() if ranks > 1):
            return Cause(
                f"{shared[0].function} draws numbers for its rows from {shared[0].description}, "
                "which is not an argument of the call. All ranks share that generator, so each "
                "part repeats the noise of the others",
                "Draw the noise before the call and pass it as an argument, or draw it from a "
                "global generator. A generator that the call gets as an argument, without None in "
                "in_dims, also gives each rank its own numbers",
            )
    return None


def loss_cause(difference: Difference, on_one_rank: Step | None) -> Cause | None:
    """Returns a cause after the calls, for a script that agrees on one rank."""
    undivided = on_one_rank.used_padding if on_one_rank else set()
    if names := sorted(difference.actual.used_padding | undivided):
        return Cause(
            f"The loss depends on the padding: it uses the padded positions of the "
            f"{listed(names)}, which data_parallel does not compute",
            "Exclude these positions after the call, as with the mask or ignore_index, or remove "
            "mask",
        )
    factor = distances.constant_factor(difference.expected, difference.actual)
    ranks = len(difference.converted.processes)
    if factor and any(math.isclose(factor, x, rel_tol=0.01) for x in (ranks, 1 / ranks)):
        return Cause(
            f"The gradients are {factor:.3g} times those of the reference, on {ranks} ranks",
            "A divided call returns the result of the whole batch, so neither multiply nor divide "
            "the loss by hvd.size()",
        )
    return None


def _padding(calls: Sequence[CallDifference]) -> Cause | None:
    faults = [each.padding for each in calls if each.padding is not None]
    if not faults:
        return None
    fault = max(faults, key=lambda each: (bool(each.cut), len(each.omitted), bool(each.mask)))
    if fault.cut:
        return Cause(
            f"padded names {fault.cut}, which has data beyond the lengths of {fault.mask}. The "
            "function uses that data, and the call removes it",
            f"Remove {fault.cut} from padded, or give it its own mask in a list of masks. If those "
            "values are padding, apply the mask to them inside the function",
        )
    if fault.omitted:
        return Cause(
            f"padded omits {listed(fault.omitted)}: the parts give the undivided results if the "
            "call removes that padding too",
            "Add each argument with one value per position to padded",
        )
    return Cause(
        f"The function depends on the padding{f' of {fault.mask}' if fault.mask else ''}: the same "
        "rows give other results after mask has removed their surplus padding",
        "Remove mask, or keep the padding from changing a result. Apply the mask in each "
        "attention, convolution, recurrent layer and mean over the positions",
    )


def _wrong_argument(call: CallDifference) -> Cause | None:
    if call.whole_lists:
        return whole_lists(call.whole_lists)
    if not call.in_dims:
        return None
    changes = listed(
        [
            f"{name} is not divided" if dim is None else f"{name} is divided in dimension {dim}"
            for name, dim in call.in_dims.items()
        ]
    )
    return Cause(
        f"The call divides a wrong dimension: the parts give the undivided results if {changes}",
        "Give the dimension of the rows with in_dims and out_dims, and None for a value without "
        "rows",
    )


def _totals(calls: Sequence[CallDifference]) -> Cause | None:
    """Fits the gradient of each undivided total with those of its pieces."""
    pieces = [terms for each in calls for terms in each.piece_terms]
    wholes = calls[0].whole_terms
    if any(len(each) != len(wholes) for each in pieces):
        return None
    for number, whole in enumerate(wholes):
        parts = [each[number] for each in pieces]
        if whole.gradient is None or not numpy.isfinite(whole.gradient).all():
            continue
        name = whole.call + f" (tensor {number + 1} of {len(wholes)})" * (len(wholes) > 1)
        if cause := _total(calls[0], name, whole.gradient, parts):
            return cause
    return None


def _total(
    call: CallDifference, name: str, whole: Sketch, parts: Sequence[TermGradient]
) -> Cause | None:
    tolerance = call.tolerance

    def explains(weights: Sketch) -> bool:
        return not distances.rows_differ(whole, (columns @ weights).reshape(whole.shape), tolerance)

    gradients = [whole * 0 if each.gradient is None else each.gradient for each in parts]
    columns = numpy.nan_to_num(
        numpy.stack([x.ravel() for x in gradients], 1), nan=0, posinf=0, neginf=0
    )
    counts, is_mean = numpy.array([each.weight for each in parts]), parts[0].call == "batch_mean"
    if explains(counts / (counts.sum() or 1) if is_mean else counts):
        return None
    if is_mean and explains(numpy.ones(len(parts))):
        return Cause(f"The value of {name} is a sum over the rows", "Use hvd.batch_sum for it")
    weights = numpy.linalg.lstsq(columns, whole.ravel(), rcond=None)[0]
    if not explains(weights) or abs(weights.sum() - 1) > 10 * tolerance:
        return _rows_interact(call, f"the value of {name} is no sum or mean of independent rows")
    if not is_mean:
        return Cause(
            f"The value of {name} is a mean over the rows",
            "Use hvd.batch_mean for it, with the number of its terms as the count",
        )
    given, needed = (
        listed([f"{each:.1%}" for each in x])
        for x in (counts / (counts.sum() or 1), weights.clip(0))
    )
    return Cause(
        f"The count of {name} is wrong. It gives the parts the weights {given}, but the undivided "
        f"mean gives them {needed}",
        "Pass the divisor of the part's mean: the number of labels that are not ignored, or the "
        "sum of their class weights. For a causal model of Transformers, that is\n"
        "  (labels[:, 1:] != -100).sum()",
    )


def _interaction(call: CallDifference) -> Cause:
    if any(each.gradient is None for each in call.whole_terms):
        return Cause(
            "The function combines a value without a gradient, so hora verify cannot tell a wrong "
            "count from rows that interact",
            "Pass the divisor of the part's mean as the count of hvd.batch_mean, and use "
            "hvd.batch_sum only for a sum. Compute any other value after the call",
        )
    return _rows_interact(call, "a row's result depends on the other rows, or on its row number")


def _rows_interact(call: CallDifference, evidence: str) -> Cause:
    if not call.has_unequal_samples:
        return Cause(f"The rows interact: {evidence}", _INTERACTION_REMEDY)
    return Cause(
        f"The rows interact: {evidence}. The samples differ in size",
        "If the function pads them to the largest one, as a detector does, give them one size "
        f"before the call. Otherwise: {_INTERACTION_REMEDY}",
    )
