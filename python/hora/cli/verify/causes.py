"""The likely cause of a difference between the gradients of two runs, and its remedy."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hora.cli.verify import distances
from hora.cli.verify.distances import norm
from hora.cli.verify.records import Run, Step

_SEED = "Call hvd.set_seed(0) before the script creates or splits its data and creates its models"
_WHOLE_LOSS = (
    "For any loss, gather every tensor that it uses:\n"
    "  outputs, labels = loader.gather(outputs, labels, with_grad=True)\n"
    "Large outputs can use loader.sum for a sum, or loader.mean for a mean of independent terms, "
    "but not for a Dice or contrastive loss. The count must be the divisor of this rank's mean:\n"
    "  loss = loader.mean(loss, (labels != ignore_index).sum(), with_grad=True)"
)
WRAP_LOADER = "\n  loader = hvd.wrap_loader(loader, optimizer)"
_PASS_OPTIMIZERS = "Pass every optimizer to hvd.wrap_loader"
_FACTOR_TOLERANCE = 0.15


class Cause(NamedTuple):
    """A remedy may end with indented code. ``is_certain`` rules out random numbers as the cause."""

    text: str
    remedy: str
    is_certain: bool = False


@dataclass(frozen=True)
class Difference:
    """Two runs, and the indices of the steps in which their gradients differ and agree."""

    reference: Run
    converted: Run
    different: list[int]
    equal: list[int]

    @property
    def index(self) -> int:
        """The index of the first step that differs."""
        return self.different[0]

    @property
    def expected(self) -> Step:
        """The reference's record of that step."""
        return self.reference.steps[self.index]

    @property
    def actual(self) -> Step:
        """Rank 0's record of that step."""
        return self.converted.steps[self.index]

    @property
    def has_loader(self) -> bool:
        """Whether the reference has trained on the batches of a ``DataLoader`` until then."""
        return any(step.batches for step in self.steps_until(self.reference))

    def steps_until(self, run: Run, rank: int = 0) -> list[Step]:
        """Returns a rank's records up to and including that step."""
        return run.processes[rank].steps[: self.index + 1]


def likely_cause(difference: Difference) -> Cause:
    """Returns the first cause that fits. An earlier one would also produce the later symptoms."""
    for find in (
        _other_parameters,
        _not_averaged,
        _initial_values,
        _unequal_replicas,
        _other_data,
        _other_batches,
        _not_finite,
        _missing_gradient,
        _constant_factor,
        _short_batch,
        _without_loader,
    ):
        if cause := find(difference):
            return cause
    return Cause(
        "The loss is not a plain mean over independent samples. It may have class weights, "
        "padding, terms with different divisors, or samples that interact, as in a contrastive "
        "loss",
        f"{_WHOLE_LOSS}\nIf the script does so, check that padding does not change a sample's "
        "result, and that hvd.wrap_loader has every optimizer.",
    )


def replica_cause(run: Run, last_index: int) -> Cause | None:
    """Returns a cause if the ranks' models differ before or after a step up to ``last_index``."""
    for index, own in enumerate(run.steps[: last_index + 1]):
        for rank, process in enumerate(run.processes[1:], 1):
            other = process.steps[index]
            start = own.initial + own.others, other.initial + other.others
            names = distances.unequal_copies(*start)
            when = f"before step {index + 1}"
            if not names:
                names = distances.unequal_copies(own.updated, other.updated)
                when = f"after step {index + 1}"
            if names:
                return Cause(
                    f"Parameters or buffers differ between ranks 0 and {rank} {when}: "
                    f"{listed(names)}",
                    f"{_SEED}, and pass all models to hvd.wrap_optimizer, which copies them from "
                    "rank 0. If the script updates a tensor from each batch, such as a queue or a "
                    "running mean, or sets the learning rate by a result, use the whole batch for "
                    "that, from loader.gather or loader.mean",
                    is_certain=True,
                )
    return None


