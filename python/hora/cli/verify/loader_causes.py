"""The causes of a difference that exists only if several ranks divide the batch.

The step runs from the batch through the model to the loss. If the models' outputs differ, the cause
precedes them. Otherwise, it is in the loss, or in a tensor that only the loss uses.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from hora.cli.verify import distances
from hora.cli.verify.difference import Cause, Difference, listed
from hora.cli.verify.measurements import Comparison, Match, compare_parts
from hora.cli.verify.records import Stage

SEED = "Call hvd.set_seed(0) before the script creates or splits its data and creates its models"
_WHOLE_LOSS = (
    "For any loss, gather every tensor that it uses:\n"
    "  outputs, labels = loader.gather(outputs, labels, with_grad=True)\n"
    "Large outputs can use loader.sum for a sum, or loader.mean for a mean of independent terms, "
    "but not for a Dice or contrastive loss. The count must be the divisor of this rank's mean:\n"
    "  loss = loader.mean(loss, (labels != ignore_index).sum(), with_grad=True)"
)
_FACTOR_TOLERANCE = 0.15
_LOSS_TOLERANCE = 1e-6  # rounding in float32


def loader_causes(difference: Difference) -> list[Cause]:
    """Returns each cause for which the records have evidence."""
    batch, inputs, outputs = (compare_parts(difference, stage) for stage in Stage)
    padding, collation = _padding(batch), _collation(batch)
    if wrong := next((x.site for x in outputs if x.match is Match.OTHER_VALUES), None):
        found = [each for each in (padding, collation) if each]
        found = found or [_other_outputs([x for x in inputs if x.site.call == wrong.call])]
        symptom = f"The samples get other values in {wrong} than in the reference"
        return [Cause(f"{symptom}. {each.text}", each.remedy) for each in found]
    if outputs and all(each.match is Match.EQUAL for each in outputs):
        padding = None  # it has changed no output
    loss = _rank_weights(difference) or _loss(difference, outputs)
    return [each for each in (loss, padding, collation) if each]


def other_noise(index: int, calls: Sequence[str]) -> Cause:
    """Returns the cause of losses that differ between the ranks only with their own noise."""
    return Cause(
        f"The ranks draw different random numbers, and combine them with the result of "
        f"{listed(calls)}. That showed in step {index + 1} of a run with the script's own seeds, "
        "but with_grad=True needs the same loss on all ranks",
        "Run dropout and other random layers before that call. Draw all numbers for the whole "
        "batch from a generator that has the same seed on all ranks, and no other use:\n"
        "  generator = torch.Generator().manual_seed(0)",
    )


def _names(comparisons: Sequence[Comparison], *matches: Match) -> list[str]:
    return [str(each.site) for each in comparisons if each.match in matches]


def _calls(difference: Difference) -> list[str]:
    """Returns the collective calls through which the step's gradients have passed."""
    return sorted({result.call for result in difference.actual.result_gradients})


def _padding(batch: Sequence[Comparison]) -> Cause | None:
    for each in batch:
        if each.match is Match.OTHER_SHAPE:
            shapes = listed([str(list(part.shape)) for part in each.parts])
            return Cause(
                f"The parts are padded differently than the whole batch: {each.site} has the shape "
                f"{list(each.whole.shape)} in the reference, but {shapes} on the ranks",
                "Each rank collates only its own part. Pad every sample to a fixed length, or keep "
                "the padding from changing a result, as with a mask or pack_padded_sequence",
            )
    return None


def _collation(batch: Sequence[Comparison]) -> Cause | None:
    if not (names := _names(batch, Match.OTHER_VALUES, Match.PER_PART)):
        return None
    return Cause(
        f"The collate function gives the parts other values than the whole batch: {listed(names)}",
        "The collate function sees only one rank's part. Let it treat each sample by itself. "
        "Number, sort or normalize the samples of the batch after loader.gather",
    )


def _other_outputs(inputs: Sequence[Comparison]) -> Cause:
    if names := _names(inputs, Match.OTHER_VALUES, Match.OTHER_SHAPE, Match.PER_PART):
        return Cause(
            f"The inputs already differ: {listed(names)}",
            "The script computes them from one rank's part. Take any statistic of the batch from "
            "loader.mean or loader.sum, and any other sample from loader.gather",
        )
    return Cause(
        "No input differs, so a sample's result depends on the other samples, or on its row number",
        "Inside the model, take any statistic of the batch from loader.mean or loader.sum, and any "
        "other sample from loader.gather, each with with_grad=True",
    )


def _rank_weights(difference: Difference) -> Cause | None:
    steps = difference.converted.steps
    largest = max((batch.size for step in steps for batch in step.batches), default=0)
    smallest, size = [], largest
    for step in steps:  # a step without a batch, as the second one of a GAN, uses the latest batch
        size = min((batch.size for batch in step.batches), default=size)
        smallest.append(size)
    if not difference.equal or any(smallest[index] == largest for index in difference.different):
        return None
    remedy = "Count samples with loader.sum(len(labels)), because len(labels) is that of the part"
    if not _calls(difference):  # with_grad=True raises without the rank weights
        remedy = f"Check that hvd.wrap_loader has every optimizer, for the rank weights. {remedy}"
    return Cause(
        f"Only the short batch differs, which has {smallest[difference.index]} samples instead of "
        f"{largest}. hora verify moves it from the end of an epoch to the second place",
        remedy,
    )


