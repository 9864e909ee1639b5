"""Selects the calls that compare whole values. The other calls compare bounded samples.

Each model counts its own calls, anew in each group of ranks. The calls 1, 2, 4, 8 and so on are
*due*, and then every 64th. So is the call after a ``load_state_dict``.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence

from torch import nn

from hora.core.ops import reset_count
from hora.torch.divided.optimizers import is_comparison_due
from hora.torch_patches.state_loading import patch_state_loading

MAX_INTERVAL = 64  # in calls
_CALLS_THAT_WAIT = 2


class Counts:
    """The calls of one model, or of a function without one. Not thread-safe.

    Attributes:
        subject: The model, or the function's history.
        is_requested: The next call is due, whatever its number.
        has_differed: Checksums on the GPUs have differed, and no call has found out why.
        has_rounded_state: The ranks' parameters or buffers have differed by rounding.
        has_rounded_gradients: The ranks' gradients of a result have.
    """

    def __init__(self, subject: object) -> None:
        self.subject = weakref.ref(subject)
        self.group = reset_count()
        self.calls = self.calls_with_grad = 0
        self.is_requested = self.has_differed = False
        self.has_rounded_state = self.has_rounded_gradients = False


_counts: dict[int, Counts] = {}  # by the ID of the subject


def all_counts() -> list[Counts]:
    """Returns the counts of the current group of ranks whose subjects are alive."""
    group = reset_count()
    return [x for x in list(_counts.values()) if x.group == group and x.subject() is not None]


def _counts_of(subject: object) -> Counts:
    global _counts  # noqa: PLW0603 - another thread may be loading a model
    counts = _counts.get(id(subject))
    if counts is None or counts.subject() is not subject or counts.group != reset_count():
        patch_state_loading(_request_comparison)
        counts = Counts(subject)
        _counts = {id(each.subject()): each for each in (*all_counts(), counts)}
    return counts


def _request_comparison(loaded: nn.Module) -> None:
    """Makes the next call of each model due that shares a module with ``loaded``."""
    modules = set(map(id, loaded.modules()))
    for counts in all_counts():
        if isinstance(model := counts.subject(), nn.Module):
            counts.is_requested |= not modules.isdisjoint(map(id, model.modules()))


class Schedule:
    """What one call compares. The ranks may disagree, as when only one has loaded a model.

    Attributes:
        counts: Those of the call's subjects.
        due: The ``id`` of each subject whose whole state the call compares.
        waits: That comparison waits for the GPU, so that this call raises instead of a later one.
        compares_gradients: The gradients of the call's results are compared.
    """

    def __init__(self, subjects: Sequence[object], *, is_requested: bool) -> None:
        """``subjects`` are the call's models that have tensors, or else the function's history."""
        self.counts = list(map(_counts_of, subjects))
        self.due: set[int] = set()
        self.waits = self.compares_gradients = False
        for subject, each in zip(subjects, self.counts, strict=True):
            each.is_requested |= is_requested
            if each.is_requested or is_comparison_due(each.calls + 1, MAX_INTERVAL):
                self.due.add(id(subject))
                is_first = each.calls < _CALLS_THAT_WAIT
                self.waits |= is_first or each.is_requested or each.has_rounded_state
            self.compares_gradients |= is_comparison_due(each.calls_with_grad + 1, MAX_INTERVAL)

    def count_call(self) -> None:
        """Records that the call has passed its checks. A call that raises thus remains due."""
        for each in self.counts:
            each.calls += 1
            if id(each.subject()) in self.due:
                each.is_requested = each.has_differed = False

    def count_call_with_grad(self) -> None:
        """Records that a result has a gradient. Evaluations thus do not delay that comparison."""
        for each in self.counts:
            each.calls_with_grad += 1

    def restart(self) -> None:
        """Makes the next call the first one. If all ranks do that, their counts are equal."""
        for each in self.counts:
            each.calls = each.calls_with_grad = 0
            each.is_requested = each.has_differed = False
