"""The parts of the worker of ``hora verify`` that need no patch of this process."""

from __future__ import annotations

import linecache
import random
from functools import partial

import numpy
import pytest
import torch
from functorch.experimental.control_flow import map as map_rows
from hora._internal.name_lookup import exists
from hora.cli.verify.jobs import Task
from hora.cli.verify.records import Batch
from hora.cli.verify.worker import higher_order, noise, private_names, shared_noise
from hora.cli.verify.worker.models import Models
from hora.cli.verify.worker.noise import FixedNoise
from hora.cli.verify.worker.parameters import perturb
from hora.cli.verify.worker.random_operators import rule_for
from hora.cli.verify.worker.session import Session
from hora.cli.verify.worker.sketches import checksum, measure, sketch
from torch import nn
from torch._higher_order_ops import scan
from torch.nn import functional
from torch.nn.attention import flex_attention

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


def test_pytorch_has_the_private_names():
    assert [name for name in private_names.NAMES if not exists(name)] == []


@pytest.mark.parametrize("shape", [(), (5,), (127, 127), (600, 1016)])
def test_sketch_has_a_fixed_size_and_estimates_distances(shape):
    first = torch.randn(shape, dtype=torch.float64)
    for second in (torch.randn_like(first), first + 1, first.flip(list(range(len(shape)))) * 2):
        assert sketch(second).shape == (127,)
        distance = numpy.linalg.norm(sketch(first) - sketch(second))
        assert distance == pytest.approx(float((first - second).norm()), rel=0.25)


def test_sketch_depends_only_on_the_values():
    values = torch.randint(2, (4, 6)).float()
    for other in (values.to_sparse(), values.bfloat16(), values.bool(), values.T.contiguous().T):
        assert (sketch(other) == sketch(values)).all()
    assert (sketch(torch.view_as_complex(values.view(-1, 2))) == sketch(values)).all()


def test_checksum_covers_nested_values():
    def sample(value):
        return {"image": torch.ones(2).bfloat16(), "target": [object(), (value, "cat")]}

    values = torch.tensor(1), torch.tensor(2), numpy.ones(3), 1.5, torch.ones(9)[::9], None
    assert len({checksum(sample(each)) for each in values}) == len(values)
    assert checksum(sample(1.5)) == checksum(sample(1.5))


def test_measurement_omits_a_tensor_without_values():
    assert measure(torch.full((2, 3), 2)) == ((2, 3), 24)
    assert measure(torch.ones(2, device="meta")) is None
    measured = []
    torch.vmap(lambda x: measured.append(measure(x)) or x)(torch.ones(2))
    assert measured == [None]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize("value", [0, 1e-6, 0.07])
def test_perturbation_ends_a_constant_value_and_depends_only_on_its_seed(value, dtype):
    first, second, third = (torch.full((8, 4), value, dtype=dtype) for _ in range(3))
    for tensor, seed in (first, (0, 1)), (second, (0, 1)), (third, (0, 2)):
        perturb(tensor, seed)
    assert torch.equal(first, second) and not torch.equal(first, third)
    assert first.std() > 1e-3 and (first.real > 0).all() == (value > 1e-3)


def test_global_generators_are_not_shared():
    generators = random.random.__self__, numpy.random.rand.__self__, torch.default_generator
    assert all(shared_noise.is_own(each, [], 0) for each in generators)
    assert not shared_noise.is_own(numpy.random.RandomState(), [], 0)


def test_names_ignore_the_wrappers_of_a_conversion():
    models, modules = Models(), [nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False)]
    outer = nn.Sequential(nn.ModuleList([modules[0]]))
    for module in (*modules, outer[0], outer, both := nn.ModuleList([outer, modules[1]])):
        models.add(module)
    assert sorted(models.tensors().values()) == ["Linear.weight", "Sequential.0.0.weight"]
    assert len(both) == 2


PARTS = [5, 0, 3], [1, 2], [6, 4]  # the rows of a batch need not be contiguous
WHOLE = [row for part in PARTS for row in part]


def session_for(positions, *, has_loader=True):
    session = Session(None, Task(["train.py"], 3, 1), 0)
    session.is_training = True
    session.batches.extend([Batch(7, True, positions)] if has_loader else [])
    return session


def rows_at(positions):
    return torch.arange(1.0, 29).view(7, 4)[positions] / 30


def draw_on(positions, function, *, has_loader=True):
    """Returns what ``function`` draws for a part of a batch of 7 samples."""
    with FixedNoise(session_for(positions, has_loader=has_loader)):
        return function(rows_at(positions))


