"""The parameters and buffers of a divided call stay equal, or all ranks raise with a remedy."""

from __future__ import annotations

import copy
import functools
import gc
import types
import weakref

import pytest
import torch
from hora.torch.divided.checks.comparisons import Comparisons
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]


@pytest.fixture(autouse=True)
def next_call_works(hvd):
    yield
    assert hvd.data_parallel(torch.neg)(torch.arange(5)).tolist() == [0, -1, -2, -3, -4]


def plain(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def wrapped(hvd, model, **options):
    return hvd.wrap_optimizer(plain(model), model, **options)


def train(call, optimizer, batches, before=lambda _: None):
    for batch in batches:
        before(batch)
        optimizer.zero_grad()
        (call(batch) - 1).square().mean().backward()
        optimizer.step()


def assert_equal_on_all_ranks(hvd, model):
    own = {name: each.tolist() for name, each in model.state_dict().items()}
    assert hvd.allgather_object(own) == [own] * hvd.size()


def hidden(model):
    """Returns a function in which no search by name finds the model."""
    holder = {model}
    return lambda inputs: next(iter(holder))(inputs)  # noqa: PLW0108


class Trainer:
    def __init__(self, model):
        self.parts = types.SimpleNamespace(models={"main": model})

    def __call__(self, inputs):
        return self.predict(inputs)

    def predict(self, inputs):
        return self.parts.models["main"](inputs)


def with_global(model):
    return eval("lambda inputs: model(inputs)", {"model": model})


def with_other_file(model):
    """Returns a function that passes an object to a function from another file of the script."""
    library = types.ModuleType("losses")
    library.__file__ = "/project/losses.py"
    source = "def predict(state, inputs): return state.network(inputs)"
    exec(compile(source, library.__file__, "exec"), vars(library))
    state = types.SimpleNamespace(network=model)
    return lambda inputs: library.predict(state, inputs)


def call_with_argument(hvd, model):
    return functools.partial(hvd.data_parallel(Trainer.predict), Trainer(model))


CALLS = {
    "module": lambda hvd, model: hvd.data_parallel(model),
    "method of the module": lambda hvd, model: hvd.data_parallel(model.forward),
    "closure": lambda hvd, model: hvd.data_parallel(lambda x: model(x)),  # noqa: PLW0108
    "global variable": lambda hvd, model: hvd.data_parallel(with_global(model)),
    "decorated": lambda hvd, model: hvd.data_parallel(torch.enable_grad()(with_global(model))),
    "default": lambda hvd, model: hvd.data_parallel(lambda x, net=model: net(x)),
    "partial": lambda hvd, model: hvd.data_parallel(functools.partial(lambda f, x: f(x), model)),
    "method": lambda hvd, model: hvd.data_parallel(Trainer(model).predict),
    "callable object": lambda hvd, model: hvd.data_parallel(Trainer(model)),
    "other file": lambda hvd, model: hvd.data_parallel(with_other_file(model)),
    "argument": call_with_argument,
}


# --- parameters ----------------------------------------------------------------------------------


@pytest.mark.parametrize("has_grad", [False, True])
@pytest.mark.parametrize("kind", CALLS)
def test_missing_seed_raises_in_the_first_call_even_for_one_layer(hvd, kind, has_grad):
    model = nn.Sequential(*(nn.Linear(3, 3) for _ in range(40)))
    inputs = torch.randn(6, 3)
    torch.manual_seed(hvd.rank())
    model.append(nn.Linear(3, 1))
    message = r"parameter '40\.weight' has other values on rank.* 1.*hvd\.set_seed\(0\)"
    with torch.set_grad_enabled(has_grad), pytest.raises(hvd.MismatchError, match=message):
        CALLS[kind](hvd, model)(inputs)
    hvd.set_seed(0)
    model[40] = nn.Linear(3, 1)
    assert_close(CALLS[kind](hvd, model)(inputs), model(inputs))


def test_missing_seed_raises_for_a_tensor_and_for_a_model_without_a_name(hvd):
    inputs = torch.randn(6, 3)
    torch.manual_seed(hvd.rank())
    weights = [torch.randn(3, requires_grad=True)]
    with pytest.raises(hvd.MismatchError, match=r"tensor 'weights\[0\]' has other .*set_seed"):
        hvd.data_parallel(lambda x: x * weights[0])(inputs)
    model = nn.Sequential(nn.Linear(3, 2), nn.LayerNorm(2))
    with pytest.raises(hvd.MismatchError, match=r"parameter of shape \[2, 3\] .*set_seed"):
        hvd.data_parallel(hidden(model))(inputs)


@pytest.mark.parametrize("kind", ["module", "closure", "hidden"])
def test_any_parameter_that_comes_to_differ_is_found(hvd, kind):
    for index in 0, 7, 17:
        model, inputs = nn.Sequential(*(nn.Linear(2, 2) for _ in range(9))), torch.randn(6, 2)
        call = hvd.data_parallel(hidden(model)) if kind == "hidden" else CALLS[kind](hvd, model)
        call(inputs)
        list(model.parameters())[index].data += hvd.rank() == 1
        with pytest.raises(hvd.MismatchError, match=r"parameter .* on rank 1 than on rank 0"):
            list(map(call, [inputs] * 10))


@pytest.mark.parametrize("has_names", [False, True])
def test_ranks_may_use_different_experts_and_their_own_leaves(hvd, has_names):
    router = nn.Linear(2, 2)
    experts = [nn.Sequential(nn.Linear(2, 2), nn.LayerNorm(2)) for _ in range(hvd.size())]
    first, *others = [each if has_names else hidden(each) for each in (router, *experts)]

    @hvd.data_parallel
    def call(inputs, step):
        noise = torch.randn(len(inputs), 2, requires_grad=True)
        return others[(hvd.rank() + step) % hvd.size()](first(inputs + noise))

    for step in range(6):
        assert call(torch.randn(8, 2), step // 2).shape == (8, 2)
        for index, each in enumerate(experts):
            each[1].weight.data += index


def test_models_that_the_function_does_not_read_may_differ(hvd):
    state = types.SimpleNamespace(model=nn.Linear(3, 1), average=nn.Linear(3, 1), report=None)
    if hvd.rank() == 0:
        state.average.weight.data += 1
        state.report = nn.BatchNorm1d(3)
    call = hvd.data_parallel(lambda x: state.model(x) if len(x) else state.report(x))
    inputs = torch.randn(8, 3)
    assert_close(call(inputs), state.model(inputs))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_rounding_is_no_difference(hvd, dtype):
    model = nn.Conv2d(16, 16, 3).to(dtype, memory_format=torch.channels_last)
    model.weight.data[0] *= 1 + (hvd.rank() == 1) * torch.finfo(dtype).eps
    model.register_buffer("bounds", torch.tensor([-torch.inf, torch.nan, 1]))
    call, inputs = hvd.data_parallel(model), torch.randn(4, 16, 3, 3, dtype=dtype)
    call(inputs)
    model.weight.data[0] += hvd.rank()
    with pytest.raises(hvd.MismatchError, match="parameter 'weight'"):
        call(inputs)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_embedding_with_max_norm_must_read_the_whole_batch_first(hvd, is_wrapped):
    def script(divide, optimizer_of, has_remedy=True):
        model = copy.deepcopy(original)
        before = torch.no_grad()(model[0].forward) if has_remedy else len
        train(divide(model), optimizer_of(model), batches, before)
        return model.state_dict()

    original = nn.Sequential(nn.Embedding(40, 6, max_norm=1.0), nn.Linear(6, 1))
    batches = torch.randint(40, (9, 12))
    optimizer_of = functools.partial(wrapped, hvd) if is_wrapped else plain
    with pytest.raises(hvd.MismatchError, match=r"'0\.weight'.*max_norm=.* on the whole batch"):
        script(hvd.data_parallel, optimizer_of, has_remedy=False)
    assert_close(script(hvd.data_parallel, optimizer_of), script(lambda x: x, plain, False))


class ActNorm(nn.Module):
    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(3))
        self.is_initialized = False

    def forward(self, inputs):
        if not self.is_initialized:
            self.is_initialized = True
            self.shift.data.copy_(-inputs.mean(0))
        return inputs + self.shift


def test_act_norm_must_be_initialized_by_an_undivided_call(hvd):
    reference, batches = nn.Sequential(nn.Linear(3, 3), ActNorm()), torch.randn(3, 8, 3)
    failing, model = (hvd.data_parallel(copy.deepcopy(reference)) for _ in range(2))
    with pytest.raises(hvd.MismatchError, match=r"'1\.shift'.*ActNorm.*model\.module"):
        train(failing, wrapped(hvd, failing), batches)
    model.module(batches[0])
    train(model, wrapped(hvd, model), batches)
    train(reference, plain(reference), batches)
    assert_close(model.state_dict(), reference.state_dict())


@pytest.mark.parametrize("shards", ["DistributedSampler", "wrap_loader"])
@pytest.mark.parametrize("algorithm", ["LocalSGD", "Gossip"])
def test_local_updates_need_shards_and_a_flush_before_a_divided_call(hvd, algorithm, shards):
    def optimizer_of(model):
        return hvd.DistributedOptimizer(plain(model), algorithm=getattr(hvd, algorithm)(every=20))

    model, inputs = nn.Linear(3, 1), torch.randn(6 * hvd.size(), 3)
    failing, reference = copy.deepcopy(model), copy.deepcopy(model)
    remedy = rf"{algorithm}.*DistributedSampler.*optimizer\.flush"
    with pytest.raises(hvd.MismatchError, match=remedy):
        train(hvd.data_parallel(failing), optimizer_of(failing), [inputs] * 2)
    optimizer = optimizer_of(model)
    if shards == "wrap_loader":
        loader = hvd.wrap_loader(DataLoader(inputs, len(inputs)))
    else:
        loader = DataLoader(inputs, 6, sampler=hvd.DistributedSampler(inputs))
    train(model, optimizer, loader)
    optimizer.flush()
    train(reference, plain(reference), [inputs])  # one local step and a mean equal one step
    assert_close(hvd.data_parallel(model)(inputs), reference(inputs))


@pytest.mark.parametrize("cause", ["one row", "learning rate", "rounding"])
def test_optimizer_raises_for_a_difference_that_no_call_has_found_instead_of_warning(
    hvd, cause, monkeypatch
):
    monkeypatch.setattr(Comparisons, "add_state", lambda *_: None)
    model = nn.Linear(3, 2)
    optimizer, batches = wrapped(hvd, model), torch.randn(4, 8, 3)
    if hvd.rank() == 1 and cause == "learning rate":
        optimizer.param_groups[0]["lr"] = 0.2
    elif hvd.rank() == 1:
        model.weight.data[0] *= 1 + (1e-6 if cause == "rounding" else 0.1)
    if cause == "rounding":
        train(hvd.data_parallel(model), optimizer, batches)
        return
    advice = "max_norm" if cause == "one row" else "learning rate 'lr'"
    with pytest.raises(hvd.MismatchError, match=f"parameter 'weight' on rank 1 differs.*{advice}"):
        train(hvd.data_parallel(model), optimizer, batches)


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("kind", ["module", "closure"])
def test_lazy_module_gets_the_same_parameters_on_all_ranks(hvd, kind, is_wrapped):
    model = nn.Sequential(nn.LazyLinear(3), nn.LazyBatchNorm1d(), nn.LazyLinear(1))
    optimizer = wrapped(hvd, model) if is_wrapped else plain(model)
    train(CALLS[kind](hvd, model), optimizer, torch.randn(3, 4 * hvd.size(), 5))
    assert_equal_on_all_ranks(hvd, model)
    assert not any(each._forward_pre_hooks for each in model)


def test_call_keeps_no_model_alive_and_leaves_its_memory_resizable(hvd):
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)).double()
    hvd.data_parallel(model)(torch.randn(4 * hvd.size(), 3).double())
    assert all(each.untyped_storage().resizable() for each in model.state_dict().values())
    references = list(map(weakref.ref, (model, *model, model[1].running_mean)))
    del model
    gc.collect()
    assert [each() for each in references] == [None] * 4


