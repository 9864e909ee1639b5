"""wrap_optimizer accepts the models and the optimizers that one process accepts."""

from __future__ import annotations

import copy
import io

import hora.torch as hvd
import pytest
import torch
from torch import nn
from torch.testing import assert_close

pytestmark = [
    pytest.mark.usefixtures("hvd"),
    pytest.mark.cpu_only("the options and the expected values are for the CPU"),
    pytest.mark.filterwarnings("error::RuntimeWarning", "error::hora.errors.DivergenceWarning"),
    pytest.mark.filterwarnings("ignore:optimizer contains a parameter group with duplicate"),
    pytest.mark.filterwarnings("ignore:Sparse ... tensor support is in beta"),
]


def make_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))


def train(model, optimizer, *, is_distributed=True, steps=3):
    """Returns the gradients after each pass, and the final weights."""
    ranks = [hvd.rank()] if is_distributed else range(hvd.size())
    gradients = []
    for step in range(steps):
        model.zero_grad()
        inputs = torch.stack([(torch.arange(4.0) * (1 + rank) + step).sin() for rank in ranks])
        model(inputs).square().mean().backward()
        gradients.append([copy.deepcopy(each.grad) for each in model.parameters()])
        optimizer.step()
    return gradients, copy.deepcopy(list(model.parameters()))


# --- a parameter that is listed twice ---


def with_duplicates(model, layers=3):
    return torch.optim.Adam([*model[:2].parameters(), *model[1:layers].parameters()], lr=0.1)


@pytest.mark.parametrize(
    "options",
    [{}, {"overlap": True, "groups": 2}, {"algorithm": hvd.ShardedUpdate()}],
    ids=["default", "groups", "ShardedUpdate"],
)
def test_parameter_that_is_listed_twice_trains_as_in_one_process(options):
    model, reference = make_model(hvd.rank()), make_model()
    optimizer, plain = with_duplicates(model), with_duplicates(reference)
    train(reference, plain, is_distributed=False)
    if hvd.rank() == 0:
        train(model, optimizer, is_distributed=False)
    optimizer = hvd.wrap_optimizer(optimizer, model, **options)
    assert_close(train(model, optimizer), train(reference, plain, is_distributed=False))
    assert_close(train(*reloaded(model, optimizer)), train(reference, plain, is_distributed=False))


@pytest.mark.parametrize("steps_in_backward", [False, True])
def test_distributed_optimizer_accepts_a_parameter_that_is_listed_twice(steps_in_backward):
    model, reference = make_model(), make_model()
    options = {"step_in_backward": steps_in_backward}
    optimizer = hvd.DistributedOptimizer(
        with_duplicates(model), model.named_parameters(), **options
    )
    _, expected = train(reference, with_duplicates(reference), is_distributed=False)
    assert_close(train(model, optimizer)[1], expected)


def test_added_group_may_list_a_parameter_twice():
    model, reference = make_model(), make_model()
    optimizer = hvd.wrap_optimizer(with_duplicates(model, layers=2), model[0])
    plain = with_duplicates(reference, layers=2)
    for module, each in ((model, optimizer), (reference, plain)):
        each.add_param_group({"params": 2 * list(module[2].parameters())})
    assert_close(train(model, optimizer), train(reference, plain, is_distributed=False))


def test_parameter_servers_reject_a_parameter_that_is_listed_twice(servers):
    model = make_model()
    with pytest.raises(hvd.UsageError, match=r"lists one twice\. Remove the duplicate"):
        train(
            model, hvd.DistributedOptimizer(with_duplicates(model), algorithm=hvd.ParameterServer())
        )


# --- an optimizer that runs the backward pass ---


class Fused(torch.optim.SGD):
    def fused_backward(self, loss):
        loss.backward()
        self.step()
        self.zero_grad()


def test_method_may_free_the_gradients_after_its_pass():
    model, reference = make_model(), make_model()
    optimizer = hvd.wrap_optimizer(Fused(model.parameters()), model)
    optimizer.fused_backward(model(torch.eye(4)[hvd.rank()]).sum())
    loss = reference(torch.eye(4)[: hvd.size()]).sum() / hvd.size()
    Fused(reference.parameters()).fused_backward(loss)
    assert_close(model.state_dict(), reference.state_dict())


@pytest.mark.ranks(2)
def test_method_that_frees_a_gradient_during_its_pass_is_rejected():
    """LOMO applies and frees each gradient in the hook of the next parameter."""
    model = make_model()
    model[0].weight.register_hook(lambda _: setattr(model[2].weight, "grad", None))
    optimizer = hvd.wrap_optimizer(Fused(model.parameters()), model, overlap=False)
    with pytest.raises(hvd.UsageError, match=r"^fused_backward\(\): gradients were freed before"):
        optimizer.fused_backward(model(torch.ones(4)).sum())


# --- sparse buffers ---