aten = torch.ops.aten
LSTM = nn.LSTM(4, 4, 2, dropout=0.5)
DRAWS = {
    "dropout": functional.dropout,
    "fused dropout": lambda x: torch.native_dropout(x, 0.5, True)[0],
    "attention": lambda x: functional.scaled_dot_product_attention(
        *[x.view(-1, 1, 2, 2)] * 3, dropout_p=0.5
    ),
    "randn": lambda x: torch.randn(x.shape, generator=torch.Generator()),
    "rand_like": torch.rand_like,
    "uniform_": lambda x: torch.empty_like(x).uniform_(-2, 1),
    "normal": lambda x: torch.normal(x, x),
    "randint": lambda x: torch.randint(3, 9, (len(x),)) + torch.randint_like(x[:, 0], 5),
    "bernoulli": torch.bernoulli,
    "multinomial": lambda x: torch.multinomial(x, 2),
    "randperm": lambda x: x[torch.randperm(len(x))],
    "gumbel_softmax": functional.gumbel_softmax,
    "alpha dropout": lambda x: functional.alpha_dropout(x, training=True),
    "channel dropout": lambda x: functional.dropout1d(x[..., None]),
    "LSTM": lambda x: LSTM(x[None])[0][0],
    "rrelu": lambda x: functional.rrelu(-x, training=True),
    "cauchy_": lambda x: x.cauchy_(),
    "geometric_": lambda x: x.geometric_(0.3),
    "log_normal_": lambda x: x.log_normal_(),
    "random_": lambda x: x.clone().random_() + x.clone().random_(9) + x.random_(-9, None),
    "poisson": lambda x: torch.poisson(9 * x, torch.default_generator),
    "binomial": lambda x: torch.binomial(x * 0 + 9, x),
    "gamma": lambda x: torch.distributions.Gamma(x, 2).rsample(),
    "beta": lambda x: torch.distributions.Beta(x, 2).rsample(),
    "functional variants": lambda x: aten.normal_functional(x) + aten.exponential(x),
    "out": lambda x: torch.randn(x.shape, out=x.clone()) + torch.bernoulli(x, out=x.clone()),
}


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
@pytest.mark.parametrize("name", DRAWS)
def test_parts_get_the_noise_of_the_whole_batch_and_keep_the_generator(name, mode):
    state = torch.get_rng_state()
    with mode():
        parts = [draw_on(positions, DRAWS[name]) for positions in PARTS]
        assert torch.equal(state, torch.get_rng_state())
        torch.manual_seed(1)
        whole = draw_on(list(range(7)), DRAWS[name])
    torch.testing.assert_close(torch.cat(parts), whole[WHOLE])


def test_every_operator_that_pytorch_tags_as_random_has_a_rule():
    tagged = []
    for schema in torch._C._jit_get_all_schemas():
        namespace, _, name = schema.name.partition("::")
        if name.startswith("inductor_"):  # only in compiled graphs, and the worker compiles nothing
            continue
        packet = getattr(getattr(torch.ops, namespace), name, None)
        operator = getattr(packet, schema.overload_name or "default", None)
        if torch.Tag.nondeterministic_seeded in getattr(operator, "tags", ()):
            tagged.append(operator)
    rules = {str(each): rule_for(each) for each in tagged}
    assert len(rules) > 100
    assert {name.split(".")[1] for name, rule in rules.items() if rule is None} <= {
        "_cudnn_attention_forward_no_dropout_inplace",
        "_cudnn_init_dropout_state",
        "_nested_tensor_softmax_with_shape",
    }
    unknown = [
        x for x, y in rules.items() if y and not (y.fill or y.without_noise or y.is_composite)
    ]
    assert unknown == []


def test_cudnn_rnn_gets_no_dropout_but_a_valid_dropout_state():
    """CPU kernels stand in for those of cuDNN."""
    received = {}

    def create_state(dropout, *_, **__):
        received["state"] = dropout
        return torch.zeros(1)

    def rnn(*arguments):
        received["rnn"] = arguments[11]
        return tuple(torch.zeros(1) for _ in range(5))

    def run(x):
        state = aten._cudnn_init_dropout_state(0.3, True, 1, dtype=torch.uint8, device=x.device)
        aten._cudnn_rnn(x, [x], 1, None, x, None, 0, 4, 0, 2, True, 0.3, True, False, [], state)

    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl("_cudnn_init_dropout_state", create_state, "CPU")
        library.impl("_cudnn_rnn", rnn, "CPU")
        draw_on(PARTS[0], run)
    assert received == {"state": 0.3, "rnn": 0}


