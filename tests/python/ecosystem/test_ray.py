"""``hora.ray``: functions on ranks that are Ray actors."""

from __future__ import annotations

import logging
import re
import runpy
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from cluster_functions import fail, survive_killed_rank, work
from regression import ALONE, EXAMPLES, needs, run

pytestmark = [needs("ray"), pytest.mark.timeout(300)]


def start_cluster() -> None:
    import ray

    ray.init(
        num_cpus=2, include_dashboard=False, object_store_memory=10**8,
        _node_ip_address="127.0.0.1",
        runtime_env={"env_vars": {"PYTHONPATH": ":".join(sys.path)}},
    )  # fmt: skip


def check_resource_warning() -> None:
    """Occupies one of two CPUs until hora warns that it is waiting for both."""
    import hora.ray
    import ray

    messages = []

    class Listener(logging.Handler):
        def emit(self, record):
            messages.append(record.getMessage())
            ray.kill(holder)

    listener = Listener()
    logging.getLogger("hora.ray").addHandler(listener)
    for options in ({}, {"min_workers": 2}):
        holder = ray.remote(num_cpus=1)(CpuHolder).remote()
        ray.get(holder.ping.remote())
        with patch("hora.ray.resources._WARNING_DELAY_S", 0.1), hora.ray.RayExecutor(2, **options):
            assert "2 ranks need 2 CPU (the cluster has 2, " in messages.pop()
    logging.getLogger("hora.ray").removeHandler(listener)


class CpuHolder:
    def ping(self) -> bool:
        return True


def main(folder: str) -> None:
    import hora.ray

    check_resource_warning()
    with hora.ray.RayExecutor(2) as executor:
        for scale in (1, 10):  # reuses the actors
            expected = [(rank, 2, [3.0 * scale] * 2) for rank in range(2)]
            assert executor.run(work, [scale]) == expected
        with pytest.raises(ValueError, match="no more data"):
            executor.run(fail)
    assert hora.ray.run(work, kwargs={"scale": 2}, num_proc=1) == [(0, 1, [2.0, 2.0])]
    with hora.ray.RayExecutor(2, min_workers=1) as executor:
        (first, second) = executor.run(survive_killed_rank, [folder, 2])
        assert (first[0], second[0], second[1:]) == (0, 1, first[1:])
        _, done, total, sizes = first
        assert total == done * (done + 1) // 2
        assert sizes[0] == sizes[-1] == 2
        assert executor.run(work, [1]) == [(rank, 2, [3.0] * 2) for rank in range(2)]
        with pytest.raises(ValueError, match="no more data"):
            executor.run(fail)
    assert len(list(Path(folder).glob("killed *"))) == 1


def test_executor_runs_functions_and_survives_a_lost_actor(tmp_path):
    run(ALONE, __file__, tmp_path, deadline_s=280)


def test_example(tmp_path):
    pytest.importorskip("sklearn")
    printed = run(ALONE, __file__, tmp_path, str(EXAMPLES / "13_ray.py"), deadline_s=280)
    found = [float(share) for share in re.findall(r"rate .*: ([\d.]+) of new digits", printed)]
    assert len(found) == 4
    assert max(found) >= 0.9 > found[0]


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parent))
    start_cluster()
    if len(sys.argv) > 2:
        runpy.run_path(sys.argv[2], run_name="__main__")
    else:
        main(sys.argv[1])
