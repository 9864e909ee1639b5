"""The converted ``BatchNorm`` layers that releases 0.11.0 and 0.12.0 have stored."""

from __future__ import annotations

import pytest
import torch
from release_0_11 import batch_norm
from release_0_12 import batch_norm as batch_norm_0_12

pytestmark = [pytest.mark.once, pytest.mark.ranks(2)]


@pytest.mark.parametrize("release", [batch_norm, batch_norm_0_12], ids=["0.11", "0.12"])
def test_layers_keep_their_statistics_and_still_synchronize(hvd, release):
    stored = torch.load(release.DATA_FILE, weights_only=False)
    reference = batch_norm.trained_model(lambda model: model)
    whole = torch.arange(9.0 * hvd.size()).view(-1, 3).cos()
    own = slice(hvd.rank(), None, hvd.size())
    torch.testing.assert_close(stored(whole[own]), reference(whole)[own])
    torch.testing.assert_close(stored.state_dict(), reference.state_dict())
    assert all(isinstance(each, hvd.SyncBatchNorm) for each in stored)


def test_layers_of_release_0_12_keep_their_classes(hvd):
    stored = torch.load(batch_norm_0_12.DATA_FILE, weights_only=False)
    assert all(isinstance(each, torch.nn.BatchNorm1d) for each in stored)
    assert isinstance(stored[1], batch_norm.ActivatedNorm)
