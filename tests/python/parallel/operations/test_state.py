"""Broadcast of models, optimizers and objects; metric averages; dataset sharding."""

from __future__ import annotations

import threading

import pytest
import torch
from hora.errors import UsageError
from hora.torch.objects import mean_over_ranks
from support.operations.rank_values import same_bits
from torch import nn

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


def network(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))
    model.register_buffer("seen", torch.tensor([True, seed % 2 == 0]))
    model.register_buffer("scratch", torch.full((2,), float(seed)), persistent=False)
    return model


FORMS = {
    "module": lambda model: model,
    "state_dict": lambda model: model.state_dict(),
    "pairs": lambda model: list(model.state_dict().items()),
    "generator of pairs": lambda model: (pair for pair in model.state_dict().items()),
    "generator of tensors": lambda model: (t for t in model.state_dict().values()),
}


@pytest.mark.depends_on_size
@pytest.mark.parametrize("form", FORMS)
def test_broadcast_parameters(hvd, form):
    root = hvd.size() - 1
    model = network(seed=hvd.rank())
    expected = network(seed=root)
    expected[1].num_batches_tracked.fill_(root)
    model[1].num_batches_tracked.fill_(hvd.rank())
    hvd.broadcast_parameters(FORMS[form](model), root_rank=root)
    for (name, actual), reference in zip(
        model.state_dict().items(), expected.state_dict().values(), strict=True
    ):
        assert same_bits(actual, reference), name
    if form == "module":
        assert model.scratch.tolist() == [root, root]
    assert all(p.requires_grad for p in model.parameters())


OPTIMIZERS = {
    "SGD": lambda p, rank: torch.optim.SGD(p, lr=0.1 / (rank + 1), momentum=0.9, nesterov=True),
    "Adam": lambda p, rank: torch.optim.Adam(
        p, lr=0.1, betas=(0.5 + 0.1 * rank, 0.99), amsgrad=True
    ),
    "AdamW": lambda p, rank: torch.optim.AdamW(p, lr=torch.tensor(0.1 + rank), foreach=False),
    "Adagrad": lambda p, rank: torch.optim.Adagrad(p, lr=0.1 + rank),
    "RMSprop": lambda p, rank: torch.optim.RMSprop(p, centered=True, momentum=0.1 * rank),
    "LBFGS": lambda p, rank: torch.optim.LBFGS(p, lr=0.1 + rank, max_iter=3),
}