# --- buffers -------------------------------------------------------------------------------------


class Center(nn.Module):
    def __init__(self, mean_of):
        super().__init__()
        self.register_buffer("running_mean", torch.zeros(3))
        self.mean_of = mean_of

    def forward(self, inputs):
        self.running_mean.lerp_(self.mean_of(inputs.mean(0), len(inputs)), 0.3)
        return inputs - self.running_mean


@pytest.mark.parametrize("kind", ["module", "closure", "hidden"])
def test_buffer_with_the_name_of_a_running_statistic_is_compared(hvd, kind):
    def script(mean_of):
        model = nn.Sequential(Center(mean_of), copy.deepcopy(head))
        call = hvd.data_parallel(hidden(model)) if kind == "hidden" else CALLS[kind](hvd, model)
        train(call, wrapped(hvd, model), batches)
        return model.state_dict()

    head, batches = nn.Linear(3, 1), torch.randn(3, 8, 3)
    with pytest.raises(hvd.MismatchError, match=r"buffer '0\.running_mean' .*hvd\.batch_mean"):
        script(lambda mean, _: mean)
    found = script(hvd.batch_mean)
    reference = nn.Sequential(Center(hvd.batch_mean), head)
    train(reference, plain(reference), batches)
    assert_close(found, reference.state_dict())


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
def test_quantization_aware_training_updates_its_observers_in_an_undivided_pass(hvd):
    from torch.ao import quantization

    def observe(inputs):
        model.apply(quantization.enable_observer)
        with torch.no_grad():
            model.module(inputs)
        model.apply(quantization.disable_observer)

    def create():
        hvd.set_seed(0)
        layers = quantization.QuantStub(), nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 1)
        model = nn.Sequential(*layers)
        model.qconfig = quantization.get_default_qat_qconfig("x86")
        return quantization.prepare_qat(model, inplace=True)

    batches = torch.randn(4, 12, 3)
    reference, failing, model = create(), hvd.data_parallel(create()), hvd.data_parallel(create())
    with pytest.raises(hvd.MismatchError, match=r"enable_observer.*module.*disable_observer"):
        train(failing, wrapped(hvd, failing), batches)
    train(model, wrapped(hvd, model), batches, observe)
    train(reference, plain(reference), batches)
    reference.apply(quantization.disable_observer)
    assert_close(model.state_dict(), reference.state_dict())


