"""SyncBatchNorm on GPUs, compared with BatchNorm in float64 on the CPU with all data."""

from __future__ import annotations

import copy
import os

import pytest
import torch
import torch.distributed as dist
from support.operations.gpu_operators import GpuOperators

pytestmark = pytest.mark.ranks(2)
TOLERANCES = {torch.float64: 1e-10, torch.float32: 1e-4, torch.float16: 1e-2, torch.bfloat16: 5e-2}
LAYOUTS = {
    "row-major": lambda tensor: tensor,
    "channels-last": lambda tensor: tensor.contiguous(memory_format=torch.channels_last),
    "transposed": lambda tensor: tensor.mT.contiguous().mT,
}


@pytest.mark.parametrize(
    ("dtype", "layout", "first_rows", "parameters"),
    [
        (torch.float64, "transposed", 3, torch.float64),
        (torch.float32, "row-major", 0, torch.float32),
        (torch.float32, "channels-last", 1, None),
        (torch.float16, "channels-last", 3, torch.float32),
        (torch.float16, "row-major", 1, torch.float32),
        (torch.bfloat16, "row-major", 3, torch.bfloat16),
    ],
    ids=str,
)
def test_results_equal_those_of_one_process(hvd, dtype, layout, first_rows, parameters):
    torch.manual_seed(0)
    sizes = [first_rows] + [2] * (hvd.size() - 1)
    whole, gradient = (torch.randn(sum(sizes), 3, 2, 4).to(dtype) for _ in range(2))
    whole[:, 0] += 5
    whole[:first_rows, 1] = 1  # no variance on the first rank
    reference = torch.nn.BatchNorm2d(3, affine=bool(parameters), dtype=torch.float64)
    for parameter in reference.parameters():
        parameter.data = torch.tensor([0.5, -1, 2], dtype=torch.float64)
    norm = hvd.SyncBatchNorm(3, affine=bool(parameters), device="cuda", dtype=parameters)
    norm.load_state_dict(reference.state_dict())

    def own(tensor):
        return tensor.split(sizes)[hvd.rank()]

    inputs = LAYOUTS[layout](own(whole).cuda()).requires_grad_()
    output = norm(inputs)
    output.backward(own(gradient).cuda())
    whole = whole.double().requires_grad_()
    expected = reference(whole)
    expected.backward(gradient.double())
    totals = [hvd.allreduce(each.grad, op=hvd.Sum) for each in norm.parameters()]
    assert output.dtype == dtype
    torch.testing.assert_close(
        [each.cpu().double() for each in (output, inputs.grad, *totals, *norm.buffers())],
        [
            *map(own, (expected, whole.grad)),
            *(each.grad for each in reference.parameters()),
            *(each.double() for each in reference.buffers()),
        ],
        rtol=TOLERANCES[dtype],
        atol=TOLERANCES[dtype],
    )


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)
@pytest.mark.parametrize("gradient_layout", ["row-major", "channels-last"])
@pytest.mark.parametrize("layout", ["row-major", "channels-last"])
def test_gradients_of_16_bits_are_summed_in_32_bits(hvd, dtype, layout, gradient_layout):
    torch.manual_seed(0)
    whole = torch.randn(2 * hvd.size(), 2, 32, 32).to(dtype)
    gradient = (500 * (whole + torch.rand(whole.shape))).to(dtype)  # the sums exceed 65504
    norm, reference = hvd.SyncBatchNorm(2, device="cuda"), torch.nn.BatchNorm2d(2).double()
    own = slice(2 * hvd.rank(), 2 * hvd.rank() + 2)
    inputs = LAYOUTS[layout](whole[own].cuda()).requires_grad_()
    norm(inputs).backward(LAYOUTS[gradient_layout](gradient[own].cuda()))
    whole = whole.double().requires_grad_()
    reference(whole).backward(gradient.double())
    for found, expected in zip(norm.parameters(), reference.parameters(), strict=True):
        total = hvd.allreduce(found.grad, op=hvd.Sum).cpu().double()
        torch.testing.assert_close(total, expected.grad, rtol=1e-5, atol=0)
    torch.testing.assert_close(inputs.grad.cpu().double(), whole.grad[own], rtol=1e-2, atol=1e-2)


