"""Random programs with ``data_parallel`` have the results and gradients of one process."""

from __future__ import annotations

import pytest
from support.training import divided_programs

pytestmark = [
    pytest.mark.cpu_only("tests/gpu repeats the random programs"),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]


def test_random_functions_containers_and_dimensions(hvd):
    for seed in range(120):
        divided_programs.check_seed(seed)


@pytest.mark.filterwarnings("ignore:data_parallel. every row")
def test_random_lengths_shares_and_pieces(hvd):
    for seed in range(40):
        divided_programs.check_padded_seed(seed)


@pytest.mark.filterwarnings("ignore:data_parallel. every row")
def test_random_rows_with_several_masks(hvd):
    for seed in range(30):
        divided_programs.check_seed_with_masks(seed)