# --- running statistics --------------------------------------------------------------------------


def normalized():
    return nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("kind", ["module", "closure", "scripted", "InstanceNorm"])
def test_call_averages_the_statistics_that_no_optimizer_averages(hvd, kind):
    if kind == "scripted" and not hasattr(torch.jit, "script"):
        pytest.skip("PyTorch has removed torch.jit.script")
    model = normalized()
    if kind == "InstanceNorm":
        model[0] = nn.InstanceNorm1d(3, track_running_stats=True)
    reference = copy.deepcopy(model)
    model = torch.jit.script(model) if kind == "scripted" else model
    call = CALLS.get(kind, CALLS["module"])(hvd, model)
    with torch.no_grad():  # as a teacher in training mode
        for rows in 2 * hvd.size() + 1, 1, 3 * hvd.size():
            inputs = torch.randn(rows, 3, 3)
            call(inputs), reference(inputs)
            assert_equal_on_all_ranks(hvd, model)
    assert_close(model.state_dict()["0.running_mean"], reference[0].running_mean)
    model.eval()
    assert_close(call(inputs), model(inputs))


@pytest.mark.parametrize("kind", ["module", "closure"])
def test_evaluation_averages_the_statistics_of_passes_after_the_last_step(hvd, kind, engine):
    model, batches = normalized(), torch.randn(3, 4 * hvd.size(), 3)
    reference, call = copy.deepcopy(model), CALLS[kind](hvd, model)
    optimizer = wrapped(hvd, model)
    for _ in range(2):
        model.train()
        train(call, optimizer, batches[:2])
        before = len(engine.calls)
        call(batches[2])  # as the generator of a GAN does for its critic
        assert len(engine.calls) == before + 1
        model.eval()
        assert_close(call(batches[0]), model(batches[0]))
        before = len(engine.calls)
        call(batches[0])
        assert len(engine.calls) == before + 1
        assert_equal_on_all_ranks(hvd, model)
        for batch in batches:
            reference(batch)
        assert_close(model[0].running_mean, reference[0].running_mean)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_gan_samples_in_eval_mode_after_the_steps_of_its_critic(hvd, is_wrapped):
    generator = hvd.data_parallel(nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)))
    critic = hvd.data_parallel(normalized())
    optimizers = [wrapped(hvd, each) if is_wrapped else plain(each) for each in (generator, critic)]
    for noise, real in torch.randn(3, 2, 4 * hvd.size(), 3):
        generator.train()
        train(lambda x: critic(generator(x)), optimizers[0], [noise])
        train(lambda x: critic(x) - critic(generator(x).detach()), optimizers[1], [real])
        generator.eval()
        assert_close(generator(noise), generator.module(noise))
        assert_equal_on_all_ranks(hvd, nn.ModuleList([generator, critic]))


