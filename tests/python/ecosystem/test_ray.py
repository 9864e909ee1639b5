"""``hora.ray``: functions on ranks that are Ray actors."""

from __future__ import annotations

import logging
import os
import re
import runpy
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from cluster_functions import (
    Accumulator,
    PersistentLoader,
    check_folds,
    fail,
    follow_sizes,
    hash_label,
    report,
    return_early,
    sum_over_gloo,
    survive_killed_rank,
    survive_preemption,
    work,
)
from regression import ALONE, EXAMPLES, loses_a_task, needs, run

pytestmark = [
    pytest.mark.full,
    needs("ray"),
    pytest.mark.usefixtures("local_ray"),
    pytest.mark.timeout(300),
]


def start_cluster(**options) -> None:
    import ray

    # Like the nodes of a real cluster, the workers do not have the Horovod alias on their path.
    paths = [path for path in sys.path if not path.endswith("horovod/path")]
    os.environ["PYTHONPATH"] = ":".join(paths)
    ray.init(
        num_cpus=2,
        num_gpus=2,
        include_dashboard=False,
        object_store_memory=10**8,
        _node_ip_address="127.0.0.1",
        **options,
    )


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


def check_horovod_executor() -> None:
    import horovod.spark.task as view
    import ray
    from horovod.ray import RayExecutor

    settings = RayExecutor.create_settings(timeout_s=60, nics={"lo"})
    executor = RayExecutor(settings, num_workers=2, use_gpu=True)
    executor.start(Accumulator, [10], {"step": 2}, extra_env_vars={"FLAVOR": 7})
    assert executor.execute(lambda worker: worker.add()) == [16, 16]
    assert executor.execute(lambda worker: worker.add()) == [22, 22]
    assert executor.execute_single(lambda worker: worker.total) == 22
    assert ray.get(executor.run_remote(report, args=["FLAVOR"])) == ["7", "7"]
    assert executor.run(report, ["HORA_NETWORK_INTERFACES"]) == ["lo", "lo"]
    first, second = executor.run(lambda: os.environ["CUDA_VISIBLE_DEVICES"])
    assert first == second and sorted(first.split(",")) == ["0", "1"]
    assert executor.run(lambda: view.__name__) == ["horovod.spark.task"] * 2
    with pytest.raises(ValueError, match="no more data"):
        executor.run(fail)
    assert executor.run(work, kwargs={"scale": 1}) == [(rank, 2, [3.0] * 2) for rank in range(2)]
    executor.shutdown()

    with RayExecutor(settings=settings, num_hosts=1, num_slots=2, cpus_per_slot=1) as executor:
        assert [size for _, size, _ in executor.run(work, [1])] == [2, 2]
    impatient = RayExecutor.create_settings(placement_group_timeout_s=0.2)
    with pytest.raises(TimeoutError, match=r"3 ranks need 3 CPU \(the cluster has 2"):
        RayExecutor(impatient, num_workers=3).start()
    with pytest.raises(ValueError, match="pass one of num_workers, num_hosts, min_workers"):
        RayExecutor(settings, num_workers=2, num_hosts=1)
    with pytest.raises(ValueError, match="use_gpu=False contradicts"):
        RayExecutor(settings, num_workers=2, gpus_per_worker=1)


