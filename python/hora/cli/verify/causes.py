"""Finds the cause of a difference between two runs. A cause needs evidence in their records.

This file has the causes in the script's setup. Those in its steps are in ``call_causes`` for
``data_parallel``, and otherwise in ``loader_causes``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from hora.cli.verify import call_causes, distances
from hora.cli.verify.difference import Cause, Difference, listed
from hora.cli.verify.distances import norm
from hora.cli.verify.loader_causes import SEED, loader_causes
from hora.cli.verify.records import Dependence, Run, Step

_DIVIDE_MODEL = ", and divide the model's call:\n  model = hvd.data_parallel(model)"

_OWN_SAMPLES = (
    ". With parallel_loader, a sample must also not depend on the samples that were loaded before "
    "it, as it does with a vocabulary that grows"
)
_ORIGINAL_LOADER = "or remove parallel_loader"
_DEPENDENCES = {
    Dependence.EARLIER_SAMPLES: Cause(
        "has other values when it is loaded again with the same seed. It depends on the samples "
        "that were loaded before it, or on an unseeded generator that the dataset creates for it",
        "Compute a sample only from its index, the global generators and the generators in the "
        f"dataset's attributes, {_ORIGINAL_LOADER}",
    ),
    Dependence.OTHER_KEYS: Cause(
        "depends on the other indices of __getitems__, which gets only one rank's part",
        f"Move the work on the whole batch, such as padding, into collate_fn, {_ORIGINAL_LOADER}",
    ),
    Dependence.GENERATOR: Cause(
        "depends on a generator that hora has not found, and so cannot seed for each sample. The "
        "ranks may repeat its numbers, and the batches depend on the number of ranks",
        "Store that generator in an attribute of the dataset, as in dataset.generator = generator, "
        "or draw from a global generator",
    ),
}


def dataset_cause(run: Run) -> Cause | None:
    """Returns a cause if a sample of ``parallel_loader`` depends on more than its seed."""
    for fault in (each for process in run.processes for each in process.dataset_faults):
        text, remedy = _DEPENDENCES[fault.dependence]
        return Cause(f"Sample {fault.key} of {fault.dataset} {text}", remedy)
    return None


def certain_cause(difference: Difference) -> Cause | None:
    """Returns a cause that is a mistake whichever random numbers the script draws."""
    return (
        _other_parameters(difference)
        or _not_averaged(difference)
        or (None if _initial_values(difference) else _unequal_replicas(difference))
    )


def find_causes(difference: Difference, run_on_one_rank: Callable[[], Run]) -> list[Cause]:
    """Returns the other causes with evidence. An earlier one would also give the later symptoms."""
    for find in _initial_values, _other_data, _other_batches, _wrong_call, _missing_gradient:
        if cause := find(difference):
            return [cause]
    on_one_rank = next(iter(run_on_one_rank().steps[difference.index :]), None)
    if on_one_rank and distances.steps_differ(difference.expected, on_one_rank):
        return [_other_computation(difference)]
    if difference.converted.uses_data_parallel:
        return [cause] if (cause := call_causes.loss_cause(difference, on_one_rank)) else []
    if cause := _not_finite(difference):
        return [cause]
    return loader_causes(difference)


def replica_cause(run: Run, last_index: int) -> Cause | None:
    """Returns a cause if the ranks' models differ before or after a step up to ``last_index``."""
    for index, own in enumerate(run.steps[: last_index + 1]):
        for rank, process in enumerate(run.processes[1:], 1):
            other = process.steps[index]
            start = own.initial + own.others, other.initial + other.others
            before = distances.unequal_copies(*start)
            initial = [each for each in before if each not in own.changed | other.changed]
            names = initial or before or distances.unequal_copies(own.updated, other.updated)
            if names:
                return Cause(
                    f"Parameters or buffers differ between ranks 0 and {rank} "
                    f"{'before' if before else 'after'} step {index + 1}: {listed(names)}",
                    _replica_remedy(run, own, other, is_initial=bool(initial)),
                )
    return None


def _wrong_call(difference: Difference) -> Cause | None:
    calls = call_causes.differing_calls(difference.converted, difference.different)
    return next(filter(None, map(call_causes.call_cause, calls)), None)