def test_evaluation_on_one_rank_only_raises(hvd):
    model, inputs = hvd.data_parallel(normalized()), torch.randn(4 * hvd.size(), 3)
    model(inputs)
    model.train(hvd.rank() != 0)
    with pytest.raises(hvd.MismatchError, match="rank 0 has reached the first evaluation of 1"):
        model(inputs)


@pytest.mark.parametrize("remedy", ["broadcast_parameters", "wrap_optimizer"])
@pytest.mark.parametrize("cause", ["average_running_stats=False", "DistributedOptimizer"])
def test_statistics_that_the_script_keeps_per_rank_raise_in_an_evaluation(hvd, cause, remedy):
    model, inputs = normalized(), torch.randn(8 * hvd.size(), 3)
    call = hvd.data_parallel(model)
    parts = hvd.wrap_loader(DataLoader(inputs, len(inputs)))
    if cause == "DistributedOptimizer":
        train(model, hvd.DistributedOptimizer(plain(model)), parts)
    else:
        train(call, optimizer := wrapped(hvd, model, average_running_stats=False), [inputs])
    model.eval()
    message = rf"running statistic '0\.running_mean' .* eval\(\) mode.*{remedy}"
    with pytest.raises(hvd.MismatchError, match=message):
        call(inputs)
    if remedy == "broadcast_parameters":
        hvd.broadcast_parameters(model)
    else:
        optimizer = wrapped(hvd, model := normalized())
        train(model, optimizer, parts)
    assert_close(hvd.data_parallel(model.eval())(inputs), model(inputs))


