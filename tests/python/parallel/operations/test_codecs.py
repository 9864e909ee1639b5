"""Codecs, tested on one host with inside_hosts=True."""

from copy import deepcopy

import pytest
import torch
from support.operations.rank_values import seeded


def codecs(hvd):
    inside = {"inside_hosts": True}
    return [
        (hvd.BF16(**inside), 0.003),
        (hvd.FP16(**inside), 0.001),
        (hvd.Int8(**inside), 0.02),
        (hvd.Int4(**inside), 0.3),
        (hvd.OneBit(**inside), 1.0),
        (hvd.TopK(share=0.3, **inside), 0.8),
    ]


def operand(rank, elements=5000, seed=0, dtype=torch.float32):
    common = torch.randn(elements, generator=seeded(seed))
    own = torch.randn(elements, generator=seeded(100 * seed + rank + 1))
    return (common + own / 4).to(dtype)


def mean(size, **options):
    return torch.stack([operand(rank, **options) for rank in range(size)]).mean(0)


def same_on_all_ranks(hvd, tensor):
    gathered = hvd.allgather(tensor.reshape(1, -1))
    return all(torch.equal(gathered[0], each) for each in gathered)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_allreduce_error_is_within_the_codec_tolerance(hvd, dtype):
    expected = mean(hvd.size())
    for codec, tolerance in codecs(hvd):
        value = operand(hvd.rank(), dtype=dtype)
        reduced = hvd.allreduce(value, name=f"{codec} {dtype}", compression=codec)
        assert reduced.dtype is dtype
        assert same_on_all_ranks(hvd, reduced), codec
        error = (reduced.float() - expected).norm() / expected.norm()
        assert error < tolerance + 0.01, codec
        if hvd.size() > 1 and dtype is torch.float32:
            assert error > 0, codec


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_error_feedback_carries_the_residual_forward(hvd):
    codec = hvd.Int4(inside_hosts=True)
    value = operand(hvd.rank(), seed=3)
    expected = mean(hvd.size(), seed=3)
    results = [hvd.allreduce(value, name="again", compression=codec) for _ in range(20)]
    average = torch.stack(results).mean(0)
    assert (average - expected).norm() < 0.1 * (results[0] - expected).norm() + 1e-5


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_grouped_allreduce_with_a_codec(hvd):
    sizes = [3000, 1, 70]
    tensors = [operand(hvd.rank(), elements, seed) for seed, elements in enumerate(sizes)]
    reduced = hvd.grouped_allreduce(tensors, name="g", compression=hvd.Int8(inside_hosts=True))
    for seed, (elements, tensor) in enumerate(zip(sizes, reduced, strict=True)):
        torch.testing.assert_close(
            tensor, mean(hvd.size(), elements=elements, seed=seed), atol=0.1, rtol=0
        )


def test_codec_mismatch_names_both_codecs(hvd):
    if hvd.size() == 1:
        pytest.skip("one rank agrees with itself")
    codec = hvd.Int8() if hvd.rank() == 0 else hvd.TopK(share=0.25)
    with pytest.raises(hvd.MismatchError, match=r"on compression: rank 0: int8.*top 25 %"):
        hvd.allreduce(torch.ones(8), name="torn", compression=codec)
    assert hvd.allreduce(torch.ones(1)).item() == 1


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_tensor_larger_than_one_exchange(hvd):
    value = operand(hvd.rank(), elements=(4 << 20) + 17)
    reduced = hvd.allreduce(value, name="large", compression=hvd.Int4(inside_hosts=True))
    assert same_on_all_ranks(hvd, reduced)
    assert hvd.size() == 1 or 0 < (reduced - value).abs().max() < 6


def test_unsupported_compression_is_rejected(hvd):
    with pytest.raises(hvd.UsageError, match="float64; float16, bfloat16 and float32 can"):
        hvd.allreduce(torch.ones(2, dtype=torch.float64), name="wide", compression=hvd.Int8())
    with pytest.raises(hvd.UsageError, match="only an allreduce by sum or average"):
        hvd.allreduce(torch.ones(2), op=hvd.Max, name="max", compression=hvd.Int8())
    with pytest.raises(hvd.UsageError, match=r"Int8\(.*pass Compression.fp16"):
        hvd.reducescatter(torch.ones(4), compression=hvd.Int8())
    for wrong in (lambda: hvd.TopK(share=0.9), lambda: hvd.Int4(warmup=-1)):
        with pytest.raises(hvd.UsageError, match=r"0\.9|-1"):
            wrong()
    with pytest.raises(hvd.UsageError, match=r"TopK\(feedback=0\.1\).* TopK\(share=0\.1\)"):
        hvd.TopK(0.1)
    with pytest.raises(hvd.UsageError, match=r"inside_hosts='no'.*must be True or False"):
        hvd.Int8(inside_hosts="no")


