"""Passes the sizes of the ranks' parts to the optimizers of a wrapped loader."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch.autograd.graph import Node

from hora._internal.script_warnings import warn
from hora.diagnosis.advice import DATA_PARALLEL_REMEDY
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.loader.passes import Pass
from hora.torch.loader.prefetch_check import PrefetchCheck
from hora.torch.loader.training_counts import counts
from hora.torch.operations.autograd import graph_nodes
from hora.torch.optimizer import activity
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.part_share import Share
from hora.torch.optimizer.reducer.phase import Phase
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters


class _Source(NamedTuple):
    """The pass from which an optimizer has got its latest rank weight."""

    optimizer: weakref.ref[DistributedOptimizer]
    current: weakref.ref[Pass]
    check: PrefetchCheck  # the script may still use the batches after it has dropped the loader
    weights_key: int  # that of the batch whose rank weight the optimizer has
    had_passes: bool  # the optimizer had gradients when it got that weight


_PASS_OPTIMIZERS = (
    "Pass the optimizer, as in loader = hvd.wrap_loader(loader, optimizer), and again after you "
    "replace it. If several optimizers train on these batches, pass each as a further argument"
)
_sources: weakref.WeakKeyDictionary[GradientReducer, _Source] = weakref.WeakKeyDictionary()


class PartWeights:
    """Holds the optimizers weakly, so that a loader does not keep a replaced one alive."""

    def __init__(self, optimizers: Sequence[DistributedOptimizer]) -> None:
        self._references = list(map(weakref.ref, optimizers))
        self._process_set = optimizers[0].process_set if optimizers else global_process_set

    def __reduce__(self) -> tuple[Any, ...]:
        return PartWeights, (self._optimizers(),)

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that divide the batches. An elastic state may move an optimizer to others."""
        for optimizer in self._optimizers()[:1]:
            self._process_set = optimizer.process_set
        return self._process_set

    def parameters(self) -> set[int]:
        """Returns the ``id`` of each parameter of the optimizers."""
        return {id(x) for each in self._optimizers() for x in each._reducer.parameters}

    def apply(self, current: Pass | None) -> None:
        """Sets the weight of the pass's latest batch. None removes the weight."""
        part = current.latest if current is not None else None
        share = None if part is None or part.is_equal else Share(part.size, part.total)
        rescaled: set[torch.Tensor] = set()
        for optimizer in self._optimizers():
            source = _sources.get(optimizer._reducer)
            has_passes = _has_unreported_passes(optimizer)
            is_synchronized = optimizer._reducer.phase is Phase.SYNCHRONIZED
            if source is not None and (is_synchronized or has_passes > source.had_passes):
                source.check.count_training()
            if current is not None:
                _check_same_division(source.current() if source else None, current)
                references = weakref.ref(optimizer), weakref.ref(current)
                source = _Source(
                    *references, current.prefetch_check, current.weights_key, has_passes
                )
                _sources[optimizer._reducer] = source
                optimizer._reducer._tracked.has_loader = True
            elif source is not None:
                _sources[optimizer._reducer] = source._replace(weights_key=0, had_passes=has_passes)
            optimizer._set_share(share, rescaled)

    def check_cancel(self, call: str, weights_key: int, nodes: Sequence[Node]) -> None:
        """Raises unless the parameters behind ``nodes`` have the rank weights of this key.

        All ranks decide alike, so none is left waiting in its backward pass.
        """
        if fault := self._fault(weights_key, nodes):
            raise UsageError(
                f"loader.{call}(with_grad=True): the gradient needs the batch's rank weights, but "
                f"{fault}"
            )

    def _fault(self, weights_key: int, nodes: Sequence[Node]) -> str:
        optimizers = self._optimizers()
        if not optimizers:
            return f"the loader has no optimizer. {_PASS_OPTIMIZERS}"
        if any(each._script_weight is not None for each in optimizers):
            return (
                "set_weight() has replaced them. Remove that call; to weight a mean by its number "
                "of terms, use loader.mean(loss, count, with_grad=True)"
            )
        if not all(_has_weights(each._reducer._tracked, weights_key) for each in optimizers):
            return (
                "the optimizer has those of another batch, or the loader has ended. Call "
                "backward() before you take the next batch. With a prefetcher or zipped loaders, "
                "pass drop_last=True and batch sizes that are multiples of "
                f"{len(self.process_set.ranks)}. {DATA_PARALLEL_REMEDY}"
            )
        others = [
            each for each in TrackedParameters.instances if not _has_weights(each, weights_key)
        ]
        if others:
            unweighted = {id(parameter) for each in others for parameter in each.parameters}
            unweighted -= self.parameters()
            reached = (id(getattr(each, "variable", None)) for each in graph_nodes(nodes))
            if unweighted and not unweighted.isdisjoint(reached):
                return f"it reaches an optimizer that lacks them. {_PASS_OPTIMIZERS}"
        return ""

    def _optimizers(self) -> list[DistributedOptimizer]:
        alive = [reference() for reference in self._references]
        return [each for each in alive if each is not None]