@pytest.mark.parametrize("momentum", [0.1, None])
@pytest.mark.parametrize("rows", [0, 1, 3])
def test_ranks_without_rows_get_the_statistics_of_one_process(hvd, rows, momentum):
    torch.manual_seed(0)
    whole = torch.randn(rows, 3, 4) + 2
    reference = torch.nn.BatchNorm1d(3, momentum=momentum)
    norm = hvd.convert_sync_batchnorm(copy.deepcopy(reference)).cuda()
    is_last = hvd.rank() == hvd.size() - 1
    for _ in range(2):
        output = norm(whole[: rows * is_last].cuda().requires_grad_())
        output.sum().backward()
        torch.testing.assert_close(output.cpu(), reference(whole)[: rows * is_last])
    torch.testing.assert_close(norm.state_dict(), reference.state_dict(), check_device=False)
    gathered = hvd.allgather(torch.cat([norm.running_mean, norm.running_var])[None])
    assert (gathered == gathered[0]).all()


@pytest.mark.parametrize("shape", [(1, 3, 4), (1, 3)], ids=["several values", "one value"])
def test_repeated_row_does_not_count(hvd, shape):
    torch.manual_seed(0)
    row = torch.randn(shape)
    norm = hvd.SyncBatchNorm(3, momentum=1.0, device="cuda")
    inputs = row.cuda().requires_grad_()
    hvd.data_parallel(norm)(inputs).sum().backward()
    values = row.view(3, -1)
    torch.testing.assert_close(norm.running_mean.cpu(), values.mean(1))
    expected = values.var(1) if len(shape) > 2 else torch.zeros(3)
    torch.testing.assert_close(norm.running_var.cpu(), expected)
    assert inputs.grad.abs().max() < 1e-3


def test_running_statistics_of_16_bits_allow_large_counts(hvd):
    norm = hvd.SyncBatchNorm(1, momentum=1.0, device="cuda", dtype=torch.float16)
    norm(torch.full((2, 1, 40_000), float(hvd.rank()), device="cuda").half())
    assert norm.running_mean.item() == (hvd.size() - 1) / 2


WITHOUT_KERNEL = "_unsafe_view", "resize_", "set_"


def kernels_of(step):
    """Runs the step, and returns its calls that launch a kernel."""
    with GpuOperators() as operators:
        step()
    return [each for each in operators.kernels if each.name not in WITHOUT_KERNEL]


def step_of(norm, dtype, layout):
    """Returns a function that makes a forward and a backward pass."""
    inputs = LAYOUTS[layout](torch.randn(4, 3, 8, 8, device="cuda").to(dtype)).requires_grad_()
    gradient = torch.ones_like(inputs)
    return lambda: torch.autograd.grad(norm(inputs), [inputs, *norm.parameters()], gradient)


@pytest.fixture
def pytorch_layer(hvd, tmp_path):
    """PyTorch's synchronized layer, on NCCL if each rank has a GPU."""
    store = f"file://{hvd.broadcast_object(str(tmp_path), 0)}/store"
    dist.init_process_group("hora", init_method=store, rank=hvd.rank(), world_size=hvd.size())
    yield torch.nn.SyncBatchNorm(3, device="cuda")
    torch.cuda.synchronize()
    dist.destroy_process_group()


FORMATS = [
    (torch.float32, "row-major"),
    (torch.float16, "row-major"),
    (torch.bfloat16, "channels-last"),
]


@pytest.mark.parametrize(("dtype", "layout"), FORMATS, ids=str)
def test_only_fused_operators_read_the_activations(hvd, dtype, layout):
    step = step_of(hvd.SyncBatchNorm(3, device="cuda"), dtype, layout)
    names = [each.name.removeprefix("batch_norm_") for each in kernels_of(step) if each.size == 768]
    assert names == ["stats", "elemt", "backward_reduce", "backward_elemt"]


def test_layer_runs_no_more_operators_than_that_of_pytorch(hvd, pytorch_layer):
    for dtype, layout in FORMATS:
        counts = []
        for norm in hvd.SyncBatchNorm(3, device="cuda"), pytorch_layer:
            step = step_of(norm, dtype, layout)
            step()
            counts.append(len(kernels_of(step)))
        assert 0 < counts[0] <= counts[1], (dtype, layout)


def test_layer_launches_no_more_kernels_than_that_of_pytorch(hvd, pytorch_layer):
    if "CUDA_SIMULATOR_DIRECTORY" in os.environ:
        pytest.skip("the profiler sees no kernels on simulated GPUs")
    for dtype, layout in FORMATS:
        counts = []
        for norm in hvd.SyncBatchNorm(3, device="cuda"), pytorch_layer:
            step = step_of(norm, dtype, layout)
            step()
            torch.cuda.synchronize()
            with torch.profiler.profile() as profile:
                step()
                torch.cuda.synchronize()
            counts.append(sum(each.device_type.name == "CUDA" for each in profile.events()))
        assert 0 < counts[0] <= counts[1], (dtype, layout)