TOKENS, IMAGES = torch.ones(2, 5, 4), torch.ones(2, 4, 3, 3)
# Each layer has its input, and the number of its multiplications.
LAYERS = {
    "Linear": (nn.Linear(4, 3), TOKENS, 10 * 12),
    "Conv2d": (nn.Conv2d(4, 6, 3, padding=1, groups=2), IMAGES, 2 * 9 * 6 * 18),
    "ConvTranspose2d": (nn.ConvTranspose2d(4, 6, 2, 2), IMAGES, 2 * 9 * 4 * 24),
    "LSTM": (nn.LSTM(4, 3), TOKENS, 10 * 12 * 7),
    "GRU": (nn.GRU(4, 3), TOKENS, 10 * 9 * 7),
    "Embedding": (nn.Embedding(2, 3), TOKENS.long(), 40 * 3),
}


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
@pytest.mark.parametrize("name", LAYERS)
def test_computation_counts_a_layers_forward_pass_but_no_backward_pass_or_loss(name, mode):
    (layer, inputs, expected), session = LAYERS[name], session_for(WHOLE)
    with mode(), FixedNoise(session):
        outputs = layer(inputs)
        outputs = (outputs[0] if isinstance(outputs, tuple) else outputs).flatten(1)
        loss = (outputs @ outputs.T).sum()
        if loss.requires_grad:
            loss.backward()
    ((line, count),) = session.computation.summary().outside.items()
    assert (linecache.getline(*line).strip(), count) == ("outputs = layer(inputs)", expected)


def attend(layer, x):
    def add_bias(score, _batch, _head, _query, key):
        return score + layer.bias[key]

    return flex_attention.flex_attention(*[x[None, None]] * 3, score_mod=add_bias)[0, 0]


# An operator whose functions use a layer that is no argument, and its equivalent without noise.
HIGHER_ORDER = {
    "cond": (
        lambda f, x: torch.cond(x.sum() > 99, torch.neg, lambda y: functional.dropout(f(y)), (x,)),
        lambda f, x: 2 * f(x),
    ),
    "while_loop": (
        lambda f, x: torch.while_loop(
            lambda i, _: i < 2, lambda i, y: (i + 1, f(y)), (torch.tensor(0), x)
        )[1],
        lambda f, x: f(f(x)),
    ),
    "scan": (
        lambda f, x: scan(lambda total, y: (total + y, f(total + y)), torch.zeros(4), x)[1],
        lambda f, x: f(x.cumsum(0)),
    ),
    "map": (map_rows, lambda f, x: f(x)),
    "flex_attention": (attend, lambda f, x: (x @ x.T / 2 + f.bias[:3]).softmax(1) @ x),
}


@pytest.mark.filterwarnings("ignore:flex_attention called without torch.compile")
@pytest.mark.parametrize("name", HIGHER_ORDER)
def test_higher_order_operator_has_its_gradients_and_no_noise(name, monkeypatch):
    if name == "scan" and torch.__version__ < "2.7":
        pytest.skip("scan has no gradient in this PyTorch")
    base = torch._ops.HigherOrderOperator
    original = base.__call__
    monkeypatch.setattr(base, "__call__", lambda *x, **y: higher_order.call(original, *x, **y))
    monkeypatch.setattr(flex_attention, "_validate_device", lambda *_: None)  # for its gradients
    layer = nn.Linear(4, 4)

    def gradients(function, rows):
        return torch.autograd.grad(function(layer, layer(rows)).square().sum(), layer.parameters())

    operator, equivalent = HIGHER_ORDER[name]
    with torch.compiler.set_stance("force_eager"):
        actual = draw_on(PARTS[0], partial(gradients, operator))
    torch.testing.assert_close(actual, gradients(equivalent, rows_at(PARTS[0])))


NUMPY_DRAWS = {
    "normal": lambda draw, x: draw(x, scale=0.1 * x),
    "uniform": lambda draw, x: draw(x, x + 1, x.shape),
    "randint": lambda draw, x: draw((x * 100).astype(int)) + draw(3, 9, size=x.shape, dtype=int),
    "randn": lambda draw, x: draw(*x.shape),
    "random": lambda draw, x: draw(size=len(x)),
}


@pytest.mark.parametrize("name", NUMPY_DRAWS)
def test_numpy_noise_of_a_sample_depends_only_on_its_position_and_arguments(name):
    def draw(positions):
        functions = noise._NUMPY_FUNCTIONS[name], getattr(numpy.random, name)
        function = partial(noise.draw_with_numpy, session_for(positions), *functions)
        return NUMPY_DRAWS[name](function, rows_at(positions).numpy())

    whole = draw(list(range(7)))
    assert (numpy.concatenate(list(map(draw, PARTS))) == whole[WHOLE]).all()
    assert len(numpy.unique(whole, axis=0)) == 7
    if name == "uniform":
        assert (numpy.floor(whole - rows_at(list(range(7))).numpy()) == 0).all()


def test_noise_outside_a_module_differs_between_the_samples():
    assert len(draw_on(WHOLE, DRAWS["randn"]).unique()) == 7


def test_script_without_a_loader_keeps_the_draws_that_may_select_its_batch():
    torch.manual_seed(0)
    expected = torch.randint(100, (9,))
    torch.manual_seed(0)
    draw_on(PARTS[1], functional.dropout, has_loader=False)
    actual = draw_on(PARTS[1], lambda _: torch.randint(100, (9,)), has_loader=False)
    assert torch.equal(actual, expected)
