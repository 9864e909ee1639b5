"""The goals for ``data_parallel`` with rows of different lengths, and ranks of different speeds.

The models really compute, on two ranks that each have half of the cores and one thread.
DDP has ``gradient_as_bucket_view=True``. hora and glibc have their default settings.
"""

from __future__ import annotations

import functools
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from benchmarks.cluster import ranks
from benchmarks.cluster.ranks import JobError, Ranks
from benchmarks.goals import balance_models, balance_steps, jobs, peers, scaling_steps
from benchmarks.goals.balance_models import DECODER, ENCODER, SPEECH, TRANSLATOR
from benchmarks.goals.balance_steps import DDP_VARIANTS, Case
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.network_goals import Setup, emulated
from benchmarks.goals.paired import MIN_TURNS, Figures, Samples
from benchmarks.goals.results import (
    AUTO_SHARES,
    BOTH_OPTIONS,
    DDP_ON_GLOO,
    DIVIDED,
    FIXED_SHARES,
    GROUPED,
    MASKED,
    ONE_PROCESS,
    ONE_PROCESS_MASKED,
    ONE_PROCESS_SORTED,
    PASSES,
    REBALANCED,
    UNEQUAL_DDP,
    UNPADDED,
)
from benchmarks.goals.scaling_goals import check_difference
from benchmarks.goals.step_timing import LIBRARIES, Schedule, time_steps
from benchmarks.goals.text_lengths import (
    CLIPS,
    EQUAL,
    INDEPENDENT_TARGETS,
    INSTRUCTIONS,
    REVIEWS,
    SENTENCES,
    SIMILAR_TARGETS,
)

ONE_HOST = Setup(hosts=1)
MAX_DISTANCE = 1e-5  # from a weight of one process; a step changes a weight by up to 2e-5
LARGE_JOB_RANKS = 8
BUSY_PROCESSES = 2
# Ends with the process whose ID it gets, also if that is killed.
_BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"
_DOWNLOAD = """import sys, huggingface_hub
for name in "config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json":
    huggingface_hub.hf_hub_download(sys.argv[1], name)"""


def _by_name(*cases: Case) -> dict[str, Case]:
    return {case.name: case for case in cases}


ENCODER_CASES = _by_name(
    Case(ENCODER, INSTRUCTIONS, 32, turns=8),
    Case(ENCODER, SENTENCES, 32, turns=10),
    Case(ENCODER, REVIEWS, 16, turns=6),
)
DECODER_CASES = _by_name(
    Case(DECODER, INSTRUCTIONS, 16, turns=6),
    Case(DECODER, SENTENCES, 16, turns=8),
    Case(DECODER, REVIEWS, 8, turns=6),
)
TRANSLATION_CASES = _by_name(
    Case(TRANSLATOR, SIMILAR_TARGETS, 16, turns=6),
    Case(TRANSLATOR, INDEPENDENT_TARGETS, 16, turns=6),
)
SPEECH_CASES = _by_name(Case(SPEECH, CLIPS, 16, turns=6))
LINKS = {"1 Gbit/s": 1000, "10 Gbit/s": 10_000}
PEERS = (DDP_ON_GLOO, REBALANCED, GROUPED)
# For the larger models, of which each rank keeps up to 1.5 GB between its turns.
FEW_VARIANTS = (ONE_PROCESS_SORTED, DDP_ON_GLOO, REBALANCED, MASKED, UNPADDED)
TRIAL_BATCHES = 2  # on which batch_rebalance tries each number of passes
MAX_TIME_OVER_UNPADDED = 1.15
# The least speed of mask against other variants, by the model and the lengths.
MIN_SPEEDS = {
    (ENCODER, INSTRUCTIONS): {DDP_ON_GLOO: 2.5, GROUPED: 1},
    (ENCODER, SENTENCES): {DDP_ON_GLOO: 1.4},
    (TRANSLATOR, SIMILAR_TARGETS): {DDP_ON_GLOO: 2.3},
    (TRANSLATOR, INDEPENDENT_TARGETS): {DDP_ON_GLOO: 1.9},
    (SPEECH, CLIPS): {DDP_ON_GLOO: 1.4},
}
# Grouping by length has other batches, so its turns form no pairs.
PAIRS = [
    *itertools.product((MASKED, DIVIDED, AUTO_SHARES), (DDP_ON_GLOO,)),
    (MASKED, REBALANCED),
    (MASKED, UNPADDED),
    (AUTO_SHARES, UNEQUAL_DDP),
    (AUTO_SHARES, ONE_PROCESS),
    (BOTH_OPTIONS, DIVIDED),
    *((AUTO_SHARES, name) for name in FIXED_SHARES),
]