def check_discovery() -> None:
    """Changes the number of slots whenever rank 0 logs that the job has reached a size."""
    from horovod.ray import ElasticRayExecutor, RayExecutor
    from horovod.ray.elastic import RayHostDiscovery
    from horovod.ray.elastic_v2 import TestDiscovery

    (address,) = RayHostDiscovery().find_available_hosts_and_slots()
    one_slot = TestDiscovery(1, 1, 1000, cpus_per_worker=2)
    assert one_slot.find_available_hosts_and_slots() == {address: 1}

    class Discovery:
        def __init__(self, sizes):
            self.sizes = sizes
            self.logged = []

        def find_available_hosts_and_slots(self):
            return {address: self.sizes[min(len(self.logged), len(self.sizes) - 1)]}

    settings = ElasticRayExecutor.create_settings(min_np=1)
    settings.discovery = discovery = Discovery([1, 2, 1])
    with ElasticRayExecutor(settings, env_vars={"FLAVOR": 7}, override_discovery=False) as executor:
        results = executor.run(lambda: follow_sizes([1, 2, 1]), [discovery.logged.append])
        assert results == [[1, 2, 1]]
        assert discovery.logged == [{"size": size} for size in (1, 2, 1)]
        assert executor.run(report, ["FLAVOR"]) == ["7"]
        assert executor.run(worker_fn=lambda: report("FLAVOR")) == ["7"]

    settings = RayExecutor.create_settings()
    settings.discovery = discovery = Discovery([2, 1])
    limited = RayExecutor(settings, min_workers=1, reset_limit=0, override_discovery=False)
    with limited, pytest.raises(RuntimeError, match="more than reset_limit=0 times"):
        limited.run(follow_sizes, [[2, 1]], callbacks=[discovery.logged.append])
    with RayExecutor(settings, min_workers=1) as executor:  # takes the whole cluster
        assert [size for _, size, _ in executor.run(work, [1])] == [2, 2]


def check_stages(folder: str) -> None:
    import hora.ray

    with hora.ray.RayExecutor(2, min_workers=2) as executor:
        check_folds(executor.run, folder)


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


@loses_a_task
def test_executor_runs_functions_and_survives_a_lost_actor(tmp_path):
    run(ALONE, __file__, tmp_path, deadline_s=280)


def check_replaced_gloo_and_preemption(folder: str) -> None:
    import hora.ray

    with hora.ray.RayExecutor(2) as executor:
        assert executor.run(sum_over_gloo) == [(3, True)] * 2
        assert len(set(executor.run(hash_label))) == 1
    assert hora.ray.run(survive_preemption, [folder], num_proc=2, min_workers=2) == [2, 2]


def check_hash_seeds() -> None:
    import hora.ray
    import ray

    def hash_of_job(variables=None, **options) -> int:
        executor = hora.ray.RayExecutor(2, **options)
        executor.start(extra_env_vars=variables)
        (value,) = set(executor.run(hash_label))
        executor.shutdown()
        return value

    command = [sys.executable, "-c", "print(hash('label'))"]
    default, expected = (
        int(subprocess.check_output(["env", f"PYTHONHASHSEED={seed}", *command])) for seed in (0, 7)
    )
    os.environ.pop("PYTHONHASHSEED", None)
    start_cluster()
    assert hash_of_job() == hash_of_job(min_workers=2) == default
    with patch.dict(os.environ, PYTHONHASHSEED="7"):
        assert hash_of_job() == expected
    assert hash_of_job({"PYTHONHASHSEED": 7}, min_workers=2) == expected
    ray.shutdown()
    start_cluster(runtime_env={"env_vars": {"PYTHONHASHSEED": "7"}})
    assert hash_of_job() == expected


def test_actors_have_the_hash_seed_0_or_that_of_the_user(tmp_path):
    run(ALONE, __file__, tmp_path, "hash", deadline_s=280)


def is_key_file(path: str) -> bool:
    """The path names a descriptor, whose number the actor can reuse after its session."""
    try:
        return "hora-secret" in os.readlink(path)
    except OSError:
        return False


def check_shutdown() -> None:
    import hora.ray
    from support.jobs.waiting import wait_until

    executor = hora.ray.RayExecutor(hora.ray.RayExecutor.create_settings(), num_workers=2)
    executor.start()
    executor.run(work, [1])
    key_files = executor.run(report, ["HORA_SECRET_FILE"])
    assert all(map(is_key_file, key_files))
    executor.shutdown()
    assert not any(map(is_key_file, key_files))

    executor.start(PersistentLoader)
    for pid in executor.execute(PersistentLoader.worker_pid):
        os.kill(pid, signal.SIGKILL)  # as Ray does when it stops the actor
        wait_until(lambda pid=pid: ") Z " in Path(f"/proc/{pid}/stat").read_text(), "its death")
    assert executor.run(os.getppid)  # PyTorch's handler of SIGCHLD has raised no exception
    executor.run_remote(signal.pause)
    executor.shutdown()  # returns although the actors are busy