def _loss(difference: Difference, outputs: Sequence[Comparison]) -> Cause | None:
    calls = _calls(difference)
    if calls and (cause := _unequal_losses(difference, calls)):
        return cause
    cause = _combination(difference, calls, outputs)
    if (symptom := _constant_factor(difference, calls)) is None:
        return cause
    if cause is None:
        return symptom
    return Cause(f"{symptom.text}. {cause.text}", f"{symptom.remedy}. {cause.remedy}")


def _unequal_losses(difference: Difference, calls: Sequence[str]) -> Cause | None:
    own, *others = difference.actual_by_rank
    tolerance = distances.tolerance_of(own)
    for rank, other in enumerate(others, 1):
        pairs = zip(own.losses, other.losses, strict=False)
        values = [pair for pair in pairs if abs(pair[0] - pair[1]) > tolerance * abs(pair[0])]
        if values or distances.unequal_results(own, other):
            detail = ", {:.4g} and {:.4g}".format(*values[0]) if values else ""
            return Cause(
                f"Ranks 0 and {rank} compute different losses{detail}. Besides the result of "
                f"{listed(calls)}, the loss uses a value of the rank or of its part",
                "Pass every other tensor of the loss to loader.gather too, and take the batch size "
                "from a gathered tensor",
            )
    return None


def _combination(
    difference: Difference, calls: Sequence[str], outputs: Sequence[Comparison]
) -> Cause | None:
    """Returns the way in which the script combines the parts, unless it is exact for any loss."""
    if not difference.has_loader:
        return Cause(
            "The script has no DataLoader, so it divides the batch itself",
            f"{SEED}. Let every rank draw the same batch and keep its part, and pass the number of "
            "terms in the part's mean to optimizer.set_weight. If samples interact in the loss, "
            "use a DataLoader and loader.gather with with_grad=True",
        )
    if not calls:
        return _loss_of_part(difference)
    if not (reductions := [each for each in calls if each != "loader.gather"]):
        return None
    names = _names(outputs, Match.PER_PART)
    return Cause(
        f"The script combines a value of each part with {listed(reductions)}"
        + (f", and a model returns such a value: {listed(names)}" if names else ""),
        "That is exact only for a sum or a mean of independent terms, and the count of loader.mean "
        "must be the divisor of this rank's mean. Compute any other term, such as a Dice, "
        "contrastive or load-balancing loss, from gathered rows",
    )


def _loss_of_part(difference: Difference) -> Cause | None:
    """Returns the cause for a script in which each rank computes the loss of its own part."""
    expected, steps = difference.expected, difference.actual_by_rank
    if all(len(each.batches) == len(each.losses) == 1 for each in (expected, *steps)):
        batches = [each.batches[0] for each in steps]
        sizes = [0 if each.is_repeated else len(each.positions) for each in batches]
        total = sum(size * each.losses[0] for size, each in zip(sizes, steps, strict=True))
        if math.isclose(total, expected.losses[0] * sum(sizes), rel_tol=_LOSS_TOLERANCE):
            if len(set(sizes)) == 1:
                return None
            return Cause(
                f"The parts have different sizes, {listed(list(map(str, sizes)))}, and the loss is "
                "a plain mean, so the gradients need rank weights",
                "Pass every optimizer to hvd.wrap_loader, and do not call set_weight",
            )
    return Cause(
        "Each rank computes the loss of its own part, but the loss is not a plain mean over "
        "independent samples",
        _WHOLE_LOSS,
    )


def _constant_factor(difference: Difference, calls: Sequence[str]) -> Cause | None:
    expected, actual = difference.expected, difference.actual
    factor = distances.constant_factor(expected, actual)
    if factor is None:
        return None
    when = ""
    if not distances.gradient_distance(expected, actual).is_different:
        pairs = zip(expected.clipped_norms, actual.clipped_norms, strict=False)
        ratios = [second / first for first, second in pairs if first]
        factor, when = max(ratios, key=lambda x: abs(x - 1), default=1), " before clipping"
    text = f"The gradients are about {factor:.3g} times those of the reference{when}"
    ranks = len(difference.converted.processes)
    if math.isclose(factor, ranks, rel_tol=_FACTOR_TOLERANCE):
        remedy = "Do not multiply the loss by hvd.size(), or divide it by the size of the part"
        if "loader.sum" in calls:
            remedy += ". Combine the ranks' means with loader.mean instead of loader.sum"
        return Cause(f"{text}, which is the number of ranks", remedy)
    if math.isclose(factor, 1 / ranks, rel_tol=_FACTOR_TOLERANCE):
        return Cause(
            f"{text}, which is one over the number of ranks",
            "hora averages over the ranks, so remove any division by hvd.size()",
        )
    return Cause(text, "Check each factor and divisor of the loss that depends on the part")
