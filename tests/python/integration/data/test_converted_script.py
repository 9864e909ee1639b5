"""A converted script reaches the weights of the original, whatever the ranks."""

from __future__ import annotations

import hora.torch as hvd
import pytest
from support.jobs import launched
from support.training import converted_script, lone_passes
from support.training.converted_script import train

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def network():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Network(2) as network:
        yield network


@pytest.mark.cpu_bound
def test_weights_are_the_originals_on_any_ranks_and_after_resuming_on_others(network, tmp_path):
    path = None
    for layout in ([1], [1, 1], [2, 1], [3, 2]):
        with fork_ranks(network, layout) as ranks:
            (weights,) = ranks.call_on([0], train, None)
            expected = [pytest.approx(weights, abs=1e-7)] * sum(layout)
            ranks.call(hvd.init)
            assert ranks.call(train, "data_parallel") == expected
            assert ranks.call(train, "wrap_loader") == expected
            if path:
                assert ranks.call(train, "wrap_loader", "cpu", path) == expected
            path = str(tmp_path / f"saved by {sum(layout)} ranks.pt")
            assert ranks.call(train, "wrap_loader", "cpu", path, 6 + sum(layout)) != expected


@pytest.mark.cpu_bound
def test_weights_are_the_originals_in_a_job_that_loses_rank_0_and_gains_a_rank(tmp_path):
    options = ["-np=3", "--min-np=2", "--spares=0"]
    job = launched.run_forked(options, [converted_script.__file__, tmp_path])
    assert job.output.count(f"with the sizes 33{'2' * 9}{'3' * 9}") == 3, job.output
    assert "Warning" not in job.output


@pytest.mark.parametrize("other_call", ["barrier", "next_epoch", "shutdown"])
def test_error_of_a_pass_on_one_rank_names_the_line_and_the_remedy(network, other_call):
    with fork_ranks(network, [1, 1], {"HORA_STALL_ABORT_SECONDS": "3"}) as ranks:
        message = ranks.call(lone_passes.error_of_evaluation_on_rank_0, other_call)[0]
    assert "use the loader that you passed to wrap_loader" in message
    if other_call != "shutdown":  # that error is raised at once, with the line in its traceback
        line = lone_passes.evaluate.__code__.co_firstlineno + 1
        assert f"evaluate at {lone_passes.__file__}:{line}" in message


@pytest.mark.parametrize("other_call", ["barrier", "next_step", "shutdown"])
def test_error_of_a_divided_call_on_one_rank_names_the_remedy(network, other_call):
    with fork_ranks(network, [1, 1], {"HORA_STALL_ABORT_SECONDS": "3"}) as ranks:
        assert (
            "model.module" in ranks.call(lone_passes.error_of_divided_call_on_rank_0, other_call)[0]
        )
