"""Tests the device on which the CUDA tensors of an object arrive."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor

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


@pytest.mark.parametrize("map_location", [None, "cuda", "cuda:0", "cpu"])
def test_checkpoint_of_rank_0_is_loaded_on_the_own_gpu(hvd, tmp_path, map_location):
    hvd.save_on_primary(torch.full((3,), hvd.rank() + 1.0, device="cuda"), tmp_path / "model.pt")
    loaded = hvd.load_from_primary(tmp_path / "model.pt", map_location)
    assert loaded.device == (torch.device("cpu") if map_location == "cpu" else hvd.device())
    assert loaded.tolist() == [1.0] * 3


@pytest.mark.parametrize("map_location", ["cuda", torch.device("cuda:0")], ids=str)
def test_safetensors_file_of_rank_0_is_loaded_on_the_own_gpu(hvd, tmp_path, map_location):
    path = tmp_path / "model.safetensors"
    pytest.importorskip("safetensors.torch").save_file({"weight": torch.ones(3)}, path)
    try:
        torch.load(path)
    except pickle.UnpicklingError:
        pytest.skip("this PyTorch does not load safetensors files")
    by_position = hvd.load_from_primary(path, map_location)
    by_name = hvd.load_from_primary(path, map_location=map_location)
    assert by_position["weight"].device == by_name["weight"].device == hvd.device()


def test_sparse_buffer_is_broadcast_on_the_gpu(hvd):
    module = torch.nn.Module()
    indices = torch.arange(1 + hvd.rank())[None]
    own = torch.sparse_coo_tensor(indices, 1.0 + indices[0], (8,), check_invariants=True)
    module.register_buffer("adjacency", own.cuda())
    hvd.broadcast_parameters(module, hvd.size() - 1)
    assert module.adjacency.is_cuda
    assert module.adjacency._values().tolist() == list(range(1, 1 + hvd.size()))


@pytest.mark.parametrize("call", ["wrap_optimizer", "broadcast_optimizer_state", "objects"])
def test_broadcast_uses_only_the_own_gpu_if_the_current_one_is_the_default(hvd, call):
    device = hvd.device()
    model = torch.nn.Linear(8, 8).to(device)
    optimizer = torch.optim.Adam(model.parameters())
    if hvd.rank() == 0:
        model(torch.ones(8, device=device)).sum().backward()
        optimizer.step()
    calls = {
        "wrap_optimizer": lambda: hvd.wrap_optimizer(optimizer, model),
        "broadcast_optimizer_state": lambda: hvd.broadcast_optimizer_state(optimizer, 0),
        "objects": lambda: optimizer.load_state_dict(hvd.broadcast_object(optimizer.state_dict())),
    }
    allocations = torch.cuda.memory_stats(0).get("allocation.all.allocated", 0)
    with ThreadPoolExecutor(1) as executor:  # the current GPU of a new thread is cuda:0
        executor.submit(calls[call]).result()
    assert optimizer.state[model.bias]["exp_avg"].tolist() == pytest.approx([0.1] * 8)
    if device.index != 0:
        assert torch.cuda.memory_stats(0).get("allocation.all.allocated", 0) == allocations
