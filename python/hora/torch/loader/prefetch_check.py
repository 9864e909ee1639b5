"""The check that the script uses each batch before it takes the next."""

from __future__ import annotations

from hora._internal.script_warnings import warn
from hora.torch.loader.training_counts import counts

# A script that takes more batches before it uses one is skipping them, as when it resumes.
_MAX_PREFETCHED = 16


class PrefetchCheck:
    """Follows one pass, and warns once if a use may get the part sizes of another batch.

    A use is a backward pass, a step, or a call such as ``gather``. It may belong to an earlier
    batch if the script has taken several batches before the first use, or if the pass has ended.

    Attributes:
        has_ended: Whether the script has reached the end of the iterator.
    """

    def __init__(self, rank: int, ranks: int) -> None:
        self.has_ended = False
        self._may_warn = rank == 0
        self._ranks = ranks
        self._divisions: set[int] = set()  # see Pass.division
        self._has_repeats = False  # in some batch, a rank only repeats a sample
        self._before_use = 0  # the batches that the script has taken before the first use
        self._training_at_start = 0
        self._has_call = self._has_late_backward = False

    def count_batch(self, division: int) -> None:
        """Records a batch that the script has taken."""
        if not self._divisions:
            self._training_at_start = counts.total
        self._before_use += not self._has_call and counts.total == self._training_at_start
        self._divisions.add(division)
        self._has_repeats |= 0 < division < self._ranks

    def check_call(self, name: str, *, needs_sizes: bool) -> None:
        """Checks a call. Without ``needs_sizes``, it depends only on which ranks have no sample."""
        self._has_call = True
        if (self.has_ended or self._is_ahead) and self._has_varied(needs_sizes):
            self._warn(f"loader.{name} may refer to another batch than the script's")

    def check_training(self, *, is_step: bool, needs_sizes: bool) -> None:
        """Checks a backward pass or a step of one of the loader's optimizers."""
        if not self.has_ended:
            is_wrong = self._is_ahead and self._has_varied(needs_sizes)
        else:  # a step alone ends an accumulation, and a backward pass alone does not train
            self._has_late_backward |= not is_step
            needs_weights = any(self._divisions) if needs_sizes else self._has_repeats
            is_wrong = is_step and self._has_late_backward and needs_weights
        if is_wrong:
            self._warn("the average of the gradients may have the wrong rank weights")

    @property
    def _is_ahead(self) -> bool:
        return 1 < self._before_use <= 1 + _MAX_PREFETCHED

    def _has_varied(self, needs_sizes: bool) -> bool:
        return len(self._divisions) > 1 and (needs_sizes or self._has_repeats)

    def _warn(self, consequence: str) -> None:
        if self._may_warn:
            self._may_warn = False
            warn(
                f"wrap_loader: {consequence}. The ranks' parts differ in size, and the script has "
                "taken further batches or reached the loader's end, as a prefetcher, "
                "itertools.cycle and list(loader) do. Use each batch before you take the next, or "
                f"pass drop_last=True and a batch size that is a multiple of {self._ranks}",
                RuntimeWarning,
            )