def model_and_data(rank):
    torch.manual_seed(4)
    model = torch.nn.Sequential(torch.nn.Linear(40, 64), torch.nn.Tanh(), torch.nn.Linear(64, 8))
    inputs = torch.randn(64, 40, generator=seeded(rank))
    return model, inputs, inputs[:, :8].sign()


def train(hvd, steps, optimizer_of):
    model, _, _ = model_and_data(hvd.rank())
    optimizer = optimizer_of(model)
    return model, optimizer, run_steps(hvd, steps, model, optimizer)


def run_steps(hvd, steps, model, optimizer):
    _, inputs, targets = model_and_data(hvd.rank())
    losses = []
    for _ in range(steps):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


@pytest.mark.parametrize("groups", [None, 1])
def test_training_with_codecs_converges(hvd, groups):
    def optimizer_of(codec):
        return lambda model: hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.9),
            model.named_parameters(),
            compression=codec,
            groups=groups,
        )

    _, _, exact = train(hvd, 30, optimizer_of(hvd.Compression.none))
    for codec in (hvd.Int4(inside_hosts=True), hvd.TopK(share=0.3, inside_hosts=True)):
        model, _, losses = train(hvd, 30, optimizer_of(codec))
        assert losses[-1] < 1.3 * exact[-1] + 0.05, codec
        for parameter in model.parameters():
            assert same_on_all_ranks(hvd, parameter.detach()), codec


@pytest.mark.depends_on_size
def test_small_and_warmup_gradients_are_uncompressed(hvd):
    def optimizer_of(**codec):
        return lambda model: hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1),
            model.named_parameters(),
            compression=hvd.Int4(inside_hosts=True, **codec) if codec else hvd.Compression.none,
        )

    _, _, exact = train(hvd, 6, optimizer_of())
    assert train(hvd, 6, optimizer_of(min_numel=10**6))[2] == exact
    warm = train(hvd, 6, optimizer_of(warmup=4))[2]
    assert warm[:5] == exact[:5]
    assert hvd.size() == 1 or warm != exact


@pytest.mark.depends_on_size
@pytest.mark.parametrize(
    "options",
    [{}, {"groups": 1}, {"backward_passes_per_step": 2}, {"algorithm": "LocalSGD"}],
    ids=["", "groups", "accumulation", "local SGD"],
)
def test_first_matching_pattern_selects_the_codec(hvd, options):
    if "algorithm" in options:
        options = {"algorithm": hvd.LocalSGD(every=2)}

    def optimizer_of(model):
        coded = hvd.Int4(inside_hosts=True, min_numel=1)
        return hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1),
            model.named_parameters(),
            compression={"^2": None, "weight$": coded},
            **options,
        )

    model, optimizer, _ = train(hvd, 4, optimizer_of)
    optimizer.flush()
    residuals = optimizer.state_dict().get("hvd_errors", {"errors": {}})["errors"]
    assert set(residuals) == ({"0.weight"} if hvd.size() > 1 else set())
    for parameter in model.parameters():
        assert same_on_all_ranks(hvd, parameter.detach())


