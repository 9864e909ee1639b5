"""The check that a loop does not take the same first batch from a loader in every step."""

from __future__ import annotations

from dataclasses import dataclass

from hora._internal.script_warnings import warn

_MAX_REPEATS = 10
_MAX_BATCHES_BETWEEN = 3  # a step may also read a few other loaders


@dataclass
class _Progress:
    """What all loaders of the process have yielded."""

    later_batches: int = 0  # those that were not the first of their pass
    ended_passes: int = 0


progress = _Progress()


class RepeatCheck:
    """Counts the passes of one loader that start at the same position and read only one batch.

    A script may look at a batch a few times, or once in each epoch of another loader. The count
    therefore starts again if other loaders have ended a pass or yielded many batches in between.
    """

    def __init__(self) -> None:
        self._position: object = None
        self._progress = _Progress()  # at the previous pass
        self._repeats = 0

    def start_pass(self, position: object) -> None:
        """Warns if too many passes in a row have started at ``position``."""
        is_repeat = (
            position == self._position
            and progress.ended_passes == self._progress.ended_passes
            and progress.later_batches - self._progress.later_batches <= _MAX_BATCHES_BETWEEN
        )
        self._repeats = self._repeats + 1 if is_repeat else 1
        self._position = position
        self._progress = _Progress(progress.later_batches, progress.ended_passes)
        if self._repeats == _MAX_REPEATS:
            warn(
                f"DistributedDataLoader: {_MAX_REPEATS} passes in a row have started with the same "
                "batch, because a pass that stops after one batch, as in next(iter(loader)), does "
                "not advance the epoch. Keep one iterator for all steps, or create a DataLoader "
                "and pass it to hvd.wrap_loader(), which shuffles it for each pass",
                RuntimeWarning,
            )

    def reset(self) -> None:
        """Records that a pass has read more than one batch."""
        self._position = None
