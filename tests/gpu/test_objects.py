"""Tests the device on which the CUDA tensors of an object arrive."""

from __future__ import annotations

import pytest
import torch


@pytest.mark.parametrize("allow_pickle", [True, False])
def test_cuda_tensors_arrive_on_the_current_gpu(hvd, allow_pickle):
    own = {"gpu": torch.full((3,), float(hvd.rank()), device="cuda"), "cpu": torch.ones(1)}
    last = hvd.size() - 1
    received = [
        (last, hvd.broadcast_object(own, root_rank=last, allow_pickle=allow_pickle)),
        *enumerate(hvd.allgather_object(own, allow_pickle=allow_pickle)),
    ]
    for sender, each in received:
        assert (each["gpu"].device, each["cpu"].device.type) == (hvd.device(), "cpu")
        assert each["gpu"].tolist() == [sender] * 3
