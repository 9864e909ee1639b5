"""Asynchronous torch.distributed operations: futures and DDP communication hooks."""

from __future__ import annotations

import math

import pytest
import torch
import torch.distributed as dist
from hora.codecs import TopK
from hora.errors import MismatchError, UsageError
from hora.torch.distributed import compress_gradients
from hora.torch.distributed.collectives import backend_of
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("GPU operations are ordered by streams"),
    pytest.mark.usefixtures("world"),
    pytest.mark.torch_version,
]
QUARTER = TopK(share=0.25, inside_hosts=True)


def first_on_rank_0(hvd, start):
    """Starts on rank 0 first, so that the operation is still pending there when start returns."""
    early = start() if hvd.rank() == 0 else None
    hvd.barrier()
    return early or start()


def start_gathering():
    outputs = [torch.zeros(1) for _ in range(dist.get_world_size())]
    return outputs, dist.all_gather(outputs, torch.ones(1), async_op=True)


def test_outputs_are_ready_once_is_completed():
    outputs, work = start_gathering()
    while not work.is_completed():
        pass
    assert all(outputs)


def test_barrier_completes_earlier_operations(hvd):
    large = torch.ones(1 << 23)
    strided = torch.ones(2, 2).t()
    works = [dist.all_reduce(tensor, async_op=True) for tensor in (large, strided)]
    outputs = start_gathering()[0]
    dist.barrier()
    assert large[-1] == strided[0, 1] == hvd.size() and all(outputs)
    assert all(work.is_completed() for work in works)


def test_a_callback_may_wait_for_another_future(hvd):
    """PyTorch's PowerSGD hook does this."""

    def add_up(tensor):
        return dist.all_reduce(tensor, async_op=True).get_future()

    def twice():
        return add_up(torch.ones(1)).then(lambda done: add_up(done.value()[0]).wait()[0])

    assert first_on_rank_0(hvd, twice).wait() == hvd.size() ** 2


def test_last_error_is_the_error_of_the_last_failed_future(hvd):
    group = dist.new_group()
    assert backend_of(group).last_error is None
    future = dist.all_reduce(torch.ones(1 + hvd.rank()), group=group, async_op=True).get_future()
    with pytest.raises(RuntimeError, match="ranks disagree on shape"):
        future.wait()
    assert isinstance(backend_of(group).last_error, MismatchError)
    assert "ranks disagree on shape" in str(backend_of(group).last_error)
    dist.destroy_process_group(group)


def test_a_future_in_inference_mode(hvd):
    def start():
        return start_gathering()[1].get_future()

    with torch.inference_mode():
        assert all(first_on_rank_0(hvd, start).wait())


def test_pending_recv_does_not_block_other_futures(hvd):
    received = dist.irecv(torch.zeros(1), (hvd.rank() - 1) % hvd.size()).get_future()
    start_gathering()[1].get_future().wait()
    dist.send(torch.ones(1), (hvd.rank() + 1) % hvd.size())
    assert all(received.wait())


def test_the_future_of_a_reduce_scatter_has_this_ranks_part(hvd):
    parts = [torch.ones(rank + 1) for rank in range(hvd.size())]
    work = dist.reduce_scatter(torch.empty(hvd.rank() + 1), parts, async_op=True)
    assert work.get_future().wait()[0].tolist() == [hvd.size()] * (hvd.rank() + 1)
    with pytest.raises(UsageError, match="bool"):
        dist.reduce_scatter(
            torch.ones(1).bool(), [torch.ones(1).bool()] * hvd.size(), dist.ReduceOp.AVG
        )


@pytest.mark.parametrize("static_graph", [False, True])
@pytest.mark.parametrize("inline", [False, True])
def test_ddp_backward_raises_when_a_rank_has_left(static_graph, inline):
    group = dist.new_group()
    backend_of(group)._completions.prefers_inline = inline
    model = DistributedDataParallel(
        nn.Linear(300, 300), process_group=group, static_graph=static_graph
    )
    loss = model(torch.ones(300)).sum()
    dist.barrier()
    if dist.get_rank() == 1:
        backend_of(group)._communicator.leave()
    else:
        with pytest.raises(RuntimeError, match="rank 1 "):
            loss.backward()
    dist.barrier()
    dist.destroy_process_group(group)


class Pair(nn.Module):
    """Two matrices whose gradients equal the inputs of forward."""

    def __init__(self):
        super().__init__()
        self.first, self.second = (nn.Parameter(torch.zeros(64, 64)) for _ in range(2))

    def forward(self, first, second):
        return (self.first * first + self.second * second).sum()


def test_residuals_stay_with_their_parameter_and_follow_the_scale():
    models = nn.ModuleList(DistributedDataParallel(Pair()) for _ in range(2))
    optimizer = torch.optim.SGD(models.parameters(), lr=1.0)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    for model in models:
        compress_gradients(model, QUARTER, scaler)
    for size in [1, math.inf, math.inf] + [0] * 8:
        optimizer.zero_grad()
        scaler.scale(models[0](size, 2 * size) + models[1](3 * size, 4 * size)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert [one.unique().tolist() for one in models.parameters()] == [[-1], [-2], [-3], [-4]]


def test_sparse_and_complex_gradients_are_averaged_uncompressed(hvd):
    size = hvd.size()
    rows = nn.Embedding(size, 1, sparse=True)
    complex_layer = nn.Linear(4, 1, dtype=torch.cfloat)
    inputs = torch.tensor([hvd.rank()]), torch.full((4,), 2 * hvd.rank(), dtype=torch.cfloat)
    for layer, given in zip((rows, complex_layer), inputs, strict=True):
        model = DistributedDataParallel(layer)
        compress_gradients(model, QUARTER)
        model(given).real.sum().backward()
    assert (rows.weight.grad.to_dense() == 1 / size).all()
    assert (complex_layer.weight.grad == size - 1).all()
