"""No training loop makes the host wait for the GPU once per gradient."""

from __future__ import annotations

import pytest
import torch
from hora import _core
from hora.membership.secret_file import read_secret
from hora.torch.operations import race_check
from hora.torch.operations.residual_guard import ResidualGuard
from hora.torch.operations.tensor_lists import are_zero
from hora.torch.optimizer.reducer.pruning_masks import PruningMasks
from torch import nn
from torch.nn.utils import prune

pytestmark = pytest.mark.ranks(2)


def network(layers: int, device: str = "cuda") -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(layers))).to(device)


def backward(model: nn.Module) -> None:
    sum(each.square().sum() for each in model.parameters()).backward()


def wrap(hvd, model: nn.Module, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return hvd.DistributedOptimizer(optimizer, check_replicas=False, **options)


def prune_weights(model: nn.Sequential) -> nn.Sequential:
    for layer in model:
        prune.custom_from_mask(layer, "weight", layer.weight > 0)
    return model


def zero_after_synchronize(model, optimizer) -> None:
    optimizer.synchronize()
    model.zero_grad(set_to_none=False)
    backward(model)


def scale_after_synchronize(model, optimizer) -> None:
    optimizer.synchronize()
    for parameter in model.parameters():
        parameter.grad.mul_(0.5)
    backward(model)


def count_waits(simulator, function, *arguments) -> int:
    before = simulator.count_work()
    function(*arguments)
    return (simulator.count_work() - before)["host_waits"]


def test_sum_and_mean_of_a_wrapped_loader_do_not_wait(hvd, simulator):
    def record(values):
        results.append((loader.sum((values > 2).sum()), loader.mean(values.half().mean())))

    batches, results = [range(8), range(8), range(5), [4]], []
    loader = hvd.wrap_loader(torch.utils.data.DataLoader(range(8), batch_sampler=batches))
    waits = [count_waits(simulator, record, batch.cuda()) for batch in loader]
    assert waits[1:] == [0, 0, 0]  # the first call may create a communicator
    assert all(each.is_cuda for pair in results for each in pair)
    assert [(a.item(), b.item()) for a, b in results] == [(5, 3.5), (5, 3.5), (2, 2), (1, 4)]


def test_results_with_a_gradient_and_a_count_do_not_wait(hvd, simulator):
    def backward_of(values):
        outputs, mask = model(values)[:, 0], values[:, 0] > 5
        mean = loader.mean((outputs * mask).sum() / mask.sum(), mask.sum(), with_grad=True)
        loss = mean + loader.sum(outputs.sum(), with_grad=True)
        gradients.append(torch.autograd.grad(loss, model.weight)[0])

    model, gradients = torch.nn.Linear(1, 1, device="cuda"), []
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    loader = torch.utils.data.DataLoader(torch.arange(8.0)[:, None], batch_sampler=[range(8)] * 3)
    loader = hvd.wrap_loader(loader, optimizer)
    waits = [count_waits(simulator, backward_of, batch.cuda()) for batch in loader]
    assert waits[1:] == [0, 0]
    assert hvd.allreduce(gradients[-1]).item() == 6.5 + 28


# What each loop does between backward() and step().
LOOPS = {
    "zeroed results": zero_after_synchronize,
    "scaled results": scale_after_synchronize,
    "discarded pass": lambda model, _: model.zero_grad(set_to_none=False),
    "PowerSGD": lambda *_: None,
    "pruning": lambda *_: None,
}


@pytest.mark.parametrize("loop", LOOPS)
def test_waits_of_a_step_do_not_grow_with_the_gradients(hvd, simulator, loop):
    def step(model, optimizer) -> None:
        optimizer.zero_grad()
        backward(model)
        LOOPS[loop](model, optimizer)
        optimizer.step()

    waits = []
    for model in network(2), network(6):
        optimizer = wrap(
            hvd,
            model,
            overlap=False if loop == "discarded pass" else None,
            algorithm=hvd.PowerSGD(rank=1) if loop == "PowerSGD" else None,
            pruned=prune_weights(model) if loop == "pruning" else None,
        )
        step(model, optimizer)
        waits.append(count_waits(simulator, step, model, optimizer))
    assert waits[0] == waits[1] <= (2 if loop == "PowerSGD" else 1)


def waits_of_second_step(simulator, model, optimizer) -> int:
    def step() -> None:
        optimizer.zero_grad()
        backward(model)
        optimizer.step()

    step()
    return count_waits(simulator, step)


@pytest.fixture
def server(hvd, tmp_path, monkeypatch):
    path = tmp_path / "secret"
    path.touch(mode=0o600)
    path.write_text("ab" * 32)
    secret = read_secret(path)
    own = _core.ParameterServer("127.0.0.1:0", secret.job_id, bytes.fromhex(secret.key))
    monkeypatch.setenv("HORA_SERVERS", hvd.broadcast_object(own.address))
    monkeypatch.setenv("HORA_SECRET_FILE", str(path))
    yield
    hvd.barrier()
    own.close()


@pytest.mark.parametrize(("push", "waits"), [("grad", 2), ("delta", 4)])
def test_parameter_server_copies_all_tensors_together(hvd, simulator, server, push, waits):
    model = network(6)
    optimizer = wrap(hvd, model, algorithm=hvd.ParameterServer(push=push))
    assert waits_of_second_step(simulator, model, optimizer) == waits
    assert count_waits(simulator, optimizer.flush) == 2
    for actual, initial in zip(model.parameters(), network(6).parameters(), strict=True):
        torch.testing.assert_close(actual, initial * 0.8**2)


@pytest.fixture
def checked_tensors(monkeypatch):
    monkeypatch.setattr(race_check, "ENABLED", True)
    monkeypatch.setattr(race_check, "submit", race_check._submit)


def test_race_check_waits_before_and_after_a_bucket(hvd, simulator, checked_tensors):
    model = network(6)
    assert waits_of_second_step(simulator, model, wrap(hvd, model)) == 2


def test_race_check_finds_one_faulty_tensor_of_a_group(hvd, checked_tensors):
    tensors = [torch.ones(4, device="cuda") for _ in range(3)]
    tensors[1][2] = torch.inf
    with pytest.warns(RuntimeWarning, match=r"contributes inf at index \[2\]"):
        handle = hvd.grouped_allreduce_async_(tensors)
    tensors[2][0] = 5
    with pytest.raises(hvd.UsageError, match="was modified during the operation"):
        handle.wait()


@pytest.mark.parametrize("assigns", [False, True])
def test_sparse_gradients_wait_only_in_coalesce(hvd, simulator, assigns):
    model = nn.ParameterList(torch.zeros(hvd.size(), 2, device="cuda") for _ in range(6))
    optimizer = wrap(hvd, model)
    rows = torch.tensor([hvd.rank()] * 2, device="cuda")

    def step() -> None:
        optimizer.zero_grad()
        sum(nn.functional.embedding(rows, each, sparse=True).sum() for each in model).backward()
        optimizer.synchronize()
        for parameter in model if assigns else ():
            parameter.grad = parameter.grad.clone()
        with optimizer.skip_synchronize():
            optimizer.step()

    step()
    waits = count_waits(simulator, step)
    per_coalesce = count_waits(simulator, torch.cat([model[0].grad] * 2).coalesce)
    assert waits == 2 * len(model) * per_coalesce + assigns
    for parameter in model:
        torch.testing.assert_close(parameter, torch.full_like(parameter, -0.4 / hvd.size()))


def test_sparse_tensors_with_different_shapes_get_an_error(hvd):
    with pytest.raises(hvd.MismatchError, match="shape"):
        hvd.allreduce(torch.ones(2 + hvd.rank(), 2).to_sparse(1).cuda())


def test_waits_of_the_first_step_do_not_grow_with_the_parameters(hvd, simulator):
    hvd.allreduce(torch.ones(1, device="cuda"))  # creates the communicator
    model = nn.ParameterList(torch.ones(4, device="cuda") for _ in range(20))
    assert count_waits(simulator, wrap(hvd, model).step) < 10


def test_residual_guard_reads_all_parameters_together(simulator):
    model = network(6)
    guard = ResidualGuard(model.parameters())
    assert count_waits(simulator, backward, model) == 1
    guard.observe(parameter.grad for parameter in model.parameters())
    assert count_waits(simulator, guard.poll) == 1


def test_pruned_gradients_are_averaged(hvd):
    model = prune_weights(network(1))
    optimizer = wrap(hvd, model, pruned=model)
    values = torch.arange(64.0, device="cuda").view(8, 8)
    model[0].weight.backward(values * hvd.rank())
    optimizer.synchronize()
    expected = values * model[0].weight_mask * (hvd.size() - 1) / 2
    torch.testing.assert_close(model[0].weight_orig.grad, expected)


def test_selecting_unpruned_values_needs_memory_only_for_them():
    layer = nn.Linear(128, 128).cuda()
    mask = torch.arange(128 * 128, device="cuda").view(128, 128) % 16 == 0
    prune.custom_from_mask(layer, "weight", mask)
    unpruned = PruningMasks(layer).get(layer.weight_orig)
    gradient = layer.weight_orig.detach().T
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    values = unpruned.select(gradient)
    assert torch.cuda.max_memory_allocated() - before < 0.25 * gradient.nbytes
    assert torch.equal(values[0], gradient[mask])


def test_only_zeros_count_as_zero():
    rows = [], [0.0, -0.0], [0.0, 1e-30], [1.0, -1.0], [0.0, torch.nan]
    dtypes = torch.float32, torch.bfloat16, torch.complex64
    tensors = [torch.tensor(row, dtype=dtype) for row in rows for dtype in dtypes]
    assert are_zero([each.cuda() for each in tensors]) == [not each.any() for each in tensors]


@pytest.mark.parametrize("call", ["wrap_optimizer", "DistributedOptimizer"])
@pytest.mark.parametrize("compression", ["bf16", "fp16"])
def test_16_bit_compression_with_a_scaler_never_waits(hvd, simulator, call, compression):
    model = network(2)
    optimizer = getattr(hvd, call)(
        torch.optim.AdamW(model.parameters(), fused=True),
        model if call == "wrap_optimizer" else None,
        compression=getattr(hvd.Compression, compression),
        check_replicas=False,
    )
    optimizer.set_weight(1 + hvd.rank())
    scaler = torch.amp.GradScaler(init_scale=16.0)

    def step() -> None:
        optimizer.zero_grad()
        scaler.scale(model(torch.ones(8, device="cuda")).sum()).backward()
        scaler.step(optimizer)
        scaler.update()

    step()
    assert [count_waits(simulator, step) for _ in range(2)] == [0, 0]


def test_rank_with_non_finite_running_statistics_is_ignored_without_a_wait(hvd, simulator):
    layers = [nn.BatchNorm1d(8, affine=False, dtype=x) for x in (torch.float32, torch.float64)]
    model = nn.ModuleList([network(1), *layers]).cuda()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    optimizer = hvd.wrap_optimizer(optimizer, model, check_replicas=False)
    scaler = torch.amp.GradScaler(init_scale=16.0)

    def step() -> None:
        optimizer.zero_grad()
        scaler.scale(model[0](torch.ones(8, device="cuda")).sum()).backward()
        for layer in layers:
            layer.running_mean.fill_(torch.nan if hvd.rank() == 0 else 3)
        scaler.step(optimizer)
        scaler.update()

    step()
    assert count_waits(simulator, step) == 0
    assert [layer.running_mean.tolist() for layer in layers] == [[3] * 8] * 2
