"""Training loops with ``data_parallel`` reach the parameters of one process."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from support.training.divided_programs import undivided
from torch import nn
from torch.autograd import forward_ad
from torch.func import functional_call
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]

SIZES = 8, 5, 2, 1  # equal parts, unequal ones, and fewer rows than ranks


def network(*middle):
    return nn.Sequential(nn.Linear(4, 4), *middle, nn.Tanh(), nn.Linear(4, 4)).double()


def batches(sizes=SIZES):
    return [(torch.randn(size, 4).double(), torch.randint(4, (size,))) for size in sizes]


def assert_like_one_process(hvd, script, tolerance=1e-9):
    """Runs ``script(divide, optimizer_of)``, which returns what must be equal."""

    def plain(model):
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.05, eps=1e-3)
        optimizer.no_sync = nullcontext
        return optimizer

    def wrapped(model):
        return hvd.wrap_optimizer(torch.optim.AdamW(model.parameters(), lr=0.05, eps=1e-3), model)

    hvd.set_seed(0)
    expected = script(undivided, plain)
    hvd.set_seed(0)
    found = script(hvd.data_parallel, wrapped)
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)


def train(model, optimizer, loss_of, sizes=SIZES):
    losses = []
    for batch in batches(sizes):
        optimizer.zero_grad()
        losses.append(loss_of(*batch))
        losses[-1].backward()
        optimizer.step()
    return losses, dict(model.named_parameters())


def test_accumulation_clipping_a_scaler_and_a_validation(hvd):
    def script(divide, optimizer_of):
        model = divide(network())
        optimizer, scaler, seen = optimizer_of(model), torch.amp.GradScaler("cpu"), []
        for step in range(4):
            optimizer.zero_grad()
            for index, (inputs, labels) in enumerate(batches()):
                with optimizer.no_sync() if index < 2 else nullcontext():
                    loss = cross_entropy(model(inputs), labels, reduction="sum")
                    scaler.scale(loss * (torch.inf if step == 1 else 1)).backward()
            scaler.unscale_(optimizer)
            seen.append(nn.utils.clip_grad_norm_(model.parameters(), 0.5).nan_to_num(0, 0))
            scaler.step(optimizer)
            scaler.update()
            for mode in torch.no_grad, torch.inference_mode:
                with mode():
                    seen += [model(inputs) for inputs, _ in batches([5, 0])]
        return seen, model.state_dict(), scaler.get_scale()

    assert_like_one_process(hvd, script)


def test_gan_with_two_optimizers_and_a_gradient_penalty(hvd):
    def script(divide, optimizer_of):
        generator, critic = divide(network()), divide(network())
        optimizers = optimizer_of(generator), optimizer_of(critic)
        for real, _ in batches():
            fake = generator(torch.randn_like(real))
            mixed = real.lerp(fake.detach(), torch.rand(len(real), 1).double()).requires_grad_()
            (slope,) = torch.autograd.grad(critic(mixed).sum(), mixed, create_graph=True)
            optimizers[1].zero_grad()
            penalty = (slope.norm(dim=1) - 1).square().mean()
            (critic(fake.detach()).mean() - critic(real).mean() + penalty).backward()
            optimizers[1].step()
            optimizers[0].zero_grad()
            critic(fake).mean().neg().backward()
            optimizers[0].step()
        return generator.state_dict(), critic.state_dict()

    assert_like_one_process(hvd, script)


@pytest.mark.parametrize("weights", ["argument", "captured"])
def test_maml(hvd, weights):
    def script(divide, optimizer_of):
        model = network()
        given = divide(partial(functional_call, model), in_dims=(None, 0))

        def call(fast, inputs):
            if weights == "argument":
                return given(fast, inputs)
            return divide(partial(functional_call, model, fast))(inputs)

        def loss_of(inputs, labels):
            fast = dict(model.named_parameters())
            for _ in range(2):
                inner = cross_entropy(call(fast, inputs), labels)
                slopes = torch.autograd.grad(inner, list(fast.values()), create_graph=True)
                fast = {
                    name: x - 0.3 * y for (name, x), y in zip(fast.items(), slopes, strict=True)
                }
            return cross_entropy(call(fast, -inputs), labels)

        return train(model, optimizer_of(model), loss_of)

    assert_like_one_process(hvd, script)


def test_result_of_one_call_inside_another_as_in_clip(hvd):
    def script(divide, optimizer_of):
        towers = nn.ModuleList([divide(network()), network()])

        def loss_of(inputs, _):
            texts = towers[0](inputs.flip(1))

            @divide
            def contrastive(images, targets):
                return hvd.batch_mean(
                    cross_entropy(towers[1](images) @ texts.T, targets), len(images)
                )

            return contrastive(inputs, torch.arange(len(inputs)))

        return train(towers, optimizer_of(towers), loss_of)

    assert_like_one_process(hvd, script)


def test_function_computes_with_totals_and_has_a_backward_pass_for_each(hvd):
    def script(divide, optimizer_of):
        models = network(), network()
        optimizers = list(map(optimizer_of, models))

        @divide
        def losses_of(inputs, labels):
            chosen = labels == 0  # the loss is a constant on a rank without such rows
            own = models[0](inputs[chosen]).mean() if chosen.any() else torch.tensor(0.0).double()
            terms = hvd.batch_sum([models[1](inputs).square().sum(), (labels >= 0).sum()])
            decay = models[1][0].weight.square().sum()
            return hvd.batch_mean(own, chosen.sum()), (terms[0] / terms[1]).sqrt() + decay

        for inputs, classes in batches():
            labels = classes.clamp(min=1).index_fill(0, torch.tensor(0), 0)
            for loss in losses_of(inputs, labels):
                loss.backward()
            for model, optimizer in zip(models, optimizers, strict=True):
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
        return [each.state_dict() for each in models]

    assert_like_one_process(hvd, script)


def test_gradient_of_an_input_inside_the_call_as_for_forces(hvd):
    def script(divide, optimizer_of):
        model = network()

        @divide
        def forces(positions):
            positions.requires_grad_()
            return torch.autograd.grad(model(positions).sum(), positions, create_graph=True)[0]

        return train(model, optimizer_of(model), lambda x, y: cross_entropy(forces(x), y))

    assert_like_one_process(hvd, script)


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")  # forward-mode differentiation uses it
def test_transforms_and_higher_derivatives_around_the_call(hvd):
    def script(divide, _optimizer_of):
        model, inputs = divide(network()), torch.randn(3, 4).double()
        with torch.no_grad(), forward_ad.dual_level():
            tangent = forward_ad.unpack_dual(model(forward_ad.make_dual(inputs, -inputs))).tangent
        hessian = torch.autograd.functional.hessian(lambda x: model(x).square().sum(), inputs)
        return tangent, hessian, torch.func.jacrev(model)(inputs)

    assert_like_one_process(hvd, script)


def test_samples_of_different_sizes_keep_their_gradients(hvd):
    def script(divide, optimizer_of):
        model = network()
        detect = divide(lambda items: hvd.Samples({"boxes": model(x["image"])} for x in items))
        images = [torch.randn(size, 4).double().requires_grad_() for size in (3, 1, 0, 2, 5)]

        def loss_of(inputs, _):
            found = detect(hvd.Samples({"image": each} for each in images[: len(inputs)]))
            return torch.cat([each["boxes"] for each in found]).cumsum(0).sin().sum()

        return train(model, optimizer_of(model), loss_of), [each.grad for each in images]

    assert_like_one_process(hvd, script)


@pytest.mark.parametrize("place", ["inside", "outside", "in a checkpoint"])
def test_sync_batch_norm_with_any_parts(hvd, place):
    def script(divide, optimizer_of):
        model = network(nn.BatchNorm1d(4))
        model = model if divide is undivided else hvd.convert_sync_batchnorm(model)
        calls = {
            "inside": divide(model),
            "outside": lambda x: divide(model[2:])(model[1](divide(model[0])(x))),
            "in a checkpoint": divide(partial(checkpoint, model, use_reentrant=False)),
        }
        loss_of = lambda x, y: cross_entropy(calls[place](x), y)  # noqa: E731
        trained = train(model, optimizer_of(model), loss_of, SIZES[:-1])
        return trained, model[1].running_mean, place == "outside" or model[1].running_var

    assert_like_one_process(hvd, script)


@pytest.mark.parametrize("is_reentrant", [False, True])
@pytest.mark.parametrize("place", ["inside", "around"])
def test_activation_checkpointing(hvd, place, is_reentrant):
    def script(divide, optimizer_of):
        model = network()
        recomputed = partial(checkpoint, use_reentrant=is_reentrant)

        def centered(rows):
            return model[1:](rows - hvd.batch_mean(rows.mean(0), len(rows)))

        calls = {
            "inside": divide(lambda x: recomputed(divide(model[1:]), model[0](x))),
            "around": lambda x: recomputed(divide(centered), model[0](x)),
        }
        return train(model, optimizer_of(model), lambda x, y: cross_entropy(calls[place](x), y))

    assert_like_one_process(hvd, script)


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_checkpoint_around_the_call_recomputes_the_same_dropout(hvd, is_reentrant):
    inputs = torch.ones(16, 8, requires_grad=True)
    outputs = checkpoint(hvd.data_parallel(nn.Dropout()), inputs, use_reentrant=is_reentrant)
    outputs.sum().backward()
    torch.testing.assert_close(inputs.grad, outputs)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*not a leaf Tensor")  # Dynamo reads .grad at a graph break
@pytest.mark.parametrize("place", ["inside", "around the module", "around the step", "in place"])
def test_compiled_model_is_divided_and_compiled(hvd, place):
    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = network()

        def forward(self, inputs):
            return self.layers(inputs)

    rows = []

    def backend(graph, examples):
        if any(
            "linear" in str(node.target) or node.op == "call_module" for node in graph.graph.nodes
        ):
            rows.extend(len(x) for x in examples if x.ndim == 2 and not isinstance(x, nn.Parameter))
        return torch._dynamo.lookup_backend("aot_eager")(graph, examples)

    def script(divide, optimizer_of):
        model = Model()
        compiled = undivided if divide is undivided else partial(torch.compile, backend=backend)
        call = divide(compiled(model) if place == "inside" else model)
        call = compiled(call) if place == "around the module" else call
        if place == "in place" and divide is not undivided:
            call.compile(backend=backend)
        loss_of = lambda x, y: cross_entropy(call(x), y)  # noqa: E731
        loss_of = compiled(loss_of) if place == "around the step" else loss_of
        return train(model, optimizer_of(model), loss_of, [5 * hvd.size()] * 2)

    torch.compiler.reset()
    assert_like_one_process(hvd, script)
    assert rows == [5]


def test_autocast_with_a_parameter_that_the_script_also_uses_after_the_call(hvd):
    model = nn.Linear(4, 4)
    original, inputs = copy.deepcopy(model), torch.randn(5, 4)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0), model)
    for first, second in (hvd.data_parallel(model), model), (original, original):
        with torch.autocast("cpu"):
            outputs = second(first(inputs))
        outputs.float().square().sum().backward()
    optimizer.step()
    torch.testing.assert_close(model.weight.grad, original.weight.grad, rtol=0.02, atol=0.02)
