"""The rows of other ranks arrive in given memory, as ``parallel_loader`` needs for pinning."""

from __future__ import annotations

import pytest
import torch
from hora.torch.parallel_loading.exchange import _DATA
from hora.torch.parts.rows import gather_rows

pytestmark = [
    pytest.mark.cpu_only("only the host's memory is pinned"),
    pytest.mark.depends_on_size,
    pytest.mark.depends_on_backend,
]


@pytest.mark.parametrize("width", [0, 3, 300_000])
@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
def test_rows_arrive_in_their_outputs(hvd, width, dtype):
    rows = 2 * hvd.size() + 1
    expected = [torch.rand(rows, width), torch.arange(rows, dtype=dtype), torch.rand(rows)]
    outputs = list(map(torch.zeros_like, expected[:2]))
    own = [each.tensor_split(hvd.size())[hvd.rank()] for each in expected]
    for index, each in enumerate(outputs):
        own[index] = each.tensor_split(hvd.size())[hvd.rank()].copy_(own[index])
    found = [each.whole for each in gather_rows(_DATA, own, [], 0, outputs=outputs)]
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert [each.data_ptr() for each in found[:2]] == [each.data_ptr() for each in outputs]
