"""Compares the parameters and the persistent buffers of a divided call across the ranks.

A call that is due sends one checksum of all of them. Any other call sends the fingerprint of one
parameter, one buffer and one running statistic, in turn. Only a difference costs further
collectives, which find the tensors that differ by more than rounding.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

import torch
from torch import nn
from torch.cuda import OutOfMemoryError

from hora._internal.script_warnings import warn
from hora.core.pending_checks import add_pending_checks
from hora.errors import DivergenceWarning
from hora.process_sets import global_process_set
from hora.torch.divided.checks import unnamed_parameters
from hora.torch.divided.checks.equal_values import (
    EARLIER_CALL,
    Rows,
    Summary,
    check_equal,
    difference_error,
)
from hora.torch.divided.checks.fingerprints import as_numbers, sample_fingerprints, text_digest
from hora.torch.divided.checks.inventory import Inventory, Slot, wrapped_inventories
from hora.torch.divided.checks.model_state import ModelState
from hora.torch.divided.checks.schedule import Counts, all_counts
from hora.torch.divided.optimizers import DIVIDED_CALL_REMEDY, divided_models, exceeds_rounding
from hora.torch.objects import allgather_object
from hora.torch.operations.checksums import Checksums

_BUFFER_REMEDY = (
    "If the function has computed it from one rank's rows, compute the update with hvd.batch_sum "
    "or hvd.batch_mean, or after the call from a result. Register a cache with persistent=False. "
    "If it is random, call hvd.set_seed(0) before the script creates the model. Initialize a layer "
    "that depends on data, such as ActNorm, with one call of model.module on a whole batch"
)
_STATISTIC_REMEDY = (
    "The layer reads it in eval() mode. Before the evaluation, call "
    "hvd.broadcast_parameters(model) on all ranks. Or train with wrap_optimizer, which averages "
    "the running statistics unless average_running_stats is False"
)
_OBSERVER_REMEDY = (
    "An observer for quantization has seen only one rank's rows. Update the observers in an "
    "undivided pass, in each step or now and then: model.apply(enable_observer), then "
    "model.module(inputs) under torch.no_grad(), and then model.apply(disable_observer) before the "
    "divided call"
)
_OBSERVER_CLASSES = frozenset({"FakeQuantizeBase", "ObserverBase"})  # of torch.ao and of torchao


class _Item(NamedTuple):
    """A tensor to compare."""

    tensor: torch.Tensor
    label: Slot | str  # its slot, or the subject of its error


class StateComparison:
    """The comparison of one call. Exchange its ``summaries``, and then call ``finish``."""

    def __init__(self, name: str, state: ModelState, number: int) -> None:
        """``name`` is the prefix of the call's operations, and ``number`` that of the call."""
        self._name = name
        self._state = state
        self._number = number
        self._leaves: dict[str, _Item] = {}  # those outside the models
        self._tried: dict[str, torch.Tensor] = {}  # see unnamed_parameters
        self._is_new_model = False  # the call has no other parameters than those
        self._differences: list[bool] = []

    def summaries(self, leaves: Sequence[torch.Tensor]) -> list[Summary]:
        """Returns the values to send. The gradients of the results reach ``leaves``."""
        state = self._state
        if not state.schedule.due:
            found = state.inventory.tensors_in_turn(state.schedule.counts[0].calls)
            return [self._sample(slot, tensor) for slot, tensor in found if _is_readable(tensor)]
        self._add_leaves([x for x in leaves if id(x) not in state.inventory.parameter_ids])
        try:
            return [self._checksum(self._items(state.schedule.due))]
        except OutOfMemoryError:  # the call needs less memory without this comparison
            self._tried = {}
            return []

    def finish(self, *, were_summaries_compared: bool) -> None:
        """Raises if the ranks' tensors differ. Collective if the summaries do not exclude that."""
        if not were_summaries_compared or any(self._differences):
            self._compare()
        elif self._tried:
            unnamed_parameters.record_trial(self._tried, were_equal=True)

    def _sample(self, slot: Slot, tensor: torch.Tensor) -> Summary:
        (fingerprint,) = sample_fingerprints(tensor, self._number)
        check = partial(_check_sample, slot, self._differences)
        values = [fingerprint] if isinstance(fingerprint, float) else fingerprint
        return Summary(slot.path, values, check)

    def _checksum(self, items: Mapping[str, _Item]) -> Summary:
        schedule = self._state.schedule
        checksums = _checksums_of(items)
        key = repr([(key, each.tensor.shape) for key, each in items.items()])
        due = [each for each in schedule.counts if id(each.subject()) in schedule.due]
        check = partial(_check_checksums, due, self._differences)
        if checksums.gpu_total is None or schedule.waits or self._tried:
            return Summary(key, [text_digest(repr(checksums.tolist()))], check)
        return Summary(f"{key} {checksums.host_total}", checksums.gpu_total, check)

    def _add_leaves(self, leaves: list[torch.Tensor]) -> None:
        """Adds the leaves outside the models, and the wrapped models to which they belong."""
        names = {id(tensor): name for name, tensor in self._state.tensors.items()}
        subjects = ((f"the tensor '{names[id(x)]}'", x) for x in leaves if id(x) in names)
        self._leaves = {subject: _Item(leaf, subject) for subject, leaf in subjects}
        unnamed = [x for x in leaves if type(x) is nn.Parameter and id(x) not in names]
        if not unnamed:
            return
        for number, inventory in wrapped_inventories(searches=True).items():
            if not inventory.parameter_ids.isdisjoint(map(id, unnamed)):
                divided_models.update(inventory.models())
                self._leaves |= _items_of(inventory, None, f"optimizer {number} ")
        known, self._tried = unnamed_parameters.identify(unnamed, self._number)
        self._is_new_model = not self._state.models and len(self._tried) == len(unnamed)
        for key, each in (known | self._tried).items():
            subject = f"a parameter of shape {list(each.shape)} that the function reads"
            self._leaves[key] = _Item(each, subject)

    def _items(self, models: set[int] | None) -> dict[str, _Item]:
        """Returns the tensors of some or all models and the other leaves, by common keys."""
        items = _items_of(self._state.inventory, models, "") | self._leaves
        return {key: each for key, each in items.items() if _is_readable(each.tensor)}

    def _compare(self) -> None:
        """Compares the tensors that all ranks have. Their rows may have reached different ones."""
        items = self._items(None)
        try:
            sums = _checksums_of(items).tolist()
        except OutOfMemoryError:  # all ranks omit this comparison
            items, sums = {}, []
        own = {
            key: _Description(x.device.type, f"{x.dtype} {x.shape}", checksum, key in self._tried)
            for (key, (x, _)), checksum in zip(items.items(), sums, strict=True)
        }
        sent = self._is_new_model, {key: tuple(each) for key, each in own.items()}
        are_new, gathered = zip(*allgather_object(sent, f"{self._name}.state"), strict=True)
        columns = {
            key: [_Description(*each[key]) for each in gathered]
            for key, first in gathered[0].items()
            if all(key in each and each[key][0] == first[0] for each in gathered)
        }
        differing_ranks = cache(lambda key: self._differing_ranks(items[key], columns[key]))
        tried = [key for key, column in columns.items() if any(x.is_tried for x in column)]
        faults: Iterable[str] = filter(differing_ranks, (x for x in columns if x not in tried))
        matrices = [key for key in tried if items[key].tensor.ndim > 1]
        if all(are_new) and matrices and all(map(differing_ranks, matrices)):
            faults = matrices  # the ranks have created different models
        if (key := next(iter(faults), None)) is not None:
            self._state.schedule.restart()
            raise difference_error(*_describe(items[key].label), differing_ranks(key), "")
        were_equal = not any(map(differing_ranks, tried)) and len(tried) == len(self._tried)
        unnamed_parameters.record_trial(self._tried, were_equal=were_equal)

    def _differing_ranks(self, item: _Item, column: list[_Description]) -> list[int]:
        """Returns the ranks that differ from rank 0, unless rounding explains that. Collective."""
        first = column[0]
        if len({each.form for each in column}) > 1:
            return [rank for rank, each in enumerate(column) if each.form != first.form]
        ranks = [rank for rank, each in enumerate(column) if each.checksum != first.checksum]
        name = f"{self._name}.state.values"
        if not ranks or exceeds_rounding(as_numbers(item.tensor), name, global_process_set):
            return ranks
        for each in self._state.schedule.counts:
            each.has_rounded_state = True
        return []


