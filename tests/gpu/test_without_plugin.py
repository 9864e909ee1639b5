"""CUDA tensors in a group that replaces Gloo, if ranks lack hora's CUDA plugin.

The reference is Gloo with CPU tensors. With CUDA tensors, its threads create a context on GPU 0,
which the simulator reports.
"""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from hora.torch.distributed.collectives import backend_of
from hora.torch_patches import replace_gloo
from torch import nn
from torch.distributed import ReduceOp
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.ranks(2)


@pytest.fixture(scope="module", params=["all ranks", "last rank"])
def gloo(group, tmp_path_factory, request):
    """A group of PyTorch's Gloo backend. hora serves the default group in place of Gloo."""
    folder = group.broadcast_object(str(tmp_path_factory.mktemp("store")), 0)
    options = {"rank": group.rank(), "world_size": group.size()}
    replace_gloo.install()
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "all ranks" or group.rank() == group.size() - 1:
            patch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path_factory.mktemp("no_plugins")))
        patch.setenv("HORA_REPLACE_GLOO", "1")
        patch.delenv("HORA_GPU_BACKEND", raising=False)
        dist.init_process_group("gloo", init_method=f"file://{folder}/file", **options)
        with patch.context() as unreplaced:
            unreplaced.setenv("HORA_REPLACE_GLOO", "0")
            reference = dist.new_group(backend="gloo")
        assert backend_of(dist.group.WORLD) is not None and backend_of(reference) is None
        yield reference
        dist.destroy_process_group()


def run_collectives(group, device: str, is_async: bool) -> dict[str, list[torch.Tensor]]:
    """Starts every collective, then waits for all of them. Returns the outputs."""
    rank = group.rank()
    size = group.size()
    options = {"group": group, "async_op": is_async}
    outputs = {}
    works = []

    def new(*shape):
        return (torch.arange(torch.Size(shape).numel()).view(shape).to(device) + rank) * (rank + 1)

    def per_rank(only_on=rank):
        return [new(3) + peer for peer in range(size)] if rank == only_on else None

    def start(function, output, *arguments, label="", **named):
        works.append(function(output, *arguments, **named, **options))
        outputs[function.__name__ + label] = output if isinstance(output, list) else [output]

    start(dist.all_reduce, new(5))
    start(dist.all_reduce, new(3, 4).t(), ReduceOp.MAX, label=" transposed")
    start(dist.all_reduce, new(5), ReduceOp.BXOR, label=" bitwise")
    start(dist.all_reduce, new(0), label=" empty")
    start(dist.all_reduce, new(4, 2).float().to_sparse(1), label=" sparse")
    start(dist.broadcast, new(5), size - 1)
    start(dist.reduce, new(5), 0)
    start(dist.all_gather, per_rank(), new(3))
    start(dist.all_gather_into_tensor, new(3 * size), new(3))
    start(dist.reduce_scatter, new(3), per_rank())
    start(dist.reduce_scatter_tensor, new(3), new(3 * size))
    start(dist.scatter, new(3), per_rank(only_on=1), 1)
    start(dist.all_to_all_single, new(2 * size), new(2 * size))
    uneven = [rank + 1] * size, list(range(1, size + 1))
    start(dist.all_to_all_single, *(new(sum(each)) for each in uneven), *uneven, label=" uneven")
    gathered = per_rank(only_on=1)
    reduced = [new(2), new(3)]
    wholes = [new(size), new(size)]
    works.append(dist.gather(new(3), gathered, 1, **options))
    works.append(group.allreduce_coalesced(reduced))
    works.append(group.allgather_into_tensor_coalesced(wholes, [new(1), new(1) + 1]))
    for work in filter(None, works):
        work.wait()
    if rank != 0:
        del outputs["reduce"]  # undefined on Gloo
    return outputs | {"gather": gathered or [], "reduced": reduced, "wholes": wholes}


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("is_async", [False, True])
def test_collectives_equal_those_of_gloo(gloo, is_async):
    with torch.cuda.stream(torch.cuda.Stream()):
        outputs = run_collectives(dist.group.WORLD, "cuda", is_async)
        actual = {name: [(each * 1).cpu() for each in outputs[name]] for name in outputs}
    torch.testing.assert_close(actual, run_collectives(gloo, "cpu", is_async), rtol=0, atol=0)


@pytest.mark.parametrize("uses_future", [False, True])
def test_waiting_orders_another_stream_after_the_result(gloo, uses_future):
    def result_on(group, device):
        with torch.cuda.stream(torch.cuda.Stream()):
            values = torch.ones(4, device=device) * (group.rank() + 1)
            work = dist.all_reduce(values, group=group, async_op=True)
        with torch.cuda.stream(torch.cuda.Stream()):
            if uses_future:
                return work.get_future().then(lambda done: done.value()[0] + 1).wait().tolist()
            work.wait()
            return (values + 1).tolist()

    assert result_on(dist.group.WORLD, "cuda") == result_on(gloo, "cpu")


def test_collective_sees_the_result_of_a_pending_one(gloo):
    values = torch.ones(4, device="cuda")
    dist.all_reduce(values, async_op=True)
    with torch.cuda.stream(torch.cuda.Stream()):
        dist.all_reduce(values[1:], async_op=True).wait()
        assert values.tolist() == [gloo.size()] + [gloo.size() ** 2] * 3


def test_messages_and_subgroups(gloo):
    rank, size = gloo.rank(), gloo.size()
    subgroup = dist.new_group()
    received = torch.zeros(1, device="cuda")
    sending = dist.isend(received + rank, (rank + 1) % size)
    dist.recv(received, (rank - 1) % size)
    sending.wait()
    assert received.item() == (rank - 1) % size
    dist.all_reduce(received, group=subgroup)
    assert received.item() == sum(range(size))
    dist.destroy_process_group(subgroup)


def test_ddp_equals_gloo(gloo):
    def train_on(group, device):
        torch.manual_seed(gloo.rank())
        layers = nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 2)
        model = DistributedDataParallel(
            nn.Sequential(*layers).to(device),
            process_group=group,
            bucket_cap_mb=1e-4,
            find_unused_parameters=True,
        )
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.randn(4, 6).to(device)).square().mean().backward()
            optimizer.step()
        return {name: value.cpu() for name, value in model.state_dict().items()}

    with torch.cuda.stream(torch.cuda.Stream()):
        torch.testing.assert_close(train_on(dist.group.WORLD, "cuda"), train_on(gloo, "cpu"))