def _replica_remedy(run: Run, own: Step, other: Step, *, is_initial: bool) -> str:
    if is_initial:
        return f"{SEED}, or pass all models to hvd.wrap_optimizer, which copies them from rank 0"
    if run.uses_data_parallel:
        return (
            "Let no update and no learning rate depend on the rank. Inside a divided call, update "
            "a tensor such as a codebook or a running mean from hvd.batch_mean or hvd.batch_sum"
        )
    if own.learning_rates != other.learning_rates:
        return (
            "The ranks have different learning rates. Set them only by results of the whole batch, "
            "from loader.mean or loader.sum"
        )
    return (
        "The script updates them on each rank by itself. Update a tensor such as a codebook, a "
        "queue or a running mean from the results of loader.gather, loader.mean or loader.sum"
    )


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
            )
    return None


def _initial_values(difference: Difference) -> Cause | None:
    runs = difference.reference, difference.converted
    names = []
    for expected, actual in zip(*map(difference.steps_until, runs), strict=True):
        pairs = zip(expected.initial, actual.initial, strict=False)
        unequal = [second.name for first, second in pairs if not distances.are_equal(first, second)]
        unequal += distances.unequal_copies(expected.others, actual.others)
        names += [each for each in unequal if each not in expected.changed | actual.changed]
    if not names:
        return None
    return Cause(
        f"The initial parameters or buffers differ from those of the reference: {listed(names)}",
        "Give both scripts the same seed, and let them draw the same random numbers before they "
        "create the model. For an original without a seed, call hvd.set_seed(0) at the start"
        + ". Seed by rank only after the model exists"
        * (not runs[1].uses_data_parallel),
    )


def _unequal_replicas(difference: Difference) -> Cause | None:
    return replica_cause(difference.converted, difference.index)


def _other_data(difference: Difference) -> Cause | None:
    expected = _samples(difference.steps_until(difference.reference))
    for rank in range(len(difference.converted.processes)):
        for key, checksum in _samples(difference.steps_until(difference.converted, rank)).items():
            if expected.get(key, checksum) != checksum:
                is_parallel = any(each.is_parallel for each in difference.actual.batches)
                return Cause(
                    f"Rank {rank} has another dataset than the reference: sample {key[1]} differs",
                    f"{SEED}, or use the seed of the original"
                    + ". Seed by rank only after that"
                    * (not difference.converted.uses_data_parallel)
                    + _OWN_SAMPLES * is_parallel,
                )
    return None


def _other_batches(difference: Difference) -> Cause | None:
    reference = difference.steps_until(difference.reference)
    ranks = range(len(difference.converted.processes))
    steps = [x for rank in ranks for x in difference.steps_until(difference.converted, rank)]
    if not (reference[0].batches and steps[0].batches):
        return None
    expected, actual = reference[0].batches[0], steps[0].batches[0]
    is_divided = actual.is_wrapped or difference.converted.uses_data_parallel
    if is_divided and actual.size != expected.size:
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
        "DistributedSampler" + _DIVIDE_MODEL * (not is_divided),
    )


def _samples(steps: Sequence[Step]) -> dict[tuple[int | None, str], int]:
    return {key: checksum for step in steps for key, checksum in step.samples.items()}


def _missing_gradient(difference: Difference) -> Cause | None:
    pairs = zip(difference.expected.gradients, difference.actual.gradients, strict=True)
    names = [actual.name for expected, actual in pairs if norm(expected) and not norm(actual)]
    if not names:
        return None
    text = f"The gradient is missing for {listed(names)}"
    if calls := sorted(difference.actual.detaching_calls):
        return Cause(
            f"{text}, and a result of {listed(calls)} has lost its gradient",
            "Pass with_grad=True to each such call whose result enters the loss",
        )
    return Cause(text, "Look for a term, a detach() or a no_grad() that only one script has")


def _other_computation(difference: Difference) -> Cause:
    text = "The script differs from the original even on one rank"
    remedy = "Compare the models and the losses of both scripts"
    if calls := sorted(difference.actual.detaching_calls):
        text += f", and a result of {listed(calls)} has lost its gradient"
        remedy = f"Pass with_grad=True to each such call whose result enters the loss. {remedy}"
    return Cause(text, remedy)


def _not_finite(difference: Difference) -> Cause | None:
    names = [each.name for each in difference.actual.gradients if not math.isfinite(norm(each))]
    if not names:
        return None
    return Cause(
        f"The gradients of {listed(names)} are not finite",
        "Look for a mean or a divisor that has no terms in one rank's part, as when all its labels "
        "are ignored. Compute that term from gathered rows, or pass its count to loader.mean",
    )
