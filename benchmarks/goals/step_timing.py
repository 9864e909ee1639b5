"""Lets libraries take turns with a step of scaling_steps.py, on the same emulated hosts.

Each library has its own processes, because a shared allocator would charge it for the page faults
that another library has caused.
"""

from __future__ import annotations

import itertools
import random
import statistics
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, fields, replace

from benchmarks.cluster import many_cores
from benchmarks.cluster.network import Network
from benchmarks.cluster.ranks import JobError, Ranks, fork_ranks
from benchmarks.goals import jobs, peers, scaling_steps
from benchmarks.goals.measure import Bench
from benchmarks.goals.paired import MIN_TURNS, Samples
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    DDP_ON_HORA,
    DIVIDED,
    EARLIER,
    EARLIER_DDP_ON_HORA,
    GLOO_BF16,
    GLOO_VIEWS,
    HORA_VARIANTS,
    HOROVOD_ADJUSTED,
    HOROVOD_ALONE,
    NO_COMMUNICATION,
    OPTIMIZER,
    OPTIMIZER_WITHOUT_TLS,
    REFERENCE,
    WITHOUT_TLS,
)
from benchmarks.goals.scaling_steps import (
    BF16_HOOK,
    BUCKET_VIEWS,
    DATA_PARALLEL,
    SYNCHRONIZED,
    WRAPPED,
)


@dataclass(frozen=True)
class Library:
    """How the job of one column starts."""

    api: str  # this and the script are the arguments of scaling_steps.init
    script: str = ""
    variables: tuple[tuple[str, str], ...] = ()
    is_reference: bool = False  # whether the ranks have the earlier version of hora
    is_horovod: bool = False  # whether they have the interpreter of the real Horovod


_PLAINTEXT = (("HORA_DATA_PLANE", "auth"),)
LIBRARIES = {
    "hora": Library("hora", WRAPPED),
    WITHOUT_TLS: Library("hora", WRAPPED, _PLAINTEXT),
    DIVIDED: Library("hora", DATA_PARALLEL),
    OPTIMIZER: Library("hora"),
    OPTIMIZER_WITHOUT_TLS: Library("hora", variables=_PLAINTEXT),
    SYNCHRONIZED: Library("hora", SYNCHRONIZED),
    DDP_ON_HORA: Library("DDP", variables=(("HORA_REPLACE_GLOO", "1"),)),
    DDP_ON_GLOO: Library("DDP", variables=(("HORA_REPLACE_GLOO", "0"),)),
    GLOO_BF16: Library("DDP", BF16_HOOK, (("HORA_REPLACE_GLOO", "0"),)),
    GLOO_VIEWS: Library("DDP", BUCKET_VIEWS, (("HORA_REPLACE_GLOO", "0"),)),
    "Horovod": Library("horovod", is_horovod=True),
    NO_COMMUNICATION: Library(""),
    HOROVOD_ALONE: Library("", is_horovod=True),
}
LIBRARIES |= {EARLIER[name]: replace(LIBRARIES[name], is_reference=True) for name in EARLIER}
LIBRARIES[EARLIER_DDP_ON_HORA] = replace(LIBRARIES[DDP_ON_HORA], is_reference=True)
_PEERS = (DDP_ON_GLOO, GLOO_VIEWS, "Horovod", HOROVOD_ADJUSTED)
# The libraries whose differences are recorded.
PAIRS = [
    *itertools.product((*HORA_VARIANTS, *EARLIER.values(), DIVIDED, DDP_ON_HORA), _PEERS),
    *itertools.product(("hora",), (OPTIMIZER, SYNCHRONIZED, DDP_ON_HORA)),
    *EARLIER.items(),
]


@dataclass(frozen=True)
class Schedule:
    """The steps of each job. It has one timed step per turn, unless ``repetitions`` has more."""

    turns: int
    warmup_steps: int = 2  # before the first turn; DDP rebuilds its buckets in the second step
    untimed_steps: int = 0  # directly before each timed step
    pause_s: float = 0.02  # before a step, so that all ranks start it together
    repetitions: Mapping[str, int] = field(default_factory=dict)  # by job; their mean counts


@dataclass(frozen=True)
class Steps:
    """The timed steps. CPU time, bytes and page faults are means over the ranks."""

    seconds: Samples  # from the start of the first rank until all ranks have finished
    cpu_s: Samples
    thread_cpu_s: Samples
    megabytes: Samples
    page_faults: Samples
    checksums: Samples = field(default_factory=dict)  # of each rank's last result