LAYOUTS = {
    "coo": lambda matrix: matrix.to_sparse(),
    "uncoalesced": lambda matrix: torch.sparse_coo_tensor(
        matrix.nonzero().t().repeat(1, 2),
        matrix[matrix != 0].repeat(2),
        matrix.shape,
        check_invariants=True,
    ),
    "hybrid": lambda matrix: matrix.to_sparse(1),
    "empty on one rank": lambda matrix: (matrix * (matrix > 1)).to_sparse(),
    "csr": lambda matrix: matrix.to_sparse_csr(),
    "csc": lambda matrix: matrix.to_sparse_csc(),
    "bsr": lambda matrix: matrix.to_sparse_bsr((2, 2)),
}


def adjacency(rank):
    """Each rank has other values, and another number of them."""
    return torch.ones(4, 4).triu(2 - rank) * (1 + rank)


def with_buffer(buffer):
    model = make_model()
    model.register_buffer("adjacency", buffer)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


@pytest.mark.torch_version
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("root_has_most", [False, True])
def test_sparse_buffer_gets_the_values_of_the_first_rank(layout, root_has_most):
    indices = [hvd.size() - 1 - rank if root_has_most else rank for rank in (hvd.rank(), 0)]
    buffer, expected = (LAYOUTS[layout](adjacency(index)) for index in indices)
    model, optimizer = with_buffer(buffer)
    train(model, hvd.wrap_optimizer(optimizer, model))
    assert model.adjacency is buffer and buffer.layout == expected.layout
    assert not buffer.is_sparse or buffer.is_coalesced() == expected.is_coalesced()
    assert torch.equal(buffer.to_dense(), expected.to_dense())


def test_elastic_state_copies_and_restores_a_sparse_buffer():
    model, optimizer = with_buffer(adjacency(hvd.rank()).to_sparse())
    state = hvd.elastic.TorchState(model, optimizer)
    state.sync()
    state.commit()
    model.adjacency.mul_(2)
    state.restore()
    assert torch.equal(model.adjacency.to_dense(), adjacency(0))


def test_sparse_entry_of_a_state_dict_is_rejected():
    model, _ = with_buffer(adjacency(0).to_sparse())
    with pytest.raises(hvd.UsageError, match=r"'adjacency' is sparse.* Pass the module itself"):
        hvd.broadcast_parameters(model.state_dict(), 0)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("other", "message"),
    [
        (lambda: torch.eye(4), r"rank \d has 'adjacency'.*, which rank \d lacks"),
        (lambda: torch.eye(5).to_sparse(), r"\(4, 4\) on rank 0, but .* \(5, 5\) on rank 1\. "),
    ],
    ids=["layout", "shape"],
)
def test_sparse_buffers_that_differ_raise_on_all_ranks(other, message):
    model, optimizer = with_buffer(other() if hvd.rank() == 1 else torch.eye(4).to_sparse())
    with pytest.raises(hvd.MismatchError, match=message):
        hvd.wrap_optimizer(optimizer, model)


# --- an optimizer that the call has returned before ---


def reloaded(*objects):
    torch.save(objects, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def start(**options):
    model = make_model()
    return model, hvd.wrap_optimizer(torch.optim.Adam(model.parameters(), lr=0.1), model, **options)


@pytest.mark.parametrize("is_pickled", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"gradient_as_bucket_view": True},
        {"algorithm": hvd.ShardedUpdate()},
        {"compression": hvd.Int4(min_numel=1, inside_hosts=True)},
    ],
    ids=["default", "bucket views", "ShardedUpdate", "Int4"],
)
def test_second_call_continues_like_an_uninterrupted_run(options, is_pickled):
    reference = start(**options)
    model, optimizer = start(**options)
    train(*reference), train(model, optimizer)
    if is_pickled:
        model, optimizer = reloaded(model, optimizer)
    assert hvd.wrap_optimizer(optimizer, model, **options) is optimizer
    assert_close(train(model, optimizer), train(*reference))


@pytest.mark.parametrize("is_pickled", [False, True])
def test_only_the_first_rank_may_pass_an_earlier_result(is_pickled):
    reference = start()
    model, optimizer = start()
    train(*reference), train(model, optimizer)
    if hvd.rank() != 0:
        model = make_model(seed=1)
        optimizer = torch.optim.Adam(model.parameters())
    elif is_pickled:
        model, optimizer = reloaded(model, optimizer)
    assert_close(train(model, hvd.wrap_optimizer(optimizer, model)), train(*reference))


def test_second_call_replaces_the_options():
    model, optimizer = start(backward_passes_per_step=2)
    assert hvd.wrap_optimizer(optimizer, model).backward_passes_per_step == 1
    assert_close(train(model, optimizer), train(*start()))


def test_rejected_second_call_leaves_the_optimizer_as_it_was():
    model, optimizer = start()
    with pytest.raises(hvd.UsageError, match="backward_passes_per_step=0"):
        hvd.wrap_optimizer(optimizer, model, backward_passes_per_step=0)
    assert_close(train(model, optimizer), train(*start()))


def test_result_of_distributed_optimizer_is_rejected():
    model = make_model()
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters()))
    with pytest.raises(hvd.UsageError, match="already distributed"):
        hvd.wrap_optimizer(optimizer, model)
