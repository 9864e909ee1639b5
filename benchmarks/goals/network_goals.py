"""The goals on three networks.

TCP keeps the kernel's settings. hora runs with ``HORA_REPLACE_GLOO=1``, and gets the racks in
``HORA_RACKS``. All libraries run on the same hosts and take turns.
"""

from __future__ import annotations

import functools
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.cluster.network import Network
from benchmarks.cluster.ranks import JobError, Ranks, fork_ranks, run_script
from benchmarks.goals import cluster_calls, cluster_goals, network_calls, peers, worker
from benchmarks.goals.cluster_calls import DDP_STEP, INIT, NEW_GROUP
from benchmarks.goals.jobs import (
    KEEP_FREED_MEMORY,
    QUIET,
    Link,
    launch_horovod,
    launch_mpi,
    require_hosts,
    run_program,
)
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.network_calls import OPERATIONS
from benchmarks.goals.results import GLOO_FP16, KIB, MIB, TRIPS, format_size

CONGESTION_CONTROLS = ("cubic", "bbr")
MODEL = "google/bert_uncased_L-2_H-128_A-2"
TRAINING_STEPS = 30
CODEC = "int8"


@dataclass(frozen=True)
class Setup:
    """An emulated network."""

    hosts: int = 8
    mbit: int = 0  # of each host's link
    uplink_mbit: int = 0
    is_alternating: bool = False  # whether the odd and the even hosts form the racks
    delay_ms: float = 0
    congestion_control: str = "cubic"

    def label(self) -> str:
        parts = [f"{self.hosts} hosts"] if self.delay_ms else []
        parts += [["in order", "alternating"][self.is_alternating]] if self.uplink_mbit else []
        return ", ".join([*parts, self.congestion_control.upper()])


SWITCH = Setup(mbit=500)
RACKS = Setup(uplink_mbit=400)
DISTANT = Setup(delay_ms=12)
NETWORKS = {"Switch": SWITCH, "Racks": RACKS, "Distant": DISTANT}


def variations(*setups: Setup) -> dict[str, Setup]:
    """Returns each setup with each congestion control, by its label."""
    varied = (replace(x, congestion_control=name) for x in setups for name in CONGESTION_CONTROLS)
    return {setup.label(): setup for setup in varied}


SWITCH_SETUPS = variations(SWITCH)
RACK_SETUPS = variations(RACKS, replace(RACKS, is_alternating=True))
LARGE_DISTANT_SETUPS = variations(replace(DISTANT, hosts=16))
DISTANT_SETUPS = variations(DISTANT) | LARGE_DISTANT_SETUPS


