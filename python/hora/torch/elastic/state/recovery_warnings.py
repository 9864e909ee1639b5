"""The parts of the data loading that a commit cannot restore, and the warnings of a recovery."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from hora.data.async_loader import is_reading_ahead
from hora.torch.elastic.state import loader_passes

# The keys are stored in commits, beside the states of the random number generators.
WARNINGS = {
    "has_workers": (
        "cannot restore the random number generators of DataLoader workers. If the dataset draws "
        "random numbers, as in data augmentation, they now differ from those of an uninterrupted "
        "run and may repeat earlier ones. To prevent this, seed them from the epoch and the "
        "sample's index, use num_workers=0, or commit only between passes with "
        "persistent_workers=False"
    ),
    "reads_ahead": (
        "a background thread had loaded batches ahead of the commit. If the dataset draws random "
        "numbers, as in data augmentation, all later ones now differ from those of an "
        "uninterrupted run. To prevent this, seed them from the epoch and the sample's index, use "
        "read_ahead=0, or commit only between passes"
    ),
    "has_unsaved_pass": (
        "the commit was made within a pass of a DataLoader whose position is not in the state. "
        "Unless the script skips the batches that it has read, samples are now repeated or "
        "skipped. Put an ElasticSampler, a DistributedDataLoader, a StatefulDataLoader or the "
        "result of wrap_loader in the state, or commit only between passes. Of these loaders, "
        "data_parallel supports only StatefulDataLoader"
    ),
}


def find_causes(objects: Iterable[Any]) -> dict[str, bool]:
    """Returns which of ``WARNINGS`` apply to a commit that saves these objects now."""
    return {
        "has_workers": loader_passes.has_active_workers(),
        "reads_ahead": is_reading_ahead(),
        "has_unsaved_pass": loader_passes.has_unsaved_pass(objects),
    }


def causes_at_recovery(saved: Mapping[str, Any]) -> list[bool]:
    """Returns whether each of ``WARNINGS`` applies, given a stored result of ``find_causes``."""
    found = {**saved, "has_workers": True} if loader_passes.has_persistent_workers() else saved
    return [bool(found.get(cause)) for cause in WARNINGS]
