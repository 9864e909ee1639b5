"""The transport does not send the unused rows of an embedding's gradient."""

from __future__ import annotations

import pytest
from support.network import zeros_ranks as on_rank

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