@pytest.mark.allow_stderr("Exception ignored .* rank_session", "SystemExit")  # of the busy actors
def test_shutdown_ends_the_session_of_idle_actors_and_kills_busy_ones(tmp_path):
    run(ALONE, __file__, tmp_path, "shutdown", deadline_s=280)


def check_late_shutdown() -> None:
    import hora.ray
    import ray

    settings = hora.ray.RayExecutor.create_settings()
    executors = [
        hora.ray.RayExecutor(settings, num_workers=1),
        hora.ray.RayExecutor(settings, min_workers=1, max_workers=1),
    ]
    for executor in executors:
        executor.start()
        executor.run(os.getpid)
    ray.shutdown()
    for executor in executors:
        executor.shutdown()
        assert not ray.is_initialized()

    start_cluster()
    for executor in executors:
        executor.start()
        executor.run(os.getpid)
    ray.shutdown()
    start_cluster()
    for executor in executors:
        with pytest.raises(ValueError, match=r"has no actors: call start\(\) first"):
            executor.run(os.getpid)
        executor.start()
        assert executor.run(work, [1]) == [(0, 1, [1.0, 1.0])]
        executor.shutdown()


@pytest.mark.allow_stderr("Exception ignored .* rank_session", "SystemExit")  # of the killed actor
def test_executor_outlives_the_shutdown_of_ray_and_does_not_start_ray_again(tmp_path):
    run(ALONE, __file__, tmp_path, "late shutdown", deadline_s=280)


def check_early_return() -> None:
    import hora.ray
    from hora.errors import HoraError

    assert hora.ray.run(return_early, [0], num_proc=2, min_workers=2) == ["finished"]
    with pytest.raises(HoraError, match=r"has returned .* rank 0 has not run .* lower min_workers"):
        hora.ray.run(return_early, [1], num_proc=2, min_workers=2)


@loses_a_task
def test_job_ends_when_one_rank_returns(tmp_path):
    run(ALONE, __file__, tmp_path, "return", deadline_s=280)


@pytest.mark.basic
@loses_a_task
def test_runtime_env_replaces_gloo_and_a_preempted_rank_is_replaced(tmp_path):
    run(ALONE, __file__, tmp_path, "gloo", deadline_s=280)


@loses_a_task
def test_stages_recover_in_consecutive_jobs(tmp_path):
    printed = run(ALONE, __file__, tmp_path, "stages", deadline_s=280)
    assert "set min_workers to the full size" in printed


@loses_a_task
def test_executors_with_horovods_arguments(tmp_path):
    run((*ALONE, "-m", "hora.horovod"), __file__, tmp_path, "horovod", deadline_s=280)


def test_example(tmp_path):
    pytest.importorskip("sklearn")
    printed = run(ALONE, __file__, tmp_path, str(EXAMPLES / "13_ray.py"), deadline_s=280)
    found = [float(share) for share in re.findall(r"rate .*: ([\d.]+) of new digits", printed)]
    assert len(found) == 4
    assert max(found) >= 0.9 > found[0]


if __name__ == "__main__":
    sys.path += [str(folder) for folder in Path(__file__).parents[:2]]
    if sys.argv[2:] == ["gloo"]:
        start_cluster(runtime_env={"env_vars": {"HORA_REPLACE_GLOO": "1"}})
        check_replaced_gloo_and_preemption(sys.argv[1])
        sys.exit()
    if sys.argv[2:] == ["hash"]:
        check_hash_seeds()
        sys.exit()
    start_cluster()
    if sys.argv[2:] == ["horovod"]:
        check_horovod_executor()
        check_discovery()
    elif sys.argv[2:] == ["stages"]:
        check_stages(sys.argv[1])
    elif sys.argv[2:] == ["return"]:
        check_early_return()
    elif sys.argv[2:] == ["shutdown"]:
        check_shutdown()
    elif sys.argv[2:] == ["late shutdown"]:
        check_late_shutdown()
    elif len(sys.argv) > 2:
        runpy.run_path(sys.argv[2], run_name="__main__")
    else:
        main(sys.argv[1])