class _Description(NamedTuple):
    """One rank's tensor, as plain data."""

    device: str  # its type, on which the checksum depends
    form: str  # the dtype and the shape
    checksum: int
    is_tried: bool


def _items_of(inventory: Inventory, models: set[int] | None, prefix: str) -> dict[str, _Item]:
    return {prefix + slot.path: _Item(tensor, slot) for slot, tensor in inventory.tensors(models)}


def _checksums_of(items: Mapping[str, _Item]) -> Checksums:
    return Checksums(as_numbers(each.tensor) for each in items.values())


def _check_sample(slot: Slot, differences: list[bool], rows: Rows, is_late: bool) -> None:
    column = [each for (each,) in rows]
    if not is_late:
        differences.append(max(column) - min(column) >= 1)
    elif max(column) - min(column) >= 1:  # there may be no further call for the comparison
        check_equal(*_describe(slot), column, EARLIER_CALL)


def _check_checksums(due: list[Counts], differences: list[bool], rows: Rows, is_late: bool) -> None:
    differs = any(each != rows[0] for each in rows)
    if not is_late:
        differences.append(differs)
    elif differs:
        for each in due:
            each.is_requested = each.has_differed = True


def _warn_of_unexplained_differences() -> None:
    """Does not raise, because only a further call could tell a fault from rounding."""
    for counts in all_counts():
        if counts.has_differed:
            counts.has_differed = False
            warn(
                "data_parallel: in an earlier call, the ranks' parameters or buffers have "
                f"differed, maybe only by rounding. {DIVIDED_CALL_REMEDY}",
                DivergenceWarning,
            )


add_pending_checks(_warn_of_unexplained_differences)  # follows late_checks, which finds them


def _is_readable(tensor: torch.Tensor) -> bool:
    """Returns False for a lazy or sharded tensor, and for one whose memory FSDP2 has freed."""
    if type(tensor) not in (nn.Parameter, torch.Tensor) or tensor.layout is not torch.strided:
        return False
    is_dense = (tensor.is_cpu or tensor.is_cuda) and not (tensor.is_quantized or tensor.is_nested)
    return is_dense and tensor.numel() > 0 and tensor.untyped_storage().nbytes() > 0


def _describe(label: Slot | str) -> tuple[str, str]:
    """Returns the subject and the remedy of an error."""
    if isinstance(label, str):
        return label, DIVIDED_CALL_REMEDY
    subject = f"the {label.kind} '{label.path}'"
    if not _OBSERVER_CLASSES.isdisjoint(each.__name__ for each in type(label.layer()).__mro__):
        return subject, _OBSERVER_REMEDY
    remedies = {"parameter": DIVIDED_CALL_REMEDY, "buffer": _BUFFER_REMEDY}
    return subject, remedies.get(label.kind, _STATISTIC_REMEDY)