@contextmanager
def start_variants(bench: Bench, setup: Setup, names: Iterable[str]) -> Iterator[dict[str, Ranks]]:
    """Yields an initialized job for each variant, whose ranks have imported Transformers.

    A variant has two ranks, or one process with all cores.
    """
    with emulated(bench, setup) as network, ExitStack() as stack:
        parent = bench.parent(False, f"PYTHONPATH={peers.python_path('Transformers')}")
        parent.call(ranks.preload, *balance_models.MODULES)
        started = {}
        for name in names:
            library = LIBRARIES[DDP_ON_GLOO if name in DDP_VARIANTS else "hora"]
            layout = [1] if ONE_PROCESS in name else [2 // setup.hosts] * setup.hosts
            variables = jobs.QUIET | dict(library.variables)
            job = ranks.fork_ranks(
                network, layout, variables, divides_cores=True, timeout_s=600, parent=parent
            )
            started[name] = stack.enter_context(job)
            if ONE_PROCESS not in name or name in balance_steps.OPTIONS:
                started[name].call(scaling_steps.init, library.api, library.script)
        yield started


@contextmanager
def busy_processes(job: Ranks, rank: int) -> Iterator[None]:
    """Leaves a rank a third of one core while the block runs."""
    core = min(job.call_on([rank], os.sched_getaffinity, 0)[0])
    command = ["taskset", "-c", str(core), sys.executable, "-c", _BUSY_LOOP, str(os.getpid())]
    with ExitStack() as stack:
        for _ in range(BUSY_PROCESSES):
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        yield


@functools.cache
def download(model: str) -> None:
    """Puts a pretrained model into the cache, because the emulated hosts cannot reach the Hub."""
    python = "env", f"PYTHONPATH={peers.python_path('Transformers')}", sys.executable
    jobs.run_program(*python, "-c", _DOWNLOAD, balance_models.CHECKPOINTS[model], timeout_s=1800)


def sized(bench: Bench, case: Case) -> Case:
    """Returns the case with the turns and the model of this run, and downloads that model."""
    if not bench.is_quick and case.model in balance_models.CHECKPOINTS:
        download(case.model)
    turns = bench.turns or (MIN_TURNS if bench.is_quick else case.turns)
    return replace(case, turns=turns, is_tiny=bench.is_quick)


def pass_counts(case: Case, ranks: int) -> dict[str, int]:
    """Returns those of ``PASSES`` for which each pass of each rank has a row."""
    return {name: count for name, count in PASSES.items() if count * ranks <= case.batch_size}


def with_best_passes(bench: Bench, job: Ranks, case: Case, table: str, row: str) -> Case:
    """Records the step of batch_rebalance for each number of passes, and selects the fastest.

    One job tries them before the turns, because a job for each would not fit into the memory.
    """
    counts = pass_counts(case, 2)
    trial = replace(sized(bench, case), turns=TRIAL_BATCHES)
    by_rank = job.call(balance_steps.time_passes, trial, list(counts.values()))
    seconds = {
        name: max(map(statistics.fmean, times))
        for name, *times in zip(counts, *by_rank, strict=True)
    }
    bench.record(f"{table}-passes", row, seconds)
    return replace(case, passes=counts[min(seconds, key=seconds.__getitem__)])


def measure(
    bench: Bench, started: dict[str, Ranks], case: Case, uses_all_cores: bool = True
) -> Samples:
    """Lets the variants take turns, each turn with a new batch, and returns their times.

    With ``uses_all_cores``, a single process has one thread for each of its cores.
    """
    case = sized(bench, case)
    for name, job in started.items():
        threads = len(job.call(os.sched_getaffinity, 0)[0]) if ONE_PROCESS in name else 1
        job.call(balance_steps.prepare, case, name, threads if uses_all_cores else 1)
    return time_steps(bench, started, Schedule(case.turns, warmup_steps=0)).seconds


def record(bench: Bench, table: str, row: str, times: Samples) -> Figures:
    seconds = Figures(times, PAIRS)
    bench.record(table, row, seconds)
    return seconds


def distances_from_one_process(started: dict[str, Ranks]) -> dict[str, float]:
    """Returns how far each variant's weights are from those of one process, and checks that."""
    reference = ONE_PROCESS if ONE_PROCESS in started else ONE_PROCESS_SORTED
    with tempfile.NamedTemporaryFile() as weights:
        started[reference].call(balance_steps.save_weights, weights.name)
        distances = {
            name: job.call_on([0], balance_steps.distance_from, weights.name)[0]
            for name, job in started.items()
            if name not in (reference, UNPADDED)
        }
    for name, distance in distances.items():
        if name != GROUPED and not distance <= MAX_DISTANCE:
            raise JobError(f"a weight of {name} differs from that of one process by {distance:.1e}")
    return distances


def check_speeds(bench: Bench, case: Case, seconds: Figures) -> None:
    for other, limit in MIN_SPEEDS.get((case.model, case.lengths), {}).items():
        bench.at_least(f"speed against {other}", seconds[other] / seconds[MASKED], limit)
    if case.model == TRANSLATOR:
        check_difference(bench, seconds, MASKED, REBALANCED)
    elif case.model != SPEECH:
        bench.at_least(f"speed against {REBALANCED}", seconds[REBALANCED] / seconds[MASKED], 1)
        ratio = seconds[MASKED] / seconds[UNPADDED]
        bench.at_most("time over that without padding", ratio, MAX_TIME_OVER_UNPADDED)


def measure_lengths(bench: Bench, table: str, cases: dict[str, Case], names: Sequence[str]) -> None:
    """Records the times, the peak memory and the weights' distances, and checks the targets."""
    with start_variants(bench, ONE_HOST, names) as started:
        for row in filter(bench.selects, cases):
            case = with_best_passes(bench, started[REBALANCED], cases[row], table, row)
            times = measure(bench, started, case)
            peaks = {x: max(job.call(balance_steps.peak_megabytes)) for x, job in started.items()}
            distances = distances_from_one_process(started)
            seconds = record(bench, table, row, times)
            bench.record(f"{table}-memory", row, peaks, "MB")
            bench.record(
                f"{table}-distance", row, {x: 1e9 * y for x, y in distances.items()}, "e-9"
            )
            check_speeds(bench, case, seconds)


@goal("D1", ENCODER_CASES)
def encoder_with_different_lengths(bench: Bench) -> None:
    """Fine-tuning of MiniLM on texts of different lengths, on one host."""
    names = (ONE_PROCESS, ONE_PROCESS_MASKED, *PEERS, DIVIDED, MASKED, UNPADDED)
    measure_lengths(bench, "encoder", ENCODER_CASES, names)


@goal("D2", DECODER_CASES)
def decoder_with_different_lengths(bench: Bench) -> None:
    """Fine-tuning of DistilGPT-2 with its loss inside the call, on one host."""
    measure_lengths(bench, "decoder", DECODER_CASES, FEW_VARIANTS)


@goal("D10", TRANSLATION_CASES)
def translation_with_two_masks(bench: Bench) -> None:
    """Fine-tuning of T5-small with a mask for its sources and one for its targets, on one host."""
    measure_lengths(bench, "translation", TRANSLATION_CASES, FEW_VARIANTS)


@goal("D11", SPEECH_CASES)
def speech_with_a_stride(bench: Bench) -> None:
    """Training of a small wav2vec2 on clips of different lengths, on one host."""
    measure_lengths(bench, "speech", SPEECH_CASES, FEW_VARIANTS)


@goal("D3")
def slow_rank(bench: Bench) -> None:
    """Fine-tuning of MiniLM on texts of one length, if one rank has a third of a core."""
    case = Case(ENCODER, EQUAL, 32, turns=10)
    names = (DDP_ON_GLOO, UNEQUAL_DDP, ONE_PROCESS, *FIXED_SHARES, AUTO_SHARES)
    with start_variants(bench, ONE_HOST, names) as started, busy_processes(started[DDP_ON_GLOO], 1):
        # A second thread of the single process would wait for the busy core in every operator.
        times = measure(bench, started, case, uses_all_cores=False)
    seconds = record(bench, "slow-rank", case.name, times)
    best_s = min(seconds[name] for name in FIXED_SHARES)
    bench.at_least("best fixed shares, speed against DDP", seconds[DDP_ON_GLOO] / best_s, 1.9)
    bench.at_most("time over that of the best fixed shares", seconds[AUTO_SHARES] / best_s, 1.05)


@goal("D4")
def balanced_job(bench: Bench) -> None:
    """Cost of mask and shares="auto" if the lengths and the ranks are equal."""
    case = Case(ENCODER, EQUAL, 32, turns=40)
    with start_variants(bench, ONE_HOST, (DDP_ON_GLOO, DIVIDED, BOTH_OPTIONS)) as started:
        seconds = record(bench, "balanced", case.name, measure(bench, started, case))
    bench.at_most("time over that without them", seconds[BOTH_OPTIONS] / seconds[DIVIDED], 1.02)


@goal("D5", LINKS)
def different_lengths_on_two_hosts(bench: Bench) -> None:
    """Fine-tuning of MiniLM on texts of different lengths, on two hosts."""
    case = Case(ENCODER, INSTRUCTIONS, 32, turns=6)
    for link in filter(bench.selects, LINKS):
        with start_variants(bench, Setup(2, LINKS[link]), (*PEERS, MASKED)) as started:
            row = f"{case.name}, {link}"
            best = with_best_passes(bench, started[REBALANCED], case, "encoder-hosts", row)
            record(bench, "encoder-hosts", row, measure(bench, started, best))


@goal("D6")
def different_lengths_on_eight_ranks(bench: Bench) -> None:
    """Computation of the slowest of 8 ranks, derived from the times of their pieces."""
    case = sized(bench, Case(ENCODER, INSTRUCTIONS, 64, turns=6))
    counts = pass_counts(case, LARGE_JOB_RANKS)
    variants = {name: (case, name) for name in (DDP_ON_GLOO, MASKED)}
    variants |= {name: (replace(case, passes=x), REBALANCED) for name, x in counts.items()}
    times: Samples = {name: [] for name in variants}
    with start_variants(bench, ONE_HOST, [DDP_ON_GLOO]) as started:
        (job,) = started.values()
        job.call(balance_steps.prepare_pieces, case)
        for turn, name in itertools.product(range(case.turns), times):
            seconds = job.call(balance_steps.time_pieces, *variants[name], turn, LARGE_JOB_RANKS)
            times[name].append(max(itertools.chain(*seconds)))
    by_passes = {name: times.pop(name) for name in counts}
    bench.record("eight-ranks-passes", case.name, Figures(by_passes, ()))
    record(bench, "eight-ranks", case.name, times | {REBALANCED: min(by_passes.values(), key=sum)})
