"""The digest by which a restart recognizes its training data accepts every dataset."""

from __future__ import annotations

from hora.recovery.fingerprints import data_digest


class Columns:
    """A dataset whose missing attributes raise ``KeyError``."""

    def __getattr__(self, name):
        raise KeyError(name)


def test_dataset_that_raises_has_an_incomplete_digest():
    first, second = data_digest([Columns()]), data_digest([Columns()])
    assert first == second and first.digest and not first.is_complete