# --- PyTorch's own wrappers ----------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["module", "closure"])
def test_ddp_inside_a_call_keeps_the_statistics_of_rank_0(hvd, world, kind):
    model, batches = normalized(), torch.randn(3, 4 * hvd.size(), 3)
    reference, ddp = copy.deepcopy(model), nn.parallel.DistributedDataParallel(model)
    call = CALLS[kind](hvd, ddp)
    train(call, plain(model), batches)
    ddp.eval()
    with torch.no_grad():
        assert_close(call(batches[0]), model(batches[0]))
        for batch in batches:
            reference(batch[:4])
    assert_close(model[0].running_mean, reference[0].running_mean)


@pytest.mark.parametrize("kind", ["module", "closure", "hidden"])
def test_sharded_parameters_inside_a_call_are_no_difference(hvd, world, kind):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 1))
    reference, batches = copy.deepcopy(model), torch.randn(4, 7, 3)
    mesh = init_device_mesh("cpu", (hvd.size(),))
    for each in model[0], model[2], model:
        fully_shard(each, mesh=mesh)
    call = hvd.data_parallel(hidden(model)) if kind == "hidden" else CALLS[kind](hvd, model)
    train(call, plain(model), batches)
    train(reference, plain(reference), batches)
    with torch.no_grad():
        assert_close(call(batches[0]), reference(batches[0]))
