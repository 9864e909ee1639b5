"""The transport packs floats, and the zeros in the unused rows of an embedding's gradient."""

from __future__ import annotations

import pytest
import torch
from support.network import packing_ranks as on_rank

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

REASON = unavailable_reason()
pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(bool(REASON), reason=REASON),
]


@pytest.mark.parametrize(("variable", "least", "most"), [(None, 0.01, 0.05), ("0", 1, 1.1)])
def test_bytes_of_an_embedding_gradient(variable, least, most):
    """Each of two hosts uses 1 % of the rows, and sends one dense gradient without the omission."""
    variables = {} if variable is None else {"HORA_OMIT_ZEROS": variable}
    with Network(2) as network, fork_ranks(network, [1, 1], variables) as ranks:
        for train in (on_rank.train_with_optimizer, on_rank.train_with_ddp):
            for share in ranks.call(train):
                assert least <= share <= most, train.__name__


def test_floats_need_fewer_bytes_and_keep_their_bits_in_every_operation():
    def outcomes(variables):
        with Network(2) as network, fork_ranks(network, [1, 1], variables) as ranks:
            return ranks.call(on_rank.run_operations)

    most = {torch.float32: 0.9, torch.bfloat16: 0.79}
    for packed, unchanged in zip(outcomes({}), outcomes({"HORA_OMIT_ZEROS": "0"}), strict=True):
        for (name, dtype), (sent, digest) in packed.items():
            assert digest == unchanged[name, dtype][1], (name, dtype)
            assert sent <= most[dtype] * unchanged[name, dtype][0], (name, dtype)