def listed(names: Sequence[str]) -> str:
    """Returns the first three names, and the number of the others."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")


def _other_parameters(difference: Difference) -> Cause | None:
    expected, actual = difference.expected, difference.actual
    if distances.shapes_of(expected) == distances.shapes_of(actual):
        return None
    pairs = zip(expected.gradients, actual.gradients, strict=False)
    detail = next(
        (
            f"{second.name} has the shape {list(second.shape)} instead of {list(first.shape)}"
            for first, second in pairs
            if first.shape != second.shape
        ),
        f"it has {len(actual.gradients)} instead of {len(expected.gradients)}",
    )
    return Cause(
        f"The optimizer of this step has other parameters than in the reference: {detail}",
        "Give both scripts the same models and optimizers, and the same order of steps",
    )


def _not_averaged(difference: Difference) -> Cause | None:
    own = difference.actual
    for rank, process in enumerate(difference.converted.processes[1:], 1):
        pairs = zip(own.gradients, process.steps[difference.index].gradients, strict=False)
        if names := [first.name for first, other in pairs if not distances.are_equal(first, other)]:
            return Cause(
                f"The gradients of this {own.optimizer} optimizer are not averaged, so the "
                f"parameters will differ between the ranks. Ranks 0 and {rank} have different "
                f"gradients for {listed(names)}",
                "Wrap every optimizer, and use only the result:\n"
                "  optimizer = hvd.wrap_optimizer(optimizer, model)",
                is_certain=True,
            )
    return None


def _initial_values(difference: Difference) -> Cause | None:
    runs = difference.reference, difference.converted
    names = []
    for expected, actual in zip(*map(difference.steps_until, runs), strict=True):
        pairs = zip(expected.initial, actual.initial, strict=False)
        names += [second.name for first, second in pairs if not distances.are_equal(first, second)]
        names += distances.unequal_copies(expected.others, actual.others)
    if not names:
        return None
    return Cause(
        f"The initial parameters or buffers differ from those of the reference: {listed(names)}",
        "Give both scripts the same seed, and let them draw the same random numbers before they "
        "create the model. For an original without a seed, call hvd.set_seed(0) at the start. Seed "
        "by rank only after the model exists",
    )


def _unequal_replicas(difference: Difference) -> Cause | None:
    return replica_cause(difference.converted, difference.index)


def _other_data(difference: Difference) -> Cause | None:
    expected = _samples(difference.steps_until(difference.reference))
    for rank in range(len(difference.converted.processes)):
        for key, checksum in _samples(difference.steps_until(difference.converted, rank)).items():
            if expected.get(key, checksum) != checksum:
                return Cause(
                    f"Rank {rank} has another dataset than the reference: sample {key[1]} differs",
                    f"{_SEED}, or use the seed of the original. Seed by rank only after that",
                )
    return None


def _other_batches(difference: Difference) -> Cause | None:
    reference = difference.steps_until(difference.reference)
    ranks = range(len(difference.converted.processes))
    steps = [x for rank in ranks for x in difference.steps_until(difference.converted, rank)]
    if not (reference[0].batches and steps[0].batches):
        return None
    expected, actual = reference[0].batches[0], steps[0].batches[0]
    if actual.is_wrapped and actual.size != expected.size:
        text = (
            f"A batch has {actual.size} samples on all ranks together, instead of {expected.size}"
        )
    elif _samples(steps).keys() - _samples(reference).keys():
        text = "The ranks train on other samples than the reference"
    else:
        return None
    return Cause(
        text,
        "Keep the dataset, the sampler and the batch size of the original, without a "
        f"DistributedSampler, and wrap the loader:{WRAP_LOADER}",
    )


def _samples(steps: Sequence[Step]) -> dict[tuple[int | None, str], int]:
    return {key: checksum for step in steps for key, checksum in step.samples.items()}


def _not_finite(difference: Difference) -> Cause | None:
    names = [each.name for each in difference.actual.gradients if not math.isfinite(norm(each))]
    if not names:
        return None
    return Cause(
        f"The gradients of {listed(names)} are not finite. A mean over a rank's part may have no "
        "terms, as when all its labels are ignored",
        _WHOLE_LOSS,
    )


def _missing_gradient(difference: Difference) -> Cause | None:
    pairs = zip(difference.expected.gradients, difference.actual.gradients, strict=True)
    names = [actual.name for expected, actual in pairs if norm(expected) and not norm(actual)]
    if not names:
        return None
    return Cause(
        f"The gradient is missing for {listed(names)}",
        "Pass with_grad=True to each loader.gather, loader.sum or loader.mean whose result enters "
        "the loss. Without it, the result has no gradient",
    )


def _constant_factor(difference: Difference) -> Cause | None:
    expected, actual = difference.expected, difference.actual
    factor = distances.constant_factor(expected, actual)
    if factor is None:
        return None
    when = ""
    if not distances.gradient_distance(expected, actual).is_different:
        pairs = zip(expected.clipped_norms, actual.clipped_norms, strict=False)
        ratios = [second / first for first, second in pairs if first]
        factor, when = max(ratios, key=lambda x: abs(x - 1), default=1), " before clipping"
    if _short_batch(difference):
        when += ", but only in a step with the short batch"
    text = f"The gradients are about {factor:.3g} times those of the reference{when}"
    ranks = len(difference.converted.processes)
    if math.isclose(factor, ranks, rel_tol=_FACTOR_TOLERANCE):
        return Cause(
            f"{text}, which is the number of ranks",
            "Do not multiply the loss by hvd.size(), or add up the ranks' means with loader.sum. "
            f"{_WHOLE_LOSS}",
        )
    if math.isclose(factor, 1 / ranks, rel_tol=_FACTOR_TOLERANCE):
        return Cause(
            f"{text}, which is one over the number of ranks. hora averages over the ranks, so the "
            "loss may be a sum, or be divided by the size of the whole batch or by hvd.size()",
            f"Remove any division by hvd.size(). {_WHOLE_LOSS}",
        )
    return Cause(
        f"{text}. The loss may have another factor, or a divisor that depends on the part",
        f"Scale the loss as the original does. {_WHOLE_LOSS}",
    )


def _short_batch(difference: Difference) -> Cause | None:
    steps = difference.converted.steps
    largest = max((batch.size for step in steps for batch in step.batches), default=0)
    smallest, size = [], largest
    for step in steps:  # a step without a batch, as the second one of a GAN, uses the latest batch
        size = min((batch.size for batch in step.batches), default=size)
        smallest.append(size)
    if not difference.equal or any(smallest[index] == largest for index in difference.different):
        return None
    return Cause(
        f"Only the short batch differs, which has {smallest[difference.index]} samples instead of "
        f"{largest}. hora verify moves it from the end of an epoch to the second place. Its parts "
        "may lack their rank weights, or the script may decide by the size of its part",
        f"{_PASS_OPTIMIZERS}. Count samples with loader.sum(len(labels)). {_WHOLE_LOSS}",
    )


def _without_loader(difference: Difference) -> Cause | None:
    if difference.has_loader:
        return None
    return Cause(
        "The script has no DataLoader. The ranks' parts may not form the batch of the reference, "
        "or may lack their rank weights",
        f"{_SEED}. Let every rank draw the same batch and keep its part, and pass the number of "
        "terms in the part's mean to optimizer.set_weight. If samples interact in the loss, use "
        "a DataLoader and loader.gather with with_grad=True",
    )
