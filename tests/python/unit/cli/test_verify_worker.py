"""The parts of the worker of ``hora verify`` that need no patch of this process."""

from __future__ import annotations

import numpy
import pytest
import torch
from hora._internal.name_lookup import exists
from hora.cli.verify.jobs import Task
from hora.cli.verify.worker import private_names
from hora.cli.verify.worker.models import Models
from hora.cli.verify.worker.noise import FixedNoise
from hora.cli.verify.worker.session import Session
from hora.cli.verify.worker.sketches import checksum, sketch
from torch import nn
from torch.nn import functional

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


def test_names_ignore_the_wrappers_of_a_conversion():
    models, modules = Models(), [nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False)]
    outer = nn.Sequential(nn.ModuleList([modules[0]]))
    for module in (*modules, outer[0], outer, both := nn.ModuleList([outer, modules[1]])):
        models.add(module)
    assert sorted(models.tensors().values()) == ["Linear.weight", "Sequential.0.0.weight"]
    assert len(both) == 2


def draw_on(rank, size, function, *, has_loader=True):
    """Returns what ``function`` draws on a rank for its part of a batch of 7 samples."""
    session = Session(None, Task(["train.py"], size, 1), rank)
    session.is_training = True
    session.batch_sizes.extend([7] if has_loader else [])
    with FixedNoise(session):
        return function(torch.arange(1.0, 29).view(7, 4).tensor_split(size)[rank] / 30)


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
}


@pytest.mark.parametrize("name", DRAWS)
def test_parts_get_the_noise_of_the_whole_batch_and_keep_the_generator(name):
    state = torch.get_rng_state()
    parts = [draw_on(rank, 3, DRAWS[name]) for rank in range(3)]
    torch.testing.assert_close(torch.cat(parts), draw_on(0, 1, DRAWS[name]))
    assert torch.equal(state, torch.get_rng_state())


def test_noise_outside_a_module_differs_between_the_samples():
    assert len(draw_on(0, 1, DRAWS["randn"]).unique()) == 7


def test_script_without_a_loader_keeps_the_draws_that_may_select_its_batch():
    torch.manual_seed(0)
    expected = torch.randint(100, (9,))
    torch.manual_seed(0)
    draw_on(1, 3, functional.dropout, has_loader=False)
    actual = draw_on(1, 3, lambda _: torch.randint(100, (9,)), has_loader=False)
    assert torch.equal(actual, expected)
