"""CUDA tensors in the bindings, on simulated devices: stream order, lifetimes and results."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace

import pytest
import simulated_gpu
import torch
from hora import _core
from hora.errors import InternalError, ResourceError, UsageError
from hora.torch.operations import tensors
from simulated_gpu import GpuTensor

pytestmark = pytest.mark.any_backend


@pytest.fixture(params=["attributes", "dlpack"])
def tensor(gpu, request):
    """A tensor class that the engine reads either by attributes or by DLPack."""
    plain = simulated_gpu.plain_class(gpu)
    return GpuTensor if request.param == "attributes" else plain


def start(kind, name, tensor, output=None, **options):
    output = tensor if output is None else output
    options = _core.Options(kind, **options)
    return _core.submit(name, tensor, output, options, isinstance(tensor, list))


def ranks_sum(hvd):
    return sum(range(1, hvd.size() + 1))


def submit_until(gone, hvd):
    """Runs operations, each of which frees completed tensors, until ``gone()`` on all ranks."""
    return any(hvd.allreduce(torch.tensor(gone()), op=hvd.Min) for _ in range(1000))


def test_missing_cuda_plugin_is_reported(hvd, tmp_path, monkeypatch):
    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
    hvd.shutdown()
    hvd.init()
    try:
        with pytest.raises(ResourceError, match=r"there is no .*hora_cuda\.so: .* without nvcc"):
            _core.choose_device(0)
        with pytest.raises(ResourceError, match=r"allreduce 'none': .*Install CUDA"):
            start(_core.ALLREDUCE, "none", GpuTensor(torch.ones(2)))
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()
    finally:
        monkeypatch.undo()
        hvd.shutdown()
        hvd.init()


def test_a_rank_has_one_gpu(hvd, gpu):
    _core.choose_device(0)
    _core.choose_device(0)
    assert _core.chosen_device() == 0
    with pytest.raises(UsageError, match=r"already uses cuda:0 and cannot also use cuda:1"):
        _core.choose_device(1)
    with pytest.raises(UsageError, match=r"there is no cuda:7"):
        _core.choose_device(7)
    with pytest.raises(UsageError, match=r"allreduce 'elsewhere': .*already uses cuda:0"):
        start(_core.ALLREDUCE, "elsewhere", GpuTensor(torch.ones(2), device=1))


def test_operation_runs_after_earlier_stream_work(hvd, gpu, tensor):
    stream = gpu.current()
    gpu.hold(stream)
    operand = tensor(torch.zeros(100))
    handle = start(_core.ALLREDUCE, "order", operand)
    assert not handle.done()
    assert not (gpu.is_staged and handle.completed())
    operand.values.fill_(hvd.rank() + 1)  # as a kernel on the stream would, before the event
    gpu.release(stream)
    handle.wait()
    gpu.synchronize()
    assert handle.done()
    assert torch.equal(operand.values, torch.full((100,), float(ranks_sum(hvd))))


def test_waiting_orders_the_current_stream_and_not_the_host(hvd, gpu, tensor):
    operand = tensor(torch.full((1000,), 1.0))
    handle = start(_core.ALLREDUCE, "elsewhere", operand)
    before = gpu.use(gpu.new_stream())
    gpu.hold(gpu.current())
    handle.wait()  # returns although the stream is held
    assert operand in gpu.recorded
    gpu.release(gpu.current())
    gpu.synchronize()
    assert torch.equal(operand.values, torch.full((1000,), float(hvd.size())))
    gpu.use(before)
    handle.wait()  # again, on the first stream
    gpu.synchronize()


def test_one_event_for_a_group(hvd, gpu):
    group = [GpuTensor(torch.full((4,), float(i))) for i in range(5)]
    before = gpu.asked
    handle = start(_core.ALLREDUCE, "group", group)
    assert gpu.asked == before + 1
    handle.wait()
    gpu.synchronize()
    for i, operand in enumerate(group):
        assert torch.equal(operand.values, torch.full((4,), float(i * hvd.size())))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("codec", ["Int4", "TopK"])
def test_codecs_match_the_cpu(hvd, gpu, codec):
    """Codec blocks do not span tensors, and residuals carry over to the next step."""
    terms = getattr(hvd, codec)(inside_hosts=True).terms
    random = torch.Generator().manual_seed(hvd.rank())
    for _ in range(3):
        values = [scale * torch.randn(5003, generator=random) for scale in (1e3, 1e-3, 1)]
        group = [GpuTensor(one.clone()) for one in values]
        start(_core.ALLREDUCE, f"{codec} there", group, compression=terms).wait()
        start(_core.ALLREDUCE, f"{codec} here", values, compression=terms).wait()
        gpu.synchronize()
        assert torch.equal(torch.cat([one.values for one in group]), torch.cat(values))


@pytest.mark.ranks(2)
def test_residuals_cover_a_tensor_staged_in_chunks(hvd, gpu):
    terms = hvd.TopK(share=0.5, inside_hosts=True).terms
    values = 1 + torch.arange(3 << 19).float() % 7
    steps = GpuTensor(values.clone()), GpuTensor(torch.zeros_like(values))
    for operand in steps:
        start(_core.ALLREDUCE, "in pieces", operand, compression=terms).wait()
    gpu.synchronize()
    assert steps[1].values.any()
    assert torch.equal(steps[0].values + steps[1].values, hvd.size() * values)


def test_operands_are_released_after_wait(hvd, gpu, tensor):
    operand = tensor(torch.ones(10))
    dropped = weakref.ref(operand)
    # the output stays alive
    handle = start(_core.ALLREDUCE, "kept", operand, tensor(torch.ones(10)))
    del operand
    gc.collect()
    assert dropped() is not None
    handle.wait()
    gc.collect()
    assert dropped() is None


def test_operands_are_released_after_a_wait_on_another_stream(hvd, gpu, tensor):
    operand = tensor(torch.ones(10))
    dropped = weakref.ref(operand)
    handle = start(_core.ALLREDUCE, "kept", operand)
    before = gpu.use(gpu.new_stream())
    handle.wait()
    gpu.recorded.clear()
    del operand, handle
    gpu.use(before)
    assert submit_until(lambda: dropped() is None, hvd)


def test_operands_outlive_a_handle_that_is_dropped(hvd, gpu, tensor):
    stream = gpu.current()
    gpu.hold(stream)
    values = torch.ones(10)
    operand = tensor(values)
    dropped = weakref.ref(operand)
    handle = start(_core.ALLREDUCE, "dropped", operand)
    del operand, handle
    gc.collect()
    assert dropped() is not None
    gpu.release(stream)
    assert submit_until(lambda: dropped() is None, hvd)
    gpu.synchronize()
    assert torch.equal(values, torch.full((10,), float(hvd.size())))


def test_gathered_rows_use_the_allocator_callback(hvd, gpu, tensor):
    rank, size = hvd.rank(), hvd.size()
    operand = tensor(torch.full((rank + 1, 3), float(rank)))
    handle = _core.submit("rows", operand, None, _core.Options(_core.ALLGATHER))
    handle.wait()
    (gathered,) = handle.gathered()
    gpu.synchronize()
    assert gathered.first_dims == list(range(1, size + 1))
    ((device, nbytes, stream),) = gpu.allocated
    assert (device, nbytes) == (0, gathered.nbytes)
    assert stream not in (0, gpu.current())
    expected = torch.cat([torch.full((r + 1, 3), float(r)) for r in range(size)])
    assert torch.equal(gathered.memory.values.view(torch.float32).view(-1, 3), expected)
    assert gathered.__dlpack_device__() == (2, 0)
    memory = weakref.ref(gathered.memory)
    del gathered, handle
    gc.collect()
    assert memory() is None


def test_alltoall(hvd, gpu, tensor):
    rank, size = hvd.rank(), hvd.size()
    splits = [rank + 1] * size
    operand = tensor(torch.full((sum(splits), 2), rank, dtype=torch.int64))
    options = _core.Options(_core.ALLTOALL, splits=splits)
    handle = _core.submit("exchange", operand, None, options)
    handle.wait()
    (gathered,) = handle.gathered()
    gpu.synchronize()
    expected = torch.cat([torch.full((r + 1, 2), r) for r in range(size)])
    assert torch.equal(gathered.memory.values.view(torch.int64).view(-1, 2), expected)


def test_broadcast_and_reducescatter(hvd, gpu, tensor):
    operand = tensor(torch.full((6,), hvd.rank(), dtype=torch.int32))
    last = _core.Options(_core.BROADCAST, root_rank=hvd.size() - 1)
    _core.run("root", operand, operand, last)
    gpu.synchronize()
    assert torch.equal(operand.values, torch.full((6,), hvd.size() - 1, dtype=torch.int32))
    rows, remainder = divmod(6, hvd.size())
    share = tensor(torch.zeros(rows + (hvd.rank() < remainder)))
    _core.run("share", tensor(torch.ones(6)), share, _core.Options(_core.REDUCESCATTER))
    gpu.synchronize()
    assert torch.equal(share.values, torch.full_like(share.values, float(hvd.size())))


def test_devices_do_not_mix_within_an_operation(hvd, gpu):
    with pytest.raises(UsageError, match=r"mixed"):
        start(_core.ALLREDUCE, "mixed", [GpuTensor(torch.ones(2)), torch.ones(2)])
    with pytest.raises(UsageError, match=r"mixed"):
        start(_core.ALLREDUCE, "mixed", torch.ones(2), GpuTensor(torch.ones(2)))


@pytest.mark.parametrize("early", [True, False])
def test_gradients(hvd, gpu, early):
    plain = simulated_gpu.plain_class(gpu)
    callbacks = []
    collector = _core.GradientCollector(
        _core.SUM, 1.0, 1.0, 0, 1, callbacks.append, callbacks.append, callbacks.append
    )
    collector.early = early
    parameters = [SimpleNamespace(grad=None) for _ in range(20)]
    for index, parameter in enumerate(parameters):
        collector.add(parameter, True)
        collector.set_key(index, f"device.gradient.{index}")
    stream = gpu.current()
    gpu.hold(stream)
    for index, parameter in enumerate(parameters):
        parameter.grad = plain(torch.zeros(7))
        collector.hook(index)(parameter)
        parameter.grad.values.fill_(index)  # on the stream, before the event
    gpu.release(stream)
    assert collector.submit() == len(parameters)
    collector.wait()
    assert callbacks == []
    assert collector.failures() == []
    collector.forget()
    gpu.synchronize()
    for index, parameter in enumerate(parameters):
        assert torch.equal(parameter.grad.values, torch.full((7,), float(index * hvd.size())))


@pytest.fixture
def on_gpu(gpu):
    """A torch.Tensor subclass that reports a CUDA device but computes on the CPU."""
    made = simulated_gpu.torch_class(gpu)
    _core.set_tensor_types(made, *tensors.PLAIN_TYPES)
    yield made
    _core.set_tensor_types(*tensors.PLAIN_TYPES)


@pytest.mark.parametrize("grouped", [False, True])
def test_allreduce_api_on_cuda_tensors(hvd, gpu, on_gpu, grouped):
    size = hvd.size()

    def ones():
        return (
            [on_gpu(torch.ones(2, 3)), on_gpu(torch.ones(5))] if grouped else on_gpu(torch.ones(4))
        )

    def check(tensors):
        for each in tensors if grouped else [tensors]:
            assert each.is_cuda
            assert torch.equal(each.values, torch.full(each.shape, float(size)))

    op_name = "grouped_allreduce" if grouped else "allreduce"
    for suffix, name in (("", "a"), ("_", None), ("_async", None), ("_async_", "b")):
        result = getattr(hvd, op_name + suffix)(ones(), name=name, op=hvd.Sum)
        result = result.wait() if "async" in suffix else result
        gpu.synchronize()
        check(result)


def test_other_operations_on_cuda_tensors(hvd, gpu, on_gpu):
    rank, size = hvd.rank(), hvd.size()
    tensor = on_gpu(torch.full((3,), float(rank)))
    assert hvd.broadcast_(tensor, size - 1) is tensor
    gpu.synchronize()
    assert torch.equal(tensor.values, torch.full((3,), float(size - 1)))
    share = hvd.reducescatter(on_gpu(torch.ones(size * 2)), op=hvd.Sum)
    gpu.synchronize()
    assert torch.equal(share.values, torch.full((2,), float(size)))
    hvd.broadcast_parameters([("w", tensor), ("b", on_gpu(torch.ones(2)))], root_rank=0)
    handle = hvd.allreduce_async_(on_gpu(torch.ones(2)), op=hvd.Sum)
    hvd.synchronize(handle)
    gpu.synchronize()
    assert hvd.poll(handle)


def test_lost_device_fails_the_operation(hvd, gpu, tensor):
    operand = tensor(torch.ones(3))
    gone = weakref.ref(operand)
    gpu.lose_after(1)
    with pytest.raises(InternalError, match=r"allreduce 'lost': .*cannot use the device any more"):
        start(_core.ALLREDUCE, "lost", operand)
    gpu.lose_after(0)
    del operand
    assert gone() is None
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


def test_shutdown_with_an_operation_in_flight(hvd, gpu):
    stream = gpu.current()
    gpu.hold(stream)
    operand = GpuTensor(torch.ones(4, 4))
    handle = _core.submit("last", operand, None, _core.Options(_core.ALLGATHER))
    gpu.release(stream)
    hvd.shutdown()
    assert handle.completed()
    hvd.init()
    _core.set_cuda_callbacks(gpu.current, gpu.allocate, gpu.record)


@pytest.mark.ranks(2)
def test_engine_empties_the_pytorch_cache_when_out_of_memory(hvd, gpu):
    """A joined rank has no tensor, so the engine must allocate device memory itself."""
    asked = []

    def empty_cache(device):
        asked.append(device)
        gpu.limit_memory((1 << 64) - 1)

    _core.set_cuda_callbacks(gpu.current, gpu.allocate, gpu.record, empty_cache)
    try:
        if hvd.rank() != 0:
            gpu.limit_memory(64)
        else:
            operand = GpuTensor(torch.ones(100_000))
            start(_core.ALLREDUCE, "short", operand).wait()
            gpu.synchronize()
            assert torch.equal(operand.values, torch.ones(100_000))
        hvd.join()
        assert asked == ([] if hvd.rank() == 0 else [_core.chosen_device()])
    finally:
        gpu.limit_memory((1 << 64) - 1)
        _core.set_cuda_callbacks(gpu.current, gpu.allocate, gpu.record)
