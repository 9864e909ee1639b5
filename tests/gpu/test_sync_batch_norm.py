"""SyncBatchNorm on GPUs, compared with BatchNorm in float64 on the CPU with all data."""

from __future__ import annotations

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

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


def test_only_fused_operators_read_the_activations(hvd):
    inputs = torch.randn(4, 3, 8, 8, device="cuda").half().requires_grad_()
    gradient = torch.ones_like(inputs)
    norm = hvd.SyncBatchNorm(3, device="cuda")
    names = []

    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            is_large = any(getattr(each, "shape", None) == inputs.shape for each in args)
            if is_large and not operator.is_view:
                names.append(operator.overloadpacket.__name__.removeprefix("batch_norm_"))
            return operator(*args, **(kwargs or {}))

    with Recorder():
        torch.autograd.grad(norm(inputs), inputs, gradient)
    assert names == ["stats", "elemt", "backward_reduce", "backward_elemt"]