@pytest.mark.parametrize(
    ("patterns", "message"),
    [
        ({"(": None}, r"invalid regular expression '\(': missing \)"),
        ({3: None}, "invalid regular expression 3"),
        ({"weight": "int8"}, r"'int8' for 'weight'. Pass a codec, such as hvd.Int8\(\), or None"),
        ({"head": None}, "'head' applies to no parameter. .*Names: weight, bias"),
        ({"": None, "bias": None}, "'bias' applies to no parameter. Each parameter uses the first"),
    ],
)
def test_invalid_patterns_are_rejected(hvd, patterns, message):
    model = torch.nn.Linear(2, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(hvd.UsageError, match=message):
        hvd.DistributedOptimizer(sgd, model.named_parameters(), compression=patterns)


@pytest.mark.depends_on_size
def test_checkpoint_contains_the_residuals(hvd):
    def optimizer_of(model):
        return hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1),
            model.named_parameters(),
            compression=hvd.TopK(share=0.1, inside_hosts=True),
        )

    def residuals(optimizer):
        saved = optimizer.state_dict().get("hvd_errors", {"errors": {}})["errors"]
        return {name: hvd.allreduce(error, op=hvd.Sum) for name, (error,) in saved.items()}

    model, optimizer, _ = train(hvd, 5, optimizer_of)
    before = residuals(optimizer)
    assert set(before) == ({"0.weight"} if hvd.size() > 1 else set())
    optimizer.flush()
    state = hvd.broadcast_object(optimizer.state_dict(), root_rank=0)
    for name, error in residuals(optimizer).items():
        torch.testing.assert_close(error, before[name])

    model, resumed, _ = train(hvd, 0, optimizer_of)
    resumed.load_state_dict(state)
    # With zero gradients, each residual is either delivered or still pending.
    arrived = {name: torch.zeros_like(error) for name, error in before.items()}
    for _ in range(3):
        for parameter in model.parameters():
            parameter.grad = torch.zeros_like(parameter)
        resumed.synchronize()
        for name in arrived:
            arrived[name] += model.get_parameter(name).grad.flatten().cpu()
        with resumed.skip_synchronize():
            resumed.step()
    for name, error in residuals(resumed).items():
        assert arrived[name].abs().sum() > 0
        torch.testing.assert_close(arrived[name] + error, before[name], atol=1e-3, rtol=1e-2)


@pytest.mark.parametrize("weight", [None, 3])
def test_gradients_of_stacked_parameters(hvd, weight):
    """These gradients share one storage and therefore one version counter."""
    parameters = [torch.nn.Parameter(torch.zeros(40, 50)) for _ in range(3)]
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(parameters, lr=1.0),
        compression=hvd.Compression.none if weight else hvd.BF16(inside_hosts=True),
    )
    for _ in range(2):
        optimizer.zero_grad()
        if weight:
            optimizer.set_weight(weight)
        (torch.stack(parameters) * torch.ones(3, 40, 50)).sum().backward()
        optimizer.step()
    for parameter in parameters:
        torch.testing.assert_close(parameter.detach(), torch.full((40, 50), -2.0))


def test_residuals_update_per_step_not_per_backward_pass(hvd):
    def trained(passes):
        model, inputs, targets = model_and_data(hvd.rank())
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1),
            model.named_parameters(),
            compression=hvd.Int4(inside_hosts=True),
            backward_passes_per_step=passes,
        )
        for _ in range(5):
            optimizer.zero_grad()
            for _ in range(passes):
                (torch.nn.functional.mse_loss(model(inputs), targets) / passes).backward()
            optimizer.step()
        return model[0].weight

    torch.testing.assert_close(trained(2), trained(1), rtol=0, atol=0)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_resumed_training_is_bitwise_identical(hvd):
    def optimizer_of(model):
        return hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9),
            model.named_parameters(),
            compression=hvd.Int4(inside_hosts=True),
        )

    model, optimizer, _ = train(hvd, 5, optimizer_of)
    optimizer.flush()
    states = deepcopy((model.state_dict(), optimizer.state_dict()))
    states = hvd.broadcast_object(states, root_rank=0)
    again, resumed, _ = train(hvd, 0, optimizer_of)
    for one, state in zip((again, resumed), states, strict=True):
        one.load_state_dict(state)
    assert run_steps(hvd, 5, again, resumed) == run_steps(hvd, 5, model, optimizer)
    for ours, expected in zip(again.parameters(), model.parameters(), strict=True):
        assert torch.equal(ours, expected)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_residuals_survive_a_change_in_group_size(hvd):
    """Resumes with half of the ranks, then with all of them."""

    def optimizer_of(**options):
        return lambda model: hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1),
            model.named_parameters(),
            compression=hvd.Int4(inside_hosts=True),
            **options,
        )

    def residuals(optimizer):
        return optimizer.state_dict()["hvd_errors"]["errors"]["0.weight"][0]

    _, optimizer, _ = train(hvd, 5, optimizer_of())
    optimizer.flush()
    before = residuals(optimizer)
    state = optimizer.state_dict()
    part = hvd.add_process_set(range(hvd.size() // 2))
    if part.included():
        _, fewer, _ = train(hvd, 0, optimizer_of(process_set=part))
        fewer.load_state_dict(state)
        fewer.flush()
        state = fewer.state_dict()
        torch.testing.assert_close(part.size() * residuals(fewer), hvd.size() * before)
    _, again, _ = train(hvd, 0, optimizer_of())
    again.load_state_dict(hvd.broadcast_object(state, root_rank=0))
    torch.testing.assert_close(residuals(again), before)
    hvd.remove_process_set(part)