def flat_state(value):
    """Converts a state_dict to a form that compares types and bits."""
    if isinstance(value, torch.Tensor):
        return (
            str(value.dtype),
            tuple(value.shape),
            value.contiguous().view(-1).view(torch.uint8).tolist(),
        )
    if isinstance(value, dict):
        return {key: flat_state(entry) for key, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return (type(value).__name__, [flat_state(entry) for entry in value])
    return (type(value).__name__, value)


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("ranks_with_state", ["root", "all"])
def test_broadcast_optimizer_state(hvd, name, wrapped, ranks_with_state):
    root = hvd.size() - 1
    torch.manual_seed(0)
    weights = [nn.Parameter(torch.randn(3)), nn.Parameter(torch.randn(2, 2))]
    optimizer = OPTIMIZERS[name](weights, hvd.rank())

    def closure():
        optimizer.zero_grad()
        loss = sum(w.square().sum() for w in weights) * (1 + hvd.rank())
        loss.backward()
        return loss

    if ranks_with_state == "all" or hvd.rank() == root:
        for _ in range(2):
            optimizer.step(closure)
    before = [w.detach().clone() for w in weights]
    broadcast = hvd.DistributedOptimizer(optimizer) if wrapped else optimizer
    hvd.broadcast_optimizer_state(broadcast, root_rank=root)
    for weight, old in zip(weights, before, strict=True):
        assert torch.equal(weight, old)
    actual = flat_state(optimizer.state_dict())
    assert actual == hvd.broadcast_object(actual, root)
    assert len(optimizer.state) > 0


@pytest.mark.depends_on_size
def test_state_keeps_a_dtype_that_differs_from_the_parameter(hvd):
    weight = nn.Parameter(torch.zeros(2, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([weight], lr=0.1)
    if hvd.rank() == 0:
        optimizer.state[weight] = {"master": torch.tensor([0.1, 0.2]), "step": 3}
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert same_bits(optimizer.state[weight]["master"], torch.tensor([0.1, 0.2]))
    assert optimizer.state[weight]["step"] == 3


@pytest.mark.depends_on_size
def test_state_that_is_not_plain_is_an_error_on_every_rank(hvd):
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1)
    optimizer.param_groups[0]["policy"] = {1, 2}
    with pytest.raises(UsageError, match=r"\['policy'\] is of type set"):
        hvd.broadcast_optimizer_state(optimizer, 0)
    if hvd.rank() != 0:
        del optimizer.param_groups[0]["policy"]
    hvd.broadcast_optimizer_state(optimizer, 0, allow_pickle=True)
    assert optimizer.param_groups[0]["policy"] == {1, 2}


@pytest.mark.depends_on_size
def test_broadcast_object(hvd):
    for root in range(hvd.size()):
        thing = {"rank": hvd.rank(), "list": list(range(hvd.rank() * 1000)), "t": torch.ones(2)}
        received = hvd.broadcast_object(thing, root)
        assert received["rank"] == root
        assert len(received["list"]) == root * 1000
    assert hvd.broadcast_object(None) is None
    only_root = {"f": lambda x: x + 1} if hvd.rank() == 0 else None
    assert hvd.broadcast_object(only_root, name="function")["f"](1) == 2


def test_broadcast_object_without_pickle(hvd):
    local = {"rank": hvd.rank(), "pair": (1, None), "t": torch.full((2, 3), hvd.rank()).t()}
    received = hvd.broadcast_object(local, hvd.size() - 1, allow_pickle=False)
    assert received["rank"] == hvd.size() - 1
    assert received["pair"] == (1, None)
    assert torch.equal(received["t"], torch.full((3, 2), hvd.size() - 1))
    with pytest.raises(UsageError, match="the object is of type set"):
        hvd.broadcast_object({1, 2}, allow_pickle=False)


@pytest.mark.depends_on_size
def test_an_object_that_cannot_be_pickled_is_an_error_on_every_rank(hvd):
    class Unpicklable:
        def __reduce__(self):
            raise ValueError("not me")

    with pytest.raises(UsageError, match="broadcast data: ValueError: not me") as caught:
        hvd.broadcast_object(Unpicklable())
    assert hvd.rank() != 0 or isinstance(caught.value.__cause__, ValueError)


@pytest.mark.depends_on_size
@pytest.mark.filterwarnings("error")
def test_metric_average(hvd):
    expected = sum(range(hvd.size())) / hvd.size()
    assert hvd.metric_average(hvd.rank()) == expected
    assert hvd.metric_average(torch.tensor([float(hvd.rank())]), name="loss") == expected
    assert hvd.metric_average(torch.tensor([0.5 + 2**-40], dtype=torch.float64)) == 0.5 + 2**-40
    assert type(hvd.metric_average(torch.tensor(1))) is float
    loss = torch.ones(1, requires_grad=True) * 2
    assert hvd.metric_average(loss) == 2.0 and not mean_over_ranks(loss).requires_grad


@pytest.mark.depends_on_size
@pytest.mark.cpu_only("the sampler works on the CPU")
@pytest.mark.parametrize("count", [1, 10, 33])
def test_sampler_covers_every_sample(hvd, count):
    def all_indices(**options):
        sampler = hvd.DistributedSampler(range(count), **options)
        return hvd.allgather(torch.tensor(list(sampler), dtype=torch.int64)).tolist()

    padded = all_indices()
    assert set(padded) == set(range(count))
    assert len(padded) == -(-count // hvd.size()) * hvd.size()
    dropped = all_indices(drop_last=True)
    assert len(set(dropped)) == len(dropped) == count // hvd.size() * hvd.size()
    assert sorted(all_indices(even=False)) == list(range(count))


@pytest.mark.depends_on_size
@pytest.mark.cpu_only("samples are loaded on the CPU")
def test_loader_shards_and_reshuffles(hvd):
    loader = hvd.DistributedDataLoader(torch.arange(50), batch_size=3, seed=2, drop_last=True)
    epochs = []
    for _ in range(2):
        batches = [batch for batch in loader]
        together = hvd.allgather(torch.stack(batches), name="epoch").flatten().tolist()
        assert len(set(together)) == len(together) == len(loader) * 3 * hvd.size()
        epochs.append(together)
    assert epochs[0] != epochs[1]


# --- The Python layer ---


def test_broadcast_parameters_accepts_every_form(engine, hvd):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    named = [f"broadcast.parameters.{name}" for name in model.state_dict()]
    for params in (model, model.state_dict(), list(model.state_dict().items())):
        hvd.broadcast_parameters(params, root_rank=0)
        assert sorted(engine.names) == sorted(named)
        engine.calls.clear()
    hvd.broadcast_parameters(model.named_parameters(), 0)
    hvd.broadcast_parameters(model.parameters())
    assert engine.names[-1] == "broadcast.parameters.3"
    engine.calls.clear()
    hvd.broadcast_parameters({"a": None, "flags": torch.tensor([True])})
    assert engine.names == ["broadcast.parameters.flags"]


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"_extra_state": {"a": 1}}, "'_extra_state' is of type dict.*broadcast_object"),
        (torch.ones(2), "broadcast_"),
        (3, "got int"),
    ],
)
def test_broadcast_parameters_rejects_invalid_arguments(engine, hvd, params, message):
    with pytest.raises(UsageError, match=message):
        hvd.broadcast_parameters(params)
    assert engine.calls == []


