"""Multi-rank tests of the ParameterServer strategy."""

from __future__ import annotations

import math
from functools import partial
from itertools import pairwise

import pytest
import torch
from hora.errors import MismatchError, UsageError
from support.operations.rank_values import same_bits, seeded
from torch import nn

pytestmark = pytest.mark.usefixtures("servers")


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.01, momentum=0.9, weight_decay=1e-3)


def adam(parameters):
    return torch.optim.Adam(parameters, lr=1e-3, eps=1e-3)


def adamw(parameters):
    return torch.optim.AdamW(parameters, lr=1e-3, eps=1e-3)


class Training:
    """A small network that trains on this rank's data."""

    def __init__(self, hvd, make, algorithm, **options):
        torch.manual_seed(0)
        sizes = 16, 64, 64, 2
        layers = [
            process_set for pair in pairwise(sizes) for process_set in (nn.Linear(*pair), nn.Tanh())
        ]
        self.model = nn.Sequential(*layers[:-1])
        named = self.model.named_parameters()
        made = make(self.model.parameters())
        self.optimizer = hvd.DistributedOptimizer(made, named, algorithm=algorithm, **options)
        self.data = seeded(hvd.rank())

    def loss(self):
        inputs = torch.randn(4, 16, generator=self.data)
        return (self.model(inputs) - inputs[:, :2]).square().mean()

    def run(self, steps, passes=1):
        for _ in range(steps):
            self.optimizer.zero_grad()
            for _ in range(passes):
                self.loss().backward()
            self.optimizer.step()
        return self.parameters()

    def parameters(self):
        return torch.cat([each.detach().flatten() for each in self.model.parameters()])


@pytest.mark.depends_on_size
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (sgd, {"servers": 1}),
        (sgd, {"servers": 2}),
        (sgd, {"servers": 3}),
        (sgd, {"push": "delta"}),
        (adam, {}),
        (adamw, {}),
    ],
)
def test_synchronous_servers_match_allreduce(hvd, make, options):
    expected = Training(hvd, make, hvd.AllReduce()).run(50)
    actual = Training(hvd, make, hvd.ParameterServer(**options)).run(50)
    assert (actual - expected).abs().max() <= 1e-6
    assert same_bits(hvd.broadcast(actual, 0), actual)


def test_accumulated_gradients_match_allreduce(hvd):
    options = {"backward_passes_per_step": 3}
    expected = Training(hvd, sgd, hvd.AllReduce(), **options).run(5, passes=3)
    actual = Training(hvd, sgd, hvd.ParameterServer(), **options).run(5, passes=3)
    assert (actual - expected).abs().max() <= 1e-6


@pytest.mark.parametrize("push", ["grad", "delta"])
def test_compressed_pushes_converge(hvd, push):
    """Error feedback sends the residual later, so training reaches the same optimum."""
    always = {"min_numel": 1, "inside_hosts": True}
    actual = {}
    for codec in (None, hvd.Int8(**always), hvd.TopK(share=0.3, **always)):
        torch.manual_seed(0)
        weight = torch.nn.Parameter(torch.zeros(40, 30))
        target = torch.randn(40, 30)
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD([weight], lr=0.1),
            algorithm=hvd.ParameterServer(push=push),
            compression=codec,
        )
        for _ in range(100):
            weight.grad = weight.detach() - target * (1 + hvd.rank())
            optimizer.step()
        actual[type(codec).__name__] = weight.detach().clone()
    mean = target * (1 + hvd.size()) / 2
    for name, difference in {"NoneType": 1e-3, "Int8": 1e-3, "TopK": 0.1}.items():
        assert (actual[name] - mean).abs().max() <= difference * mean.abs().max(), name
    assert not torch.equal(actual["Int8"], actual["NoneType"])


def make_optimizer(hvd, weight, **options):
    algorithm = hvd.ParameterServer(**options)
    return hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), algorithm=algorithm)


def step(optimizer, weight, gradient=-1.0):
    weight.grad = torch.full_like(weight, gradient)
    optimizer.step()


@pytest.mark.depends_on_size
@pytest.mark.parametrize("push", ["grad", "delta"])
@pytest.mark.parametrize("staleness", [0, 2, math.inf])
def test_every_step_counts_once(hvd, push, staleness):
    """Ranks may take different numbers of steps: a rank that has finished blocks no other."""
    weight = nn.Parameter(torch.zeros(100_000))
    optimizer = make_optimizer(hvd, weight, push=push, staleness=staleness, damp=False)
    for _ in range(10):
        step(optimizer, weight)
    hvd.barrier()
    optimizer.flush()
    torch.testing.assert_close(weight.detach(), torch.full_like(weight, 10))
    for _ in range(4 * hvd.rank()):
        step(optimizer, weight)
    optimizer.flush()
    assert same_bits(hvd.broadcast(weight.detach(), 0), weight.detach())
    assert optimizer._strategy._client._client.staleness <= staleness


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_pushes_are_weighted(hvd):
    weight = nn.Parameter(torch.zeros(3))
    optimizer = make_optimizer(hvd, weight)
    optimizer.set_weight(hvd.rank())  # rank 0 has no data
    step(optimizer, weight, math.nan if hvd.rank() == 0 else -hvd.rank())
    ranks = range(1, hvd.size())
    expected = sum(rank * rank for rank in ranks) / sum(ranks)
    torch.testing.assert_close(weight.detach(), torch.full((3,), expected))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("push", ["grad", "delta"])
