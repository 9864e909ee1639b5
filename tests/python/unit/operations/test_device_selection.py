"""GPU selection and device handling, tested without a GPU."""

from __future__ import annotations

import contextlib

import pytest
import torch
from hora import _core
from hora.errors import UsageError
from hora.torch.operations import devices


@pytest.fixture
def gpus(hvd, monkeypatch):
    """Returns a function that makes PyTorch report the given number of GPUs."""
    chosen = []
    of_engine = []

    def choose_device(index):  # the engine's own function needs the CUDA plugin
        if of_engine not in ([], [index]):
            raise UsageError(f"this rank already uses cuda:{of_engine[0]}")
        of_engine[:] = [index]

    monkeypatch.setattr(_core, "choose_device", choose_device)
    monkeypatch.setattr(_core, "chosen_device", lambda: next(iter(of_engine), None))

    def fake_gpus(count, build="13.0"):
        monkeypatch.setattr(torch.version, "cuda", build)
        monkeypatch.setattr(torch.cuda, "is_available", lambda: count > 0)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
        monkeypatch.setattr(torch.cuda, "current_device", lambda: 1)
        monkeypatch.setattr(torch.cuda, "set_device", chosen.append)
        return chosen

    return fake_gpus


@pytest.mark.parametrize("wanted", [2, "cuda:2", torch.device("cuda", 2)])
def test_set_device_sets_the_device_of_hora_and_pytorch(hvd, gpus, wanted):
    chosen = gpus(4)
    assert hvd.set_device(wanted) == torch.device("cuda", 2)
    assert hvd.set_device(wanted) == torch.device("cuda", 2)
    assert _core.chosen_device() == 2
    assert chosen == [torch.device("cuda", 2)] * 2
    assert hvd.device() == torch.device("cuda", 2)
    assert hvd.set_device() == torch.device("cuda", 2)


def test_default_device_follows_the_local_rank(hvd, gpus):
    gpus(4)
    assert hvd.device() == torch.device("cuda", 0)
    assert hvd.set_device() == torch.device("cuda", 0)
    assert _core.chosen_device() == 0


def test_cuda_without_an_index_is_the_current_device(hvd, gpus):
    gpus(2)
    assert hvd.set_device("cuda") == torch.device("cuda", 1)


def test_selecting_the_cpu_does_nothing(hvd, gpus):
    gpus(0)
    assert hvd.set_device() == hvd.set_device("cpu") == hvd.device() == torch.device("cpu")
    assert _core.chosen_device() is None


def test_second_gpu_is_rejected(hvd, gpus):
    chosen = gpus(2)
    hvd.set_device(0)
    with pytest.raises(UsageError, match="already uses cuda:0"):
        hvd.set_device(1)
    assert chosen == [torch.device("cuda", 0)]


@pytest.mark.parametrize("wanted", [1.5, "gpu", True, -1, ["cuda:0"]])
def test_invalid_devices_are_rejected(hvd, gpus, wanted):
    gpus(2)
    with pytest.raises(UsageError, match="set_device"):
        hvd.set_device(wanted)


def test_other_device_types_are_rejected(hvd, gpus):
    gpus(2)
    with pytest.raises(UsageError, match="only the CPU and CUDA devices are supported"):
        hvd.set_device("meta")


def test_missing_gpu_errors_name_the_cause(hvd, gpus):
    gpus(0, build=None)
    with pytest.raises(UsageError, match=r"built without CUDA.*Install a build with CUDA"):
        hvd.set_device(0)
    gpus(0)
    with pytest.raises(UsageError, match=r"finds no GPU.*nvidia-smi"):
        hvd.set_device(0)
    gpus(2)
    with pytest.raises(UsageError, match=r"no cuda:2, only cuda:0 to cuda:1"):
        hvd.set_device(2)


def test_tensors_on_other_devices_are_rejected(hvd):
    with pytest.raises(UsageError, match=r"on meta are not supported.*CPU and CUDA tensors"):
        hvd.allreduce(torch.ones(2, device="meta"))


def test_empty_cache_runs_on_the_given_device(monkeypatch):
    done = []

    @contextlib.contextmanager
    def device(index):
        done.append(index)
        yield
        done.append("back")

    monkeypatch.setattr(torch.cuda, "device", device)
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: done.append("emptied"))
    devices._empty_cache(1)
    assert done == [1, "emptied", "back"]
    devices.record_current_stream(torch.ones(1))  # does nothing for a CPU tensor


def test_internal_tensors_ignore_the_default_device(hvd):
    with torch.device("meta"):
        assert hvd.broadcast_object([1, "two"], 0) == [1, "two"]
        assert hvd.allgather_object({"a": 1}) == [{"a": 1}]
        assert hvd.metric_average(2.0) == 2.0
        averages = hvd.MetricAverager("loss")
        averages.update(loss=3.0)
        assert averages.compute() == {"loss": 3.0}


def test_serialization_records_whether_a_tensor_was_on_a_gpu(hvd):
    from hora.torch.serialization import decode, encode, fill

    text, tensors = encode({"a": torch.arange(3)}, "data")
    data, (spec,) = decode(text)
    assert not spec.on_gpu
    assert fill(data, tensors)["a"] is tensors[0]