@pytest.mark.parametrize("has_stepped", [False, True])
@pytest.mark.parametrize("wrapped", [False, True])
def test_broadcast_optimizer_state_leaves_parameters_unchanged(engine, hvd, wrapped, has_stepped):
    """Horovod takes a real step with zero gradients: weights decay and Adam counts it."""
    weight = torch.nn.Parameter(torch.ones(3))
    optimizer = adam = torch.optim.Adam([weight], lr=0.1, weight_decay=0.5)
    if has_stepped:
        weight.sum().backward()
        adam.step()
        adam.zero_grad()
    if wrapped:
        optimizer = hvd.DistributedOptimizer(adam)
    before = weight.detach().clone()
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    # The length and the JSON text, then step, exp_avg and exp_avg_sq.
    assert len(engine.calls) == 2 + 3 * has_stepped
    assert torch.equal(weight, before)
    assert [float(state["step"]) for state in adam.state.values()] == ([1.0] if has_stepped else [])
    if wrapped:  # Horovod scripts expect a gradient here
        assert torch.equal(weight.grad, torch.zeros(3))
    else:
        assert weight.grad is None


def test_state_in_a_process_set(engine, hvd):
    own_set = [hvd.add_process_set([rank]) for rank in range(hvd.size())][hvd.rank()]
    engine.calls.clear()
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    hvd.broadcast_parameters(model, hvd.rank(), process_set=own_set)
    hvd.broadcast_optimizer_state(optimizer, hvd.rank(), None, own_set)
    hvd.broadcast_optimizer_state(optimizer, hvd.rank(), process_set=own_set, allow_pickle=True)
    for pickled in (True, False):
        assert hvd.broadcast_object([1], hvd.rank(), process_set=own_set, allow_pickle=pickled) == [
            1
        ]
    assert {call.process_set for call in engine.calls} == {own_set.process_set_id}
    assert len(engine.calls) == 5 * 2


@pytest.mark.once
def test_plain_data_round_trips(hvd):
    from hora.torch.serialization import decode, encode, fill

    data = {
        0: {"step": 3, "rate": 0.1, "inf": float("inf"), "name": "é", "none": None, "on": True},
        "betas": (0.9, 0.999),
        "list": [torch.ones(2, dtype=torch.bfloat16), [torch.tensor(1)], {}],
        "tensor": {"dict": [1]},
    }
    text, tensors = encode(data, "data")
    decoded, specs = decode(text)
    assert [(s.dtype, s.shape) for s in specs] == [(torch.bfloat16, (2,)), (torch.int64, ())]
    back = fill(decoded, tensors)
    assert back == data or repr(back) == repr(data)
    assert type(back["betas"]) is tuple
    assert type(back[0]["on"]) is bool
    with pytest.raises(UsageError, match="key of unsupported type tuple"):
        encode({(1, 2): 3}, "data")


def test_broadcast_object_returns_the_object_itself_on_the_root(engine, hvd):
    thing = [1, (2, None)]
    assert (hvd.broadcast_object(thing, 0, "o") is thing) == (hvd.rank() == 0)
    assert engine.names == ["o.length", "o"]


def test_allgather_object(engine, hvd):
    obj = {"loss": 0.5, "steps": [1, 2]}
    result = hvd.allgather_object(obj, name="o")
    assert result == [obj] * hvd.size()
    assert result[hvd.rank()] is obj
    assert engine.names == ["o"]
    assert hvd.allgather_object(len) == [len] * hvd.size()


@pytest.mark.once
def test_plain_objects_are_not_pickled(hvd, monkeypatch):
    monkeypatch.delattr("pickle.loads")
    obj = {
        "t": torch.arange(6.0).reshape(2, 3).t(),
        3: (None, True, "ü", torch.tensor(7), torch.empty(0, 2)),
        "b": torch.tensor([1.5], dtype=torch.bfloat16),
    }
    other = hvd.allgather_object(obj, allow_pickle=False)[hvd.rank() - 1]
    assert torch.equal(other["t"], obj["t"])
    assert other[3][:3] == obj[3][:3]
    assert (other[3][3].item(), other[3][4].shape) == (7, (0, 2))
    assert other["b"].dtype == torch.bfloat16
    with pytest.raises(UsageError, match=r"rank 0 \(UsageError.*neither plain data nor a tensor"):
        hvd.allgather_object({1, 2}, allow_pickle=False)


@pytest.mark.once
def test_unpicklable_object_names_the_failing_ranks(hvd):
    with pytest.raises(UsageError, match=r"rank 0 \(TypeError.*rank 1"):
        hvd.allgather_object(threading.Lock())