def optimizers_with_loader() -> list[DistributedOptimizer]:
    """Returns the optimizers that have got a batch of a wrapped loader."""
    reducers = (each() for each in _sources.keyrefs())  # a copy, because a thread may add one
    alive = [_sources[each].optimizer() for each in reducers if each is not None]
    return [each for each in alive if each is not None]


def _has_weights(parameters: TrackedParameters, weights_key: int) -> bool:
    """Returns whether the optimizer of these parameters has the rank weights of this key."""
    for reducer, source in _sources.items():
        if reducer._tracked is parameters and (optimizer := source.optimizer()) is not None:
            return optimizer._script_weight is None and source.weights_key == weights_key
    return not weights_key and parameters.weight is None


def _has_unreported_passes(optimizer: DistributedOptimizer) -> bool:
    """Returns whether a ``DistributedOptimizer``, which reports only its steps, has gradients."""
    reducer = optimizer._reducer
    return not optimizer._contract.owns_gradients and (reducer.has_passes or reducer.is_reduced)


def _on_training(reducer: GradientReducer, is_step: bool) -> None:
    source = _sources.get(reducer)
    counts.total += 1
    if reducer.weight is not None:
        counts.weighted += 1
    elif is_step and source is None:
        counts.without_loader += 1
    if source is not None and (optimizer := source.optimizer()) is not None:
        source.check.check_training(
            is_step=is_step,
            has_backward=not is_step or _has_unreported_passes(optimizer) > source.had_passes,
            needs_sizes=optimizer._script_weight is None,
        )
        if source.had_passes:  # this is the step that applies them
            _sources[reducer] = source._replace(had_passes=False)


activity.observers.append(_on_training)


def check_weighted(current: Pass) -> None:
    """Warns if the script has trained on the pass's latest batch without its weights."""
    if current.latest is None or current.latest.is_equal or not current.has_gradients:
        return
    before = current.counts_at_batch
    has_no_weights = counts.total > before.total and counts.weighted == before.weighted
    if has_no_weights or counts.without_loader > before.without_loader:
        warn(
            "wrap_loader: the ranks' parts of a batch differ in size, but have counted equally in "
            f"the average of the gradients. {_PASS_OPTIMIZERS}. Do not pass one that trains on "
            "other data: call its set_weight() with the size of this rank's part of that data",
            RuntimeWarning,
        )


def _check_same_division(other: Pass | None, current: Pass) -> None:
    """Warns if one backward pass may use two batches that need different weights."""
    if not torch.is_grad_enabled():
        return
    is_different = False
    if other is not None and other.original is not current.original and _awaits_backward(other):
        current.zipped_check, other.zipped_check = other.prefetch_check, current.prefetch_check
        if is_different := other.weights_key != current.weights_key:
            other.has_gradients = False  # check_weighted would name another remedy
    elif (zipped := current.zipped_check) is not None:  # the script may repeat its batches
        is_different = zipped.is_complete and zipped.weights_keys != {current.weights_key}
    if is_different:
        warn(
            "wrap_loader: the optimizer has got batches of two loaders that the ranks divide in "
            "different proportions, but it can weight only the last one. Use batch sizes that are "
            "equal, or multiples of the number of ranks, and pass drop_last=True. "
            f"{DATA_PARALLEL_REMEDY}",
            RuntimeWarning,
        )


def _awaits_backward(other: Pass) -> bool:
    """Returns whether the script may still train on the pass's latest batch."""
    return other.is_running and other.has_gradients and other.counts_at_batch.total == counts.total
