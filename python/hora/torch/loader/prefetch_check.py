"""The check that each use of a batch gets that batch's parts and rank weights.

A use is a backward pass, a step, or a call such as ``gather``. hora applies the division of the
latest batch to it, and cannot see from which batch the values come. The check therefore lists the
batches to which the use may belong, and warns if one of them would give another result. A
correct script can make the same calls, for example if it skips a batch. The only error is therefore
a ``sum`` or ``gather`` after the loop that would lose or repeat rows.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from threading import get_ident
from typing import Any

import torch
from torch.compiler import is_dynamo_compiling

from hora._internal.script_warnings import warn
from hora.diagnosis.advice import DATA_PARALLEL_REMEDY
from hora.errors import UsageError
from hora.torch.loader.training_counts import counts

_SEARCHED_FIELDS = 4  # of each container in a batch, so that the search visits few tokens
_SCALARS = frozenset({bool, bytes, float, int, str})  # these permit no weak reference

# Each has a cause and a remedy.
_AHEAD = (
    "the script takes further batches before it uses one, as a prefetcher, list(loader) and a "
    "window of batches do. Ignore this warning if it only skips them. Otherwise use each batch "
    "before you take the next"
)
_AHEAD_OR_ASSIGNED = (
    f"{_AHEAD}. If the script instead adds each batch's gradients to parameter.grad itself, call "
    "optimizer.synchronize() after each batch"
)
_AFTER_END = (
    "the script continues after the loop, as with itertools.cycle. Iterate the loader again for "
    "each epoch, and use each batch inside the loop"
)
_ASSIGNED = (
    "the script steps after the loop on gradients that it has assigned. Compute them from "
    "loader.mean(loss, count, with_grad=True)"
)
_TOTAL = (
    "this call is not made for each batch. It omits the whole value of a rank that has no sample "
    "in the latest one. Call it inside the loop for each batch, and add up the results"
)
_OTHER_LOADER = (
    "another wrapped loader has yielded a batch since. Call the method of the loader that has "
    "yielded the batch"
)


class PrefetchCheck:
    """Follows one iteration, and warns once on the first rank. Not thread-safe.

    | A use may also belong to | If |
    |---|---|
    | Any earlier batch | The script took two before its first use, or uses a second thread |
    | Any earlier batch | It follows the loop, and is a call, or training while a batch is kept |
    | Any earlier batch | It is a step after a loop that has had no backward pass |
    | Any earlier batch | It is a ``sum`` or ``gather`` that an earlier batch has lacked |
    | Another loader's batch | That loader runs inside this batch, or after the loop |

    ``mean`` after the loop refers to the last batch, until the script has called it once per batch.
    ``torch.compile`` traces ``check_call``, which therefore reads no value that each step changes.

    Attributes:
        weights_keys: The ``Part.weights_key`` of each batch so far.
        is_complete: Whether ``weights_keys`` covers the whole iteration.
        is_left: Whether the script has dropped the iterator.
        other: The check of an iteration that has yielded a batch since the latest one of this.
    """

    def __init__(self, rank: int, ranks: int) -> None:
        self.weights_keys: set[int] = set()
        self.is_complete = self.is_left = False
        self.other: PrefetchCheck | None = None
        self._may_warn = rank == 0
        self._ranks = ranks
        self._latest = 0  # the weights key of the latest batch
        self._batches = 0
        self._last_two: deque[weakref.ref[Any] | None] = deque(maxlen=2)
        self._thread = 0  # the one that has taken the latest batch
        self._has_gradients = False
        self._training_at_batch = 0

        # Whether the batches differ in their weights keys, and in the ranks that have no sample.
        self._sizes_vary = self._repeats_vary = False
        self._own_repeats_vary = False  # without the previous iteration; equal on all ranks
        self._is_used = self._is_trained = False  # any batch so far
        self._is_ahead_of_calls = self._is_ahead_of_training = False
        self._is_called = {"sum": False, "gather": False}  # for the latest batch
        self._has_gap = dict(self._is_called)  # an earlier batch has lacked that call
        self._late_means = 0
        self._has_late_backward = False

    # --- the iteration ---------------------------------------------------------------------------

    def follow(self, previous: PrefetchCheck) -> None:
        """Adds the loader's previous iteration if a window of batches may span both."""
        is_ahead = previous._is_ahead_of_training and previous._is_trained
        if is_ahead and not previous._has_new_training:
            self.weights_keys |= previous.weights_keys
            self._is_ahead_of_training = previous._may_warn

    def count_batch(self, batch: object, weights_key: int) -> None:
        """Records a batch that the script has taken."""
        self._end_batch()
        for name, is_called in self._is_called.items():
            self._has_gap[name] |= self._batches > 0 and not is_called
            self._is_called[name] = False
        if self._batches and self._effect(weights_key, False) != self._effect(self._latest, False):
            self._own_repeats_vary = True
        self._batches += 1
        self._latest, self._thread, self.other = weights_key, get_ident(), None
        self._training_at_batch = counts.total
        self._has_gradients |= torch.is_grad_enabled()
        if self._may_warn:
            self._last_two.append(reference_to(batch))
        if weights_key not in self.weights_keys or self._batches == 1:
            self.weights_keys.add(weights_key)
            self._sizes_vary = len(self.weights_keys) > 1
            self._repeats_vary = len({self._effect(each, False) for each in self.weights_keys}) > 1

    def count_end(self) -> None:
        """Records that the script has asked for a batch after the last one."""
        if not self.is_complete:
            self._end_batch()
        self.is_complete = True

    def count_training(self) -> None:
        """Records a backward pass that ``counts`` lacks."""
        self._is_used = self._is_trained = True

    def _end_batch(self) -> None:
        if self._batches:
            if self._has_new_training:
                self.count_training()
            self._is_ahead_of_calls |= not self._is_used
            self._is_ahead_of_training |= not self._is_trained

    @property
    def _has_new_training(self) -> bool:
        return counts.total != self._training_at_batch

    @property
    def _is_running(self) -> bool:
        return not (self.is_complete or self.is_left)

    @property
    def _keeps_batches(self) -> bool:
        """Whether the batch before the latest one, or the only batch, may still exist."""
        return any(each is None or each() is not None for each in islice(self._last_two, 1))

    def _effect(self, weights_key: int, needs_sizes: bool) -> int:
        """Returns a number that is equal for two keys if they give a use the same result."""
        return weights_key if needs_sizes or weights_key < self._ranks else 0

    # --- the uses --------------------------------------------------------------------------------

    def check_call(self, name: str, *, needs_sizes: bool, with_grad: bool) -> None:
        """Checks a call. Without ``needs_sizes``, it depends only on which ranks have no sample."""
        self._is_used = True
        self._is_trained |= with_grad
        if name in self._is_called:
            self._is_called[name] = True
            if self._own_repeats_vary and not self._is_running:
                raise UsageError(
                    f"loader.{name}: the loop has ended, and some of its batches had fewer samples "
                    f"than the {self._ranks} ranks. A result for several batches would omit "
                    "samples, or count repeated ones. Call it inside the loop for each batch, "
                    "before you take the next, and combine the results"
                )
        if self._may_warn and (cause := self._cause_of_doubt(name, needs_sizes, with_grad)):
            self._warn(f"loader.{name} may refer to another batch than the script's", cause)

    def _cause_of_doubt(self, name: str, needs_sizes: bool, with_grad: bool) -> str:
        other = self.other
        if other is not None and other._is_running:
            effects = [self._effect(each._latest, needs_sizes) for each in (self, other)]
            if effects[0] != effects[1]:
                return _OTHER_LOADER
        if not (self._sizes_vary if needs_sizes else self._repeats_vary):
            return ""
        if name == "mean" and not self._is_running:
            self._late_means += 1
            return _AFTER_END if self._late_means >= self._batches else ""
        if name in self._has_gap and (self._has_gap[name] or not self._is_running):
            return _TOTAL if self._effect(self._latest, False) else _AHEAD
        if not self._is_running:
            return _AFTER_END
        is_ahead = self._is_ahead_of_training if with_grad else self._is_ahead_of_calls
        return _AHEAD if is_ahead or self._is_in_other_thread() else ""

    def check_training(self, *, is_step: bool, has_backward: bool, needs_sizes: bool) -> None:
        """Checks a backward pass or a step of one of the loader's optimizers.

        ``has_backward`` means that a backward pass has followed the latest batch or the end.
        """
        if not self._may_warn:
            return
        is_ahead = self._is_ahead_of_training or self._is_in_other_thread()
        cause = _AHEAD if is_ahead else _AFTER_END
        if self.is_complete:  # a step alone ends an accumulation, and a pass alone does not train
            self._has_late_backward |= has_backward
            has_batches = self._has_gradients and (is_ahead or self._keeps_batches)
            needs_weights = any(self._effect(each, needs_sizes) for each in self.weights_keys)
            if not (self._has_late_backward or self._is_trained):
                is_doubtful, cause = is_step and self._has_gradients and needs_weights, _ASSIGNED
            else:
                is_doubtful = is_step and self._has_late_backward and has_batches and needs_weights
        elif is_ahead:
            is_doubtful = self._sizes_vary if needs_sizes else self._repeats_vary
            cause = _AHEAD if has_backward else _AHEAD_OR_ASSIGNED
        else:  # after a break, the optimizer keeps the weight 0 of a repeated sample
            is_doubtful = self.is_left and has_backward and self._repeats_vary
        if is_doubtful:
            self._warn("the average of the gradients may have the wrong rank weights", cause)

    def _is_in_other_thread(self) -> bool:
        return not is_dynamo_compiling() and get_ident() != self._thread

    def _warn(self, consequence: str, cause: str) -> None:
        self._may_warn = False
        warn(
            f"wrap_loader: {consequence}. The ranks' parts differ in size, and {cause}, or pass "
            f"drop_last=True and a batch size that is a multiple of {self._ranks}. "
            f"{DATA_PARALLEL_REMEDY}",
            RuntimeWarning,
        )


def reference_to(batch: object) -> weakref.ref[Any] | None:
    """Returns a weak reference to one of the batch's first fields, or None if none permits it."""
    fields: Iterable[object]
    if isinstance(batch, (list, tuple)):
        fields = islice(batch, _SEARCHED_FIELDS)
    elif isinstance(batch, torch.Tensor):  # the test for a Mapping is slower
        return weakref.ref(batch)
    elif isinstance(batch, (dict, Mapping)):
        fields = islice(batch.values(), _SEARCHED_FIELDS)
    else:
        try:
            return weakref.ref(batch)
        except TypeError:
            return None
    for each in fields:
        if type(each) not in _SCALARS and (reference := reference_to(each)) is not None:
            return reference
    return None