@contextmanager
def start_job(
    bench: Bench,
    network: Network,
    name: str,
    ranks_per_host: int = 1,
    divides_cores: bool = False,
    *,
    cores: int = 0,
    keeps_freed_memory: bool = True,
) -> Iterator[Ranks]:
    """Yields the initialized job of one of ``LIBRARIES``.

    If ``cores`` is not 0, each rank has that many emulated cores.
    """
    library = LIBRARIES[name]
    malloc = jobs.KEEP_FREED_MEMORY if keeps_freed_memory else ()
    if library.is_horovod:
        ranks = jobs.launch_horovod(
            network, malloc, ranks_per_host=ranks_per_host, divides_cores=divides_cores, cores=cores
        )
    else:
        variables = jobs.QUIET | {"HORA_RACKS": network.racks()} | dict(library.variables + malloc)
        preload = []
        if cores:
            variables |= many_cores.variables(cores)
            preload.append(peers.preload("many_cores"))
        ranks = fork_ranks(
            network,
            [ranks_per_host] * len(network.names),
            variables,
            divides_cores=divides_cores,
            timeout_s=600,
            parent=bench.parent(library.is_reference, *preload),
        )
    with ranks as job:
        job.call(scaling_steps.init, library.api, library.script)
        yield job


@contextmanager
def start_jobs(
    bench: Bench,
    network: Network,
    names: Iterable[str],
    *,
    ranks_per_host: int = 1,
    divides_cores: bool = False,
    cores: int = 0,
    keeps_freed_memory: bool = True,
) -> Iterator[dict[str, Ranks]]:
    """Yields an initialized job for each library that is available and not omitted.

    If there is an earlier version of hora, each of ``HORA_VARIANTS`` also gets a job with it.
    """
    omitted = set(bench.omitted)
    if "Horovod" in omitted:
        omitted.add(HOROVOD_ALONE)
    names = [name for name in names if name not in omitted]
    if bench.reference_python and REFERENCE not in omitted:
        names += [EARLIER[name] for name in names if name in EARLIER]
    started = {}
    with ExitStack() as stack:
        for name in dict.fromkeys(names):
            job = start_job(
                bench,
                network,
                name,
                ranks_per_host,
                divides_cores,
                cores=cores,
                keeps_freed_memory=keeps_freed_memory,
            )
            if LIBRARIES[name].is_horovod:
                with bench.part():
                    started[name] = stack.enter_context(job)
            else:
                started[name] = stack.enter_context(job)
        yield started


def _run_step(job: Ranks, pause_s: float) -> list[scaling_steps.Sample]:
    job.call(scaling_steps.reset)
    return job.call(scaling_steps.run_at, time.monotonic() + pause_s)


def time_steps(
    bench: Bench,
    started: dict[str, Ranks],
    schedule: Schedule,
    run_step: Callable[[Ranks, float], list[scaling_steps.Sample]] = _run_step,
) -> Steps:
    """Lets the jobs take turns with their prepared step, checks the results and frees the step.

    Each turn has a random order, so that no library always has the same position or predecessor.
    ``run_step`` runs one step of a job after a pause, and returns the sample of each rank.
    """

    def run(name: str) -> list[scaling_steps.Sample]:
        return run_step(started[name], schedule.pause_s)

    if bench.is_quick:
        schedule = Schedule(MIN_TURNS, warmup_steps=0)
    for name, _ in itertools.product(started, range(schedule.warmup_steps)):
        run(name)
    steps = Steps(*({name: [] for name in started} for _ in fields(Steps)))
    generator = random.Random(0)
    slots = [name for name in started for _ in range(schedule.repetitions.get(name, 1))]
    for _ in range(bench.turns or schedule.turns):
        turn: dict[str, list[list[scaling_steps.Sample]]] = {name: [] for name in started}
        for name in generator.sample(slots, len(slots)):
            for _ in range(schedule.untimed_steps):
                run(name)
            turn[name].append(run(name))
        for name, runs in turn.items():
            seconds = (max(x.end for x in each) - min(x.start for x in each) for each in runs)
            ranks = [sample for each in runs for sample in each]
            steps.seconds[name].append(statistics.fmean(seconds))
            steps.cpu_s[name].append(statistics.fmean(x.cpu_s for x in ranks))
            steps.thread_cpu_s[name].append(statistics.fmean(x.thread_cpu_s for x in ranks))
            steps.megabytes[name].append(statistics.fmean(x.sent_bytes for x in ranks) / 1e6)
            steps.page_faults[name].append(statistics.fmean(x.page_faults for x in ranks))
    for name, job in started.items():
        if NO_COMMUNICATION not in name:
            steps.checksums[name] = job.call(scaling_steps.checksum)
        if len(set(steps.checksums[name])) > 1:
            raise JobError(f"the ranks of {name} have different parameters")
        job.call(scaling_steps.release)
    return steps
