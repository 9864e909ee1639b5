"""Usage errors with GPU tensors: every rank raises, and the group stays usable."""

from __future__ import annotations

import pytest
import torch
from hora.errors import HoraError, MismatchError, UsageError


def assert_alive(hvd):
    for device in ("cpu", "cuda"):
        tensor = torch.ones(3, device=device)
        assert hvd.allreduce(tensor, op=hvd.Sum).tolist() == [hvd.size()] * 3


def test_results_stay_on_the_device(hvd):
    tensor = torch.ones(2, 3, device="cuda")
    for result in (hvd.allreduce(tensor), hvd.allgather(tensor), hvd.broadcast(tensor, 0)):
        assert result.device == tensor.device


def test_set_device_accepts_same_device_and_rejects_others(hvd):
    own = hvd.device()
    for same in (own.index, f"cuda:{own.index}", own):
        assert hvd.set_device(same) == own
    for wrong in (99, "cuda:99"):
        with pytest.raises(UsageError, match="cuda:99"):
            hvd.set_device(wrong)
    with pytest.raises(UsageError):
        hvd.set_device("moon")
    assert_alive(hvd)


@pytest.mark.ranks(2)
def test_shape_mismatch_raises(hvd):
    for _ in range(2):
        with pytest.raises(MismatchError, match="differs"):
            hvd.allreduce(torch.ones(2 + hvd.rank(), device="cuda"), name="differs")
    assert_alive(hvd)


@pytest.mark.ranks(2)
def test_device_mismatch_between_ranks_raises(hvd):
    device = "cuda" if hvd.rank() == 0 else "cpu"
    with pytest.raises(MismatchError, match="mixed"):
        hvd.allreduce(torch.ones(2, device=device), name="mixed")
    assert_alive(hvd)


def test_mixed_devices_in_grouped_allreduce_raise(hvd):
    with pytest.raises(HoraError):
        hvd.grouped_allreduce([torch.ones(2, device="cuda"), torch.ones(2)])
    assert_alive(hvd)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
def test_process_sets_have_their_own_lane(hvd):
    evens = hvd.add_process_set(range(0, hvd.size(), 2))
    if evens.included():
        own = torch.full((5,), float(hvd.rank()), device="cuda")
        total = float(sum(range(0, hvd.size(), 2)))
        assert hvd.allreduce(own, op=hvd.Sum, process_set=evens).tolist() == [total] * 5
    hvd.remove_process_set(evens)
    assert_alive(hvd)


@pytest.mark.depends_on_backend
def test_init_after_shutdown(hvd):
    for iteration in range(3):
        handle = hvd.allreduce_async(torch.ones(1 << 20, device="cuda"), name="turn")
        handle.wait()
        hvd.shutdown()
        hvd.init()
        hvd.set_device()
        result = hvd.allreduce(torch.tensor([float(iteration)], device="cuda"), op=hvd.Sum)
        assert result.item() == iteration * hvd.size()


@pytest.mark.depends_on_backend
def test_cpu_operations_run_while_gpu_operation_is_pending(hvd):
    handle = hvd.allreduce_async(torch.ones(1000, device="cuda"), op=hvd.Sum)
    assert hvd.broadcast_object({"root": hvd.rank()}, 0) == {"root": 0}
    hvd.barrier()
    assert (handle.wait() == hvd.size()).all()
