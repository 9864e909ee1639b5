"""The divided module and the state of ``parallel_loader`` that release 0.11.0 has stored."""

from __future__ import annotations

import pytest
import torch
from release_0_11 import divided

pytestmark = [pytest.mark.once, pytest.mark.ranks(2)]


def load():
    return torch.load(divided.DATA_FILE, weights_only=False)


def test_module_keeps_its_masks_and_its_fill_value(hvd):
    scores, shapes = load()["scores"], []
    scores.register_forward_pre_hook(lambda _, args: shapes.append([x.shape for x in args]))
    masks = (torch.arange(8) < 4).expand(4, 8), (torch.arange(6) < 3).expand(4, 6)
    torch.testing.assert_close(scores(*masks), divided.Scores()(*masks))
    ((source, target),) = shapes
    assert source[0] == 2 and source[1] < 8 and target[1] < 6


def test_loader_resumes_with_the_same_order_and_augmentation(hvd):
    pytest.importorskip("torchdata")
    stored = load()
    hvd.set_seed(1)
    loader = divided.make_loader()
    loader.load_state_dict(stored["loader"])
    torch.testing.assert_close(list(loader), stored["remaining"], rtol=0, atol=0)