def test_overflowed_gradients_are_left_out(hvd, push):
    """The gradients of the other ranks are unscaled and applied."""
    weight = nn.Parameter(torch.ones(3))
    optimizer = make_optimizer(hvd, weight, push=push)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (3 + hvd.rank()))
    factor = math.inf if hvd.rank() == 0 else 0.5
    scaler.scale((weight * factor).sum()).backward()
    scaler.step(optimizer)
    scaler.update()
    fraction = 1 if push == "grad" else (hvd.size() - 1) / hvd.size()  # rank 0 pushes a zero delta
    torch.testing.assert_close(weight.detach(), torch.full((3,), 1 - 0.5 * fraction))


@pytest.mark.parametrize("make", [sgd, adam])
def test_state_dict_includes_the_servers_state(hvd, make):
    training = Training(hvd, make, hvd.ParameterServer(servers=2))
    training.run(5)
    state = training.optimizer.state_dict()
    model = training.model.state_dict()
    model = {name: value.clone() for name, value in model.items()}
    expected = training.run(5)
    resumed = Training(hvd, make, hvd.ParameterServer(servers=1))
    resumed.model.load_state_dict(model)
    resumed.optimizer.load_state_dict(state)
    resumed.data = seeded(hvd.rank())
    for _ in range(5):
        resumed.loss()
    assert (resumed.run(5) - expected).abs().max() <= 1e-6


def test_reloading_keeps_the_lineage_by_which_servers_free_old_groups(hvd):
    def next_group(training):
        training.optimizer.load_state_dict(training.optimizer.state_dict())
        training.run(1)
        return divmod(training.optimizer._strategy._client.group, 1 << 32)

    training, other = (Training(hvd, adam, hvd.ParameterServer()) for _ in range(2))
    first, second = next_group(training), next_group(training)
    assert first != second
    assert first[0] == second[0] != next_group(other)[0]


@pytest.mark.parametrize("algorithm", ["ParameterServer", "PowerSGD"])
def test_closure_is_called_before_gradients_are_used(hvd, algorithm):
    algorithm = getattr(hvd, algorithm)()
    expected = Training(hvd, sgd, algorithm).run(3)
    training = Training(hvd, sgd, algorithm)

    def closure():
        training.optimizer.zero_grad()
        loss = training.loss()
        loss.backward()
        return loss

    for _ in range(3):
        assert training.optimizer.step(closure).item() > 0
    torch.testing.assert_close(training.parameters(), expected)


@pytest.mark.ranks(3)
def test_ranks_outside_the_process_set_step_locally(hvd):
    process_set = hvd.add_process_set([0, 2])
    weight = nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([weight], lr=1.0), algorithm=hvd.ParameterServer(), process_set=process_set
    )
    step(optimizer, weight, -hvd.rank())
    assert weight.tolist() == [1.0 if process_set.included() else hvd.rank()] * 2
    hvd.remove_process_set(process_set)


@pytest.mark.ranks(2)
def test_different_staleness_is_a_mismatch(hvd):
    """The first rank to connect sets the options."""
    weight = nn.Parameter(torch.zeros(2))
    optimizer = make_optimizer(hvd, weight, staleness=3 + hvd.rank())
    message = ""
    try:
        step(optimizer, weight)
    except MismatchError as error:
        message = str(error)
    messages = "".join(hvd.allgather_object(message))
    assert "ranks disagree about ParameterServer: worker " in messages


@pytest.mark.filterwarnings("error:ParameterServer")
@pytest.mark.parametrize("change", ["patch", "hook"])
def test_patches_and_hooks_that_servers_skip_cause_a_warning(hvd, change):
    def make(parameters):
        optimizer = sgd(parameters)
        if change == "patch":
            optimizer.step = partial(optimizer.step)
        else:
            optimizer.register_step_post_hook(lambda *_: None)
        return optimizer

    with pytest.warns(RuntimeWarning, match='SGD is patched or has hooks.*push="delta"'):
        Training(hvd, make, hvd.ParameterServer()).run(1)
    Training(hvd, make, hvd.ParameterServer(push="delta")).run(1)


def test_invalid_arguments_are_rejected(hvd, monkeypatch):
    weight = nn.Parameter(torch.zeros(2))
    for options in ({"servers": 0}, {"staleness": -1}, {"push": "all"}):
        with pytest.raises(UsageError, match=r"ParameterServer\("):
            hvd.ParameterServer(**options)
    for options in ({"op": hvd.Sum}, {"compression": hvd.Compression.fp16}, {"groups": 1}):
        with pytest.raises(UsageError, match="ParameterServer"):
            Training(hvd, sgd, hvd.ParameterServer(), **options)
    with pytest.raises(UsageError, match="can run SGD, Adam, AdamW, but not RMSprop"):
        Training(hvd, torch.optim.RMSprop, hvd.ParameterServer()).run(1)
    with pytest.raises(UsageError, match=r"store float32; torch\.float64"):
        step(make_optimizer(hvd, nn.Parameter(weight.detach().double())), weight)
    with pytest.raises(UsageError, match=r"needs 4 server\(s\), but the job has 3"):
        hvd.ParameterServer(servers=4)
    monkeypatch.delenv("HORA_SERVERS")
    with pytest.raises(UsageError, match=r"Start it with 'horarun --servers 1 \.\.\.', or"):
        hvd.ParameterServer()
