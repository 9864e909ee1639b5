"""Uses ``HORA_COMPRESS`` in unusual orders. Each case is a function, which both ranks run."""

import copy
import gc
import os

import hora.torch as hvd
import torch
import torch.distributed as dist
from hora.torch.distributed.collectives import backend_of
from hora.torch.operations import auto_codec
from hora.torch.operations.codec_policy import residuals_of
from linear_model import gradient, loss_of, new_model
from support.jobs.waiting import wait_until
from torch.nn.parallel import DistributedDataParallel as DDP

dist.init_process_group("gloo")
hvd.init()
RANK = dist.get_rank()


def case(function):
    function()
    print("passed", function.__name__)


def use(codec):
    os.environ["HORA_COMPRESS"] = codec


def ddp():
    model = DDP(torch.nn.Linear(64, 64, bias=False))
    return model, torch.optim.SGD(model.parameters(), lr=1e-3)


def horovod():
    model = torch.nn.Linear(64, 64, bias=False)
    hvd.broadcast_parameters(model.state_dict(), 0)
    return model, hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-3))


def reduce(model, optimizer, *values):
    # The gradient of each pass is its value on rank 1, and 0 on rank 0.
    loss = (model(torch.eye(64)) * values[0] * RANK).sum()
    optimizer.zero_grad()
    loss.backward()
    for value in values[1:]:
        (model(torch.eye(64)) * value * RANK).sum().backward()
    getattr(optimizer, "synchronize", lambda: None)()
    return 2 * next(model.parameters()).grad.T


@case
def pass_or_copy_on_one_rank_does_not_mix_models():
    first = DDP(new_model())
    if RANK == 0:
        copy.deepcopy(first)(torch.ones(256))
    second = DDP(new_model())
    if RANK == 0:
        second(torch.ones(256))
    (first(torch.ones(256)).sum() - second(torch.ones(256)).sum()).backward()
    assert [round(each.module.weight.grad.mean().item(), 2) for each in (first, second)] == [1, -1]


@case
def skipped_bucket():
    net = torch.nn.ModuleList([torch.nn.Linear(600, 600), torch.nn.Linear(600, 600)])
    net.forward = net[0].forward
    model = DDP(
        net, find_unused_parameters=True, skip_all_reduce_unused_params=True, bucket_cap_mb=1
    )
    for size in (1e6, 1, 1):
        model.zero_grad()
        model(size * (1 + RANK) * torch.linspace(0, 1, 600)).sum().backward()
    assert (net[0].weight.grad - 1.5 * torch.linspace(0, 1, 600)).abs().max() < 0.02


@case
def residuals_are_freed_with_the_model():
    gc.collect()
    number = backend_of(dist.group.WORLD).number
    model = DDP(inner := new_model())
    gradient(model)
    assert residuals_of(number, "model.")
    del model
    gc.collect()
    # The completion thread may still refer to the hook.
    wait_until(lambda: not residuals_of(number, "model."), "the residuals to be freed")
    wait_until(lambda: not inner.weight._backward_hooks, "the hooks to be removed")


@case
def clipped_gradient_leaves_no_residual():
    for wrap in (ddp, horovod):
        for outliers in ([0], [5], [5, 6]):
            model, optimizer = wrap()
            for step in range(max(outliers) + 2):
                torch.manual_seed(step)
                value = torch.randn(64, 64) * (1e6 if step in outliers else 1)
                reduced = reduce(model, optimizer, value)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 100)
                optimizer.step()
            assert (reduced - value).abs().max() < 0.1, (wrap, outliers)


@case
def only_an_applied_step_leaves_a_residual():
    use("topk")
    zeros = torch.zeros(64, 64)
    ones = torch.ones(64, 64)
    for wrap, values in ((ddp, [ones]), (ddp, [ones, zeros]), (horovod, [ones])):
        for is_applied in (False, True):
            model, optimizer = wrap()
            for step in range(3):
                reduce(model, optimizer, *values)
                if step < 2 or is_applied:
                    optimizer.step()
            # With accumulation, the residual of the first pass must reach the second.
            assert len(values) == 1 or model.module.weight.grad.count_nonzero() > 60
            assert reduce(model, optimizer, zeros).any() == is_applied, (wrap, len(values))


@case
def auto_measures_once_in_the_constructor():
    use("auto")
    measure = auto_codec._measure
    counts = []

    def favor_the_last(candidates):
        counts.append(len(candidates))
        return [10.0**-index for index, _ in enumerate(measure(candidates))]

    auto_codec._measure = favor_the_last
    model = DDP(new_model())
    assert counts == [2]
    if RANK == 0:
        loss_of(model)
    found = gradient(DDP(new_model()))
    inner, optimizer = horovod()
    reduce(inner, optimizer, torch.ones(64, 64))
    assert counts == [2] and optimizer.compression == hvd.Int8()
    use("int8")
    assert torch.equal(found, gradient(DDP(new_model())))


@case
def model_compiles_as_one_graph():
    torch._dynamo.config.optimize_ddp = "python_reducer"
    model = DDP(new_model())
    torch.compile(model, backend="eager", fullgraph=True)(torch.ones(256) * RANK).sum().backward()
    assert (model.module.weight.grad == 0.5).all()


dist.barrier()
