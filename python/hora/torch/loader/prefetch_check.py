"""The check that the script uses each batch before it takes the next."""

from __future__ import annotations

import torch

from hora._internal.script_warnings import warn
from hora.torch.loader.training_counts import counts


class PrefetchCheck:
    """Follows one iteration, and warns once if a use may get the part sizes of another batch.

    A use is a backward pass, a step, or a call such as ``gather``. A script has prefetched if it
    asks for n further batches before its first use, and repeats a use n times after the loader's
    end. That finds ``list(loader)``, but neither a prefetcher that never ends nor a ``cycle``.

    Attributes:
        has_ended: Whether the script has reached the end of the iterator.
        divisions: The ``Part.division`` of each batch so far.
    """

    def __init__(self, rank: int, ranks: int) -> None:
        self.has_ended = False
        self.divisions: set[int] = set()
        self._may_warn = rank == 0
        self._ranks = ranks
        self._lead = 0  # the further calls of next() before the script's first use
        self._training_at_start: int | None = None  # None after a call, which is also a use
        self._has_gradients = False
        self._late_uses: dict[str, int] = {}  # after the end, by kind

    def count_batch(self, division: int) -> None:
        """Records a batch that the script has taken."""
        if not self.divisions:
            self._training_at_start = counts.total
        elif counts.total == self._training_at_start:
            self._lead += 1
        self.divisions.add(division)
        self._has_gradients |= torch.is_grad_enabled()

    def count_end(self) -> None:
        """Records that the script has asked for a batch after the last one."""
        self._lead += not self.has_ended and counts.total == self._training_at_start
        self.has_ended = True

    def check_call(self, name: str, *, needs_sizes: bool) -> None:
        """Checks a call. Without ``needs_sizes``, it depends only on which ranks have no sample."""
        self._training_at_start = None
        if self.has_ended and len(self.divisions) > 1:
            consequence = f"loader.{name} may refer to another batch than the script's"
            self._count_late_use(name, needs_sizes, consequence)

    def check_training(self, *, is_step: bool, needs_sizes: bool) -> None:
        """Checks a backward pass or a step of one of the loader's optimizers."""
        if self.has_ended and self._has_gradients:
            consequence = "the average of the gradients may have the wrong rank weights"
            self._count_late_use("step" if is_step else "backward", needs_sizes, consequence)

    def _count_late_use(self, kind: str, needs_sizes: bool, consequence: str) -> None:
        if not (self._may_warn and self._lead):
            return
        self._late_uses[kind] = self._late_uses.get(kind, 0) + 1
        unequal = [each for each in self.divisions if each and (needs_sizes or each < self._ranks)]
        if unequal and self._late_uses[kind] == self._lead:
            self._may_warn = False
            warn(
                f"wrap_loader: {consequence}. The ranks' parts differ in size, and the script has "
                "taken further batches before it used the first, as a prefetcher and list(loader) "
                "do. Use each batch before you take the next, or pass drop_last=True and a batch "
                f"size that is a multiple of {self._ranks}",
                RuntimeWarning,
            )