@contextmanager
def emulated(bench: Bench, setup: Setup) -> Iterator[Network]:
    """Yields the hosts of a setup."""
    require_hosts()
    hosts = min(4, setup.hosts) if bench.is_quick else setup.hosts
    second = range(1, hosts, 2) if setup.is_alternating else range(hosts // 2, hosts)
    with ExitStack() as stack:
        network = Network(
            hosts,
            delay_ms=setup.delay_ms,
            congestion_control=setup.congestion_control,
            second_rack=second if setup.uplink_mbit else (),
            uplink_mbit=setup.uplink_mbit,
        )
        stack.enter_context(network)
        if setup.mbit:
            stack.enter_context(network.limited(setup.mbit))
        yield network


@contextmanager
def torch_job(network: Network, library: str, **variables: str) -> Iterator[Ranks]:
    variables |= QUIET | {"HORA_REPLACE_GLOO": str(int(library == "hora"))}
    variables["HORA_RACKS"] = network.racks()
    with fork_ranks(network, [1] * len(network.names), variables, timeout_s=600) as job:
        yield job


@contextmanager
def all_libraries(bench: Bench, network: Network) -> Iterator[dict[str, Ranks]]:
    """Yields an initialized job for each library that is available."""
    with ExitStack() as stack:
        jobs = {name: stack.enter_context(torch_job(network, name)) for name in ("hora", "Gloo")}
        for job in jobs.values():
            cluster_goals.time_call(job, INIT, 1)
        for name in () if bench.is_quick else peers.NETWORK_MPI:
            with bench.part():
                job = stack.enter_context(launch_mpi(network, name))
                job.call(worker.init, "mpi")
                jobs[name] = job
        if not bench.is_quick:
            with bench.part():
                job = stack.enter_context(launch_horovod(network))
                job.call(worker.init, "horovod")
                jobs["Horovod"] = job
        yield jobs


def processor_ticks() -> tuple[int, int, int]:
    """Returns the idle, the stolen and all time of this machine."""
    ticks = [int(x) for x in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[3], ticks[7], sum(ticks)


def time_once(job: Ranks, pause_s: float) -> float:
    job.call(network_calls.fill)
    start = time.monotonic() + max(pause_s, 0.001 * len(job.connections))
    starts, ends = zip(*job.call(network_calls.run_at, start), strict=True)
    return max(ends) - max(starts)


@dataclass
class Timing:
    """The shortest time of each library, and the uplink's bytes during one call of hora."""

    seconds: dict[str, float]
    uplink_bytes: float

    def over_best_peer(self) -> float:
        return self.seconds["hora"] / min(x for name, x in self.seconds.items() if name != "hora")


def time_libraries(
    bench: Bench,
    network: Network,
    jobs: dict[str, Ranks],
    call: tuple[str, int],
    repetitions: int,
    *,
    pause_s: float = 0,
) -> Timing:
    """The calls of one library are consecutive, because a pause changes TCP's windows."""
    timing = Timing({}, 0)
    repetitions = 1 if bench.is_quick else repetitions
    for name, job in jobs.items():
        job.call(network_calls.prepare, name in peers.NETWORK_MPI, call[0], bench.size(call[1]))
        carried = network.uplink_bytes()
        before = processor_ticks()
        timing.seconds[name] = min(time_once(job, pause_s) for _ in range(repetitions))
        if name == "hora":
            idle, stolen, total = (b - a for a, b in zip(before, processor_ticks(), strict=True))
            print(
                f"{'':14}with hora, {idle / max(1, total):.0%} of the processor's time was idle "
                f"and {stolen / max(1, total):.0%} stolen"
            )
            sent = (b - a for a, b in zip(carried, network.uplink_bytes(), strict=True))
            timing.uplink_bytes = max(sent, default=0) / repetitions
        job.call(network_calls.check)
    return timing


def record_rate_limited(bench: Bench, table: str, setup: Setup, least: Sequence[float]) -> None:
    """``least`` has the fewest bytes on the busiest link for each operation, in tensors."""
    nbytes = 16 * MIB
    with bench.part(), emulated(bench, setup) as network, all_libraries(bench, network) as jobs:
        for op, share in zip(OPERATIONS, least, strict=True):
            timing = time_libraries(bench, network, jobs, (op, nbytes), 4)
            case = f"{op}, {setup.label()}"
            bound = 8e-6 * share * nbytes / (setup.mbit or setup.uplink_mbit)
            bench.record(table, case, timing.seconds | {"Bound": bound})
            limit = 1.08 if setup.mbit else 1.25
            bench.at_most(f"{case}, time over the bound", timing.seconds["hora"] / bound, limit)
            if setup.mbit:
                bench.at_most(f"{case}, time over the best peer's", timing.over_best_peer(), 1)
            else:
                carried = timing.uplink_bytes / (share * nbytes)
                bench.at_most(f"{case}, uplink's bytes over the least", carried, 1.05)


@goal("N1", SWITCH_SETUPS)
def collectives_on_switch(bench: Bench) -> None:
    """Collectives of 16 MiB on one switch."""
    for label in filter(bench.selects, SWITCH_SETUPS):
        record_rate_limited(bench, "switch", SWITCH_SETUPS[label], (14 / 8, 7 / 8, 7 / 8, 1))


@goal("N2", RACK_SETUPS)
def collectives_on_racks(bench: Bench) -> None:
    """Collectives of 16 MiB on two racks."""
    for label in filter(bench.selects, RACK_SETUPS):
        record_rate_limited(bench, "racks", RACK_SETUPS[label], (1, 1 / 2, 1 / 2, 1))


def record_round_trips(bench: Bench, table: str, case: str, timing: Timing) -> None:
    trips = {name: each / (2e-3 * DISTANT.delay_ms) for name, each in timing.seconds.items()}
    bench.record(table, case, trips, TRIPS)
    bench.at_most(f"{case}, time over the best peer's", timing.over_best_peer(), 1)


@goal("N3", DISTANT_SETUPS)
def collectives_on_distant_hosts(bench: Bench) -> None:
    """Collectives of 4 MiB on distant hosts, also after a second without traffic."""
    for label in filter(bench.selects, DISTANT_SETUPS):
        setup = DISTANT_SETUPS[label]
        with bench.part(), emulated(bench, setup) as network, all_libraries(bench, network) as jobs:
            for op in OPERATIONS:
                for table, repetitions, pause_s in (("distant", 6, 0), ("after-pause", 2, 1)):
                    timing = time_libraries(
                        bench, network, jobs, (op, 4 * MIB), repetitions, pause_s=pause_s
                    )
                    record_round_trips(bench, table, f"{op}, {label}", timing)
                    if op == "allreduce":
                        speedup = timing.seconds["Gloo"] / timing.seconds["hora"]
                        bench.at_least(f"{table}, speedup over Gloo", speedup, 3)


@goal("N4", LARGE_DISTANT_SETUPS)
def ddp_step_on_distant_hosts(bench: Bench) -> None:
    """DDP's exchange of 3 MB of gradients on 16 distant hosts."""
    for label in filter(bench.selects, LARGE_DISTANT_SETUPS):
        seconds = {}
        with bench.part(), emulated(bench, LARGE_DISTANT_SETUPS[label]) as network:
            for library in ("hora", "Gloo"):
                with torch_job(network, library) as job:
                    cluster_goals.time_call(job, INIT, 1)
                    steps = range(1 if bench.is_quick else 8)
                    job.call(cluster_calls.prepare, DDP_STEP)
                    seconds[library] = min(cluster_goals.time_prepared(job) for _ in steps)
                    job.call(cluster_calls.check_result)
            record_round_trips(bench, "distant", f"{DDP_STEP}, {label}", Timing(seconds, 0))
            bench.at_least("speedup", seconds["Gloo"] / seconds["hora"], 3)


@goal("N5")
def allreduce_on_unlimited_link(bench: Bench) -> None:
    """Allreduce between two hosts on an unlimited link, against Gloo without encryption."""
    limits = {12_000: (5, 4), 1_500_000: (3, 1.1), 25_000_000: (2, 0.6)}
    for has_tls, label in ((False, "unlimited link"), (True, "unlimited link, TLS")):
        for nbytes, limit in limits.items():
            times = cluster_goals.compare_on_link(bench, label, nbytes, Link(), has_tls=has_tls)
            cluster_goals.check_speedup(
                bench, f"{format_size(nbytes)}, {label}", times, limit[has_tls]
            )
    link = Link(mbit=3000)
    times = cluster_goals.compare_on_link(bench, "3 Gbit/s, TLS", 25_000_000, link, has_tls=True)
    cluster_goals.check_speedup(bench, "25 MB at 3 Gbit/s", times, 0.97)


def add_to_path(folders: Sequence[str]) -> None:
    sys.path += folders


def add_fp16_hook() -> None:
    """Registers PyTorch's float16 hook on every DDP model that this rank creates."""
    create = DistributedDataParallel.__init__

    @functools.wraps(create)
    def create_with_hook(model: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        create(model, *args, **kwargs)
        model.register_comm_hook(None, fp16_compress_hook)

    DistributedDataParallel.__init__ = create_with_hook


def fine_tune(network: Network, library: str, arguments: Sequence[str], **variables: str) -> dict:
    model, *rest = arguments
    with (
        tempfile.NamedTemporaryFile("r") as result,
        torch_job(network, library, **variables, **dict(KEEP_FREED_MEMORY)) as job,
    ):
        if library == GLOO_FP16:
            job.call(add_fp16_hook)
        job.call(add_to_path, [str(peers.site_packages(x)) for x in ("Transformers", "Accelerate")])
        job.call(
            run_script, str(Path(__file__).with_name("fine_tune.py")), model, result.name, *rest
        )
        return json.load(result)


def download_model(name: str) -> str:
    """Returns the folder of the model, because the emulated hosts cannot reach its hub."""
    code = "import sys, huggingface_hub as hub; print(hub.snapshot_download(sys.argv[1], "
    code += "allow_patterns=['*.json', '*.txt', '*.safetensors']))"
    path = f"PYTHONPATH={peers.python_path('Transformers')}"
    try:
        return run_program("env", path, sys.executable, "-c", code, name).strip()
    except JobError as error:
        raise peers.UnavailableError(f"cannot download {name}: {error}") from error


def fine_tuning_seconds(bench: Bench, case: str, setup: Setup) -> dict[str, float]:
    """Records and returns the times to reach Gloo's validation loss."""
    model = download_model(MODEL)
    steps = 1 if bench.is_quick else TRAINING_STEPS
    with emulated(bench, setup) as network:
        runs = {"Gloo": fine_tune(network, "Gloo", [model, str(steps)])}
        # Other rounding must not cost an evaluation interval.
        target = 1.01 * runs["Gloo"]["loss"]
        arguments = [model, str(3 * steps), str(target)]
        runs |= {name: fine_tune(network, name, arguments) for name in (GLOO_FP16, "hora")}
        runs[CODEC] = fine_tune(network, "hora", arguments, HORA_COMPRESS=CODEC)
    for name, run in runs.items():
        print(f"{'':14}{name}: loss {run['loss']:.3f} after {run['steps']} steps")
        if run["loss"] > target and not bench.is_quick:
            raise JobError(f"{name} did not reach the validation loss {target:.3f}")
    seconds = {name: run["seconds"] for name, run in runs.items()}
    bench.record("fine-tuning", case, seconds)
    return seconds


@goal("N6", NETWORKS)
def fine_tuning_time_to_loss(bench: Bench) -> None:
    """An unedited Trainer fine-tunes a small BERT until it reaches Gloo's validation loss."""
    for case in filter(bench.selects, NETWORKS):
        with bench.part():
            seconds = fine_tuning_seconds(bench, case, NETWORKS[case])
            bench.at_least(f"{case}, speedup with {CODEC}", seconds["Gloo"] / seconds[CODEC], 3)


@goal("N7")
def small_calls_on_distant_hosts(bench: Bench) -> None:
    """Small calls on 8 distant hosts against all peers, and the start of a job."""
    with bench.part(), emulated(bench, DISTANT) as network, all_libraries(bench, network) as jobs:
        for op, nbytes in ((op, nbytes) for nbytes in (4, 128 * KIB) for op in OPERATIONS):
            timing = time_libraries(bench, network, jobs, (op, nbytes), 5)
            record_round_trips(bench, "small-distant", f"{op}, {format_size(nbytes)}", timing)
    with bench.part():
        limits = {
            INIT: 23.4,
            NEW_GROUP: 0.1,
            "`all_reduce`, 4 B": 0.6,
            "`all_reduce`, 128 KiB": 1.2,
        }
        for name, trips in cluster_goals.round_trips(bench, (8, 1), list(limits)).items():
            bench.at_most(name, trips, limits[name], TRIPS)


def first_calls(bench: Bench, library: str, op: str) -> list[float]:
    """Returns the seconds of a job's first two calls, on new hosts without cached TCP metrics."""
    with emulated(bench, replace(DISTANT, hosts=13)) as network, torch_job(network, library) as job:
        cluster_goals.time_call(job, INIT, 1)
        job.call(network_calls.prepare, False, op, bench.size(4 * MIB))
        seconds = [time_once(job, pause_s=0) for _ in range(2)]
        job.call(network_calls.check)
    return seconds


@goal("N9")
def first_calls_on_distant_hosts(bench: Bench) -> None:
    """The first calls of 4 MiB on 13 distant hosts, whose connections have small windows."""
    for op in ("allreduce", "broadcast"):
        with bench.part():
            calls = {name: first_calls(bench, name, op) for name in ("hora", "Gloo")}
            for index, ordinal in enumerate(("first", "second")):
                timing = Timing({name: seconds[index] for name, seconds in calls.items()}, 0)
                record_round_trips(bench, "first-calls", f"{ordinal} {op}", timing)
