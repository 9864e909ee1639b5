"""``parallel_loader`` on GPUs has the batches of one process, and copies only a rank's rows."""

from __future__ import annotations

import threading

import pytest
import torch
from support.training import parallel_loading
from torch.utils.data import DataLoader, TensorDataset

pytestmark = pytest.mark.ranks(2)


@pytest.fixture
def global_seed():
    """Is equal on all ranks, which run the same script on the same batches."""
    return 0


@pytest.mark.depends_on_size
def test_random_loaders_equal_one_process(hvd):
    for seed in range(24):
        parallel_loading.check_seed(seed, "cuda")
    for seed in range(8):
        parallel_loading.check_training(seed, "cuda")
    torch.cuda.synchronize()
    hvd.data_parallel(torch.neg)(torch.ones(4))  # runs the checks of the last call


@pytest.mark.parametrize("workers", [0, 1])
def test_fields_are_pinned_and_only_own_rows_reach_the_gpu(hvd, workers):
    rows = 2 * hvd.size()
    dataset = TensorDataset(torch.rand(rows, 1024), torch.arange(rows))
    loader = DataLoader(dataset, rows, pin_memory=True, **parallel_loading.fork_workers(workers))
    ((images, labels),) = hvd.parallel_loader(loader, divided=0)
    assert images.is_pinned()
    assert labels.is_pinned()
    on_gpu = images.cuda(non_blocking=True)
    assert (on_gpu.is_cuda, on_gpu.shape) == (True, images.shape)
    assert on_gpu.own_rows.untyped_storage().nbytes() == 2 * 1024 * 4
    assert torch.equal(hvd.data_parallel(torch.clone)(on_gpu).cpu(), dataset.tensors[0])


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("divided", [None, 0])
@pytest.mark.parametrize("has_texts", [False, True])
def test_thread_that_takes_a_batch_pins_nothing(hvd, monkeypatch, divided, has_texts):
    threads, pin = set(), torch.Tensor.pin_memory

    def recording(tensor, *args):
        threads.add(threading.current_thread())
        return pin(tensor, *args)

    rows, dtype = 3 * hvd.size() + 1, torch.int64 if has_texts else torch.float32
    fields = torch.rand(2 * rows, 40_000), torch.arange(2 * rows, dtype=dtype)
    samples = list(zip(*fields, *[map(str, range(2 * rows))] * has_texts, strict=True))
    expected = list(DataLoader(samples, rows))
    loader = DataLoader(samples, rows, pin_memory=True, **parallel_loading.fork_workers(1))
    monkeypatch.setattr(torch.Tensor, "pin_memory", recording)
    batches = list(hvd.parallel_loader(loader, divided))
    assert threading.current_thread() not in threads
    assert all(field.is_pinned() for batch in batches for field in batch[:2])
    parallel_loading.assert_same(list(map(parallel_loading.completed, batches)), expected)


def test_samples_draw_their_own_numbers_on_the_gpu(hvd):
    class OnGpu:
        def __getitem__(self, index):
            return torch.rand(3, device="cuda")

    before = torch.cuda.get_rng_state()
    (batch,) = hvd.parallel_loader(DataLoader(OnGpu(), 8, sampler=range(8)))
    assert len(batch.cpu().unique()) == 24
    assert torch.equal(torch.cuda.get_rng_state(), before)
