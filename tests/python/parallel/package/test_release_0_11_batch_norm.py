"""The converted ``BatchNorm`` layers that release 0.11.0 has stored."""

from __future__ import annotations

import pytest
import torch
from release_0_11 import batch_norm

pytestmark = [pytest.mark.once, pytest.mark.ranks(2)]


def test_layers_keep_their_statistics_and_still_synchronize(hvd):
    stored = torch.load(batch_norm.DATA_FILE, weights_only=False)
    reference = batch_norm.trained_model(lambda model: model)
    whole = torch.arange(9.0 * hvd.size()).view(-1, 3).cos()
    own = slice(hvd.rank(), None, hvd.size())
    torch.testing.assert_close(stored(whole[own]), reference(whole)[own])
    torch.testing.assert_close(stored.state_dict(), reference.state_dict())
    assert all(isinstance(each, hvd.SyncBatchNorm) for each in stored)
