"""The goals for the training step.

Every library has its default settings, so ``DistributedOptimizer`` encrypts and the others do not.
*Efficiency* is the time of a step without communication, divided by its time with communication.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass, replace
from pathlib import Path

import torch

from benchmarks.cluster.network import Network
from benchmarks.cluster.ranks import JobError, Ranks, fork_ranks
from benchmarks.goals import host_goals, jobs, models, network_goals, peers, scaling_steps
from benchmarks.goals.collectives import hvd_collective
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.network_goals import DISTANT, RACKS, SWITCH, Setup, emulated
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    DDP_ON_HORA,
    NO_COMMUNICATION,
    WITHOUT_TLS,
    format_size,
    processor_vendor,
)
from benchmarks.goals.scaling_steps import SYNCHRONIZED, WRAPPED, Gradients
from benchmarks.goals.sentences import labeled_sentences
from benchmarks.gpu.resnet import resnet50

PEERS = ("Horovod", DDP_ON_GLOO)
# The argument of scaling_steps.init and the variables of each job that has this PyTorch.
FORKED = {
    "hora": ("hora", {}),
    WITHOUT_TLS: ("hora", {"HORA_DATA_PLANE": "auth"}),
    DDP_ON_HORA: ("DDP", {"HORA_REPLACE_GLOO": "1"}),
    DDP_ON_GLOO: ("DDP", {"HORA_REPLACE_GLOO": "0"}),
}
WARMUP_STEPS = 2  # DDP rebuilds its buckets after the first step
DISTANT_WARMUP_STEPS = 5  # TCP's windows grow during the first steps
PAUSE_S = 0.02  # before a step, so that all ranks start it together
DISTANT_PAUSE_S = 0.003  # TCP shrinks the windows of idle connections
QUICK_STEP_S = 0.05
MAX_SLOWDOWN = 1.03
# Emulated racks and distant hosts need more CPU time than two cores have. Their steps and their
# networks are therefore slower by this factor, for all libraries.
TIME_FACTOR = 3
# The backend of torch.compile for each way to run a model, or "" for none.
EAGER = "Eager"
COMPILED = "`torch.compile(model)`"
COMPILED_BY_HORA = '`torch.compile(model, backend="hora")`'
BACKENDS = {EAGER: "", COMPILED: "inductor", COMPILED_BY_HORA: "hora"}
HOROVOD_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
HOROVOD_STEPS = 10


@dataclass(frozen=True)
class Step:
    """The medians of one library's steps. CPU time and bytes are means over the hosts."""

    seconds: float
    cpu_s: float
    megabytes: float


def emulated_gradients() -> list[Gradients]:
    """Returns about 26 MB of gradients each, in the proportions of ResNet-50 and BERT-base."""
    with torch.device("meta"):
        resnet = [[each.numel() for each in layer.parameters()] for layer in resnet50()]
    width = 768
    inner = 3072
    linear = [width * width, width]
    norm = [width, width]
    block = [*linear * 4, *norm, width * inner, inner, inner * width, width, *norm]
    embeddings = [30_522 * width, 512 * width, 2 * width, *norm]
    return [
        Gradients("ResNet-50", [sizes for sizes in resnet if sizes], 4),
        Gradients("BERT", [embeddings, *[block] * 12, linear], 16, has_embedding=True),
    ]


@contextmanager
def forked_job(
    network: Network, name: str, *, ranks_per_host: int = 1, is_real: bool = False
) -> Iterator[Ranks]:
    """Yields the initialized job of one of ``FORKED``, or one without communication."""
    library, variables = ("", {}) if name == NO_COMMUNICATION else FORKED[name]
    variables = jobs.QUIET | {"HORA_RACKS": network.racks()} | variables
    layout = [ranks_per_host] * len(network.names)
    with fork_ranks(network, layout, variables, divides_cores=is_real, timeout_s=600) as job:
        job.call(scaling_steps.init, library)
        yield job


@contextmanager
def training_jobs(
    bench: Bench, network: Network, *, ranks_per_host: int = 1, is_real: bool = False
) -> Iterator[dict[str, Ranks]]:
    """Yields an initialized job for each library that is available.

    For real computation, each host has its own cores, and each release of PyTorch also gets a job
    without communication.
    """
    horovod = {"Horovod": "horovod"}
    if is_real:
        horovod[f"Horovod, {NO_COMMUNICATION}"] = ""
    started = {}
    with ExitStack() as stack:
        for name in [*FORKED, NO_COMMUNICATION] if is_real else FORKED:
            job = forked_job(network, name, ranks_per_host=ranks_per_host, is_real=is_real)
            started[name] = stack.enter_context(job)
        with bench.part():
            for name, library in horovod.items():
                ranks = jobs.launch_horovod(
                    network, ranks_per_host=ranks_per_host, divides_cores=is_real
                )
                job = stack.enter_context(ranks)
                job.call(scaling_steps.init, library)
                started[name] = job
        yield started


def time_step(job: Ranks, pause_s: float) -> Step:
    """Times one step, from the start of the first rank until all ranks have finished."""
    samples = job.call(scaling_steps.run_at, time.monotonic() + pause_s)
    return Step(
        max(each.end for each in samples) - min(each.start for each in samples),
        statistics.mean(each.cpu_s for each in samples),
        statistics.mean(each.sent_bytes for each in samples) / 1e6,
    )


def time_steps(
    bench: Bench, started: dict[str, Ranks], rounds: int, *, is_distant: bool = False
) -> dict[str, Step]:
    """Lets the jobs take turns with their prepared step, and checks the results.

    On distant hosts, the steps of a job are consecutive, as in training. TCP would otherwise repeat
    its slow start after the turns of the other jobs.
    """
    steps: dict[str, list[Step]] = {name: [] for name in started}
    warmup = DISTANT_WARMUP_STEPS if is_distant else WARMUP_STEPS
    if bench.is_quick:
        warmup = 0
        rounds = 1
    turns, steps_per_turn = (1, warmup + rounds) if is_distant else (warmup + rounds, 1)
    pause_s = DISTANT_PAUSE_S if is_distant else PAUSE_S
    for turn in range(turns):
        for name in list(started)[:: -1 if turn % 2 else 1]:
            steps[name] += [time_step(started[name], pause_s) for _ in range(steps_per_turn)]
    for name, job in started.items():
        if NO_COMMUNICATION not in name and len(set(job.call(scaling_steps.checksum))) > 1:
            raise JobError(f"the ranks of {name} have different parameters")
    return {
        name: Step(*map(statistics.median, zip(*map(astuple, each[warmup:]), strict=True)))
        for name, each in steps.items()
    }


def check_efficiency(bench: Bench, case: str, percent: dict[str, float], limit: float) -> None:
    bench.record("efficiency", case, percent, "%")
    bench.at_least(f"{case}, efficiency", percent["hora"], limit, "%")
    best = max((name for name in PEERS if name in percent), key=percent.__getitem__)
    bench.at_least(f"{case}, efficiency over that of {best}", percent["hora"] / percent[best], 1)


def time_emulated(
    bench: Bench,
    started: dict[str, Ranks],
    gradients: Gradients,
    step_s: float,
    *,
    is_distant: bool = False,
) -> dict[str, Step]:
    """Times the steps of a model that sleeps for ``step_s`` instead of computing."""
    scaled = replace(gradients, divisor=128) if bench.is_quick else gradients
    for job in started.values():
        job.call(scaling_steps.prepare_emulated, scaled, step_s)
    return time_steps(bench, started, rounds=5, is_distant=is_distant)


def switch_step_s(hosts: int) -> float:
    """Returns a step time whose backward pass is about as long as the transfer on the switch."""
    return 4 / 3 * (hosts - 1) / hosts


def emulated_steps(bench: Bench, hosts: int) -> tuple[float, dict[str, dict[str, Step]]]:
    """Returns the time of a step without communication, and the steps of each case and library.

    A run measures each figure only once.
    """
    if (key := ("emulated steps", hosts)) not in bench.shared:
        step_s = QUICK_STEP_S if bench.is_quick else switch_step_s(hosts)
        cases = {}
        setup = replace(SWITCH, hosts=hosts)
        with emulated(bench, setup) as network, training_jobs(bench, network) as started:
            for gradients in emulated_gradients():
                case = f"{gradients.name}, {hosts} hosts"
                cases[case] = time_emulated(bench, started, gradients, step_s)
        bench.shared[key] = step_s, cases
    return bench.shared[key]


def host_counts(bench: Bench) -> Sequence[int]:
    return [4] if bench.is_quick else [4, 6, 8]


@goal("T1")
def scaling_on_switch(bench: Bench) -> None:
    """Scaling efficiency on a switch, with emulated computation."""
    for hosts in host_counts(bench):
        with bench.part():
            step_s, cases = emulated_steps(bench, hosts)
            for case, steps in cases.items():
                percent = {name: 100 * step_s / step.seconds for name, step in steps.items()}
                check_efficiency(bench, case, percent, 95)
                bench.record("step-cpu", case, {name: x.cpu_s for name, x in steps.items()})
                sent = {name: step.megabytes for name, step in steps.items()}
                bench.record("step-traffic", case, sent, "MB")


@goal("T2")
def real_resnet_scaling(bench: Bench) -> None:
    """Scaling efficiency of a real ResNet-18 on two hosts with a link of 1 Gbit/s."""
    jobs.require_hosts()
    workload = models.DIGITS if bench.is_quick else models.RESNET18
    case = f"ResNet-18, 2 hosts ({processor_vendor()})"
    with (
        Network(2) as network,
        network.limited(1000),
        training_jobs(bench, network, is_real=True) as started,
    ):
        for job in started.values():
            job.call(scaling_steps.prepare_real, workload)
        steps = time_steps(bench, started, rounds=25)
    seconds = {name: step.seconds for name, step in steps.items()}
    bench.record("step-time", case, seconds)
    bench.record("step-cpu", case, {name: step.cpu_s for name, step in steps.items()})
    baselines = {"Horovod": f"Horovod, {NO_COMMUNICATION}"}
    percent = {
        name: 100 * seconds[baselines.get(name, NO_COMMUNICATION)] / each
        for name, each in seconds.items()
        if NO_COMMUNICATION not in name
    }
    check_efficiency(bench, case, percent, 89)
    bench.at_least("DDP, speedup over Gloo", seconds[DDP_ON_GLOO] / seconds[DDP_ON_HORA], 1.05)


@goal("T3")
def step_cpu_time(bench: Bench) -> None:
    """CPU time of the steps of T1, against DDP on Gloo."""
    for hosts in host_counts(bench):
        with bench.part():
            for case, steps in emulated_steps(bench, hosts)[1].items():
                for name in ("hora", WITHOUT_TLS, DDP_ON_HORA):
                    ratio = steps[name].cpu_s / steps[DDP_ON_GLOO].cpu_s
                    bench.at_most(f"{case}, {name}, CPU time over Gloo's", ratio, 1)


@goal("T4")
def uncompressed_fine_tuning(bench: Bench) -> None:
    """The fine-tuning of N6 without compression, on the switch and across racks."""
    for case, setup, limit in (("Switch", SWITCH, 1.5), ("Racks", RACKS, 2)):
        with bench.part():
            seconds = network_goals.fine_tuning_seconds(bench, case, setup)
            bench.at_least(f"{case}, speedup", seconds["Gloo"] / seconds["hora"], limit)


@goal("T5")
def training_regressions(bench: Bench) -> None:
    """Training steps on one host, and dense tensors between two, against an earlier version."""
    python = host_goals.reference_python(bench)
    with bench.part():
        host_goals.training_step_times(bench, python, MAX_SLOWDOWN)
    for data_plane in ("auth", "tls") if python else ():
        # With an interpreter, horarun starts the ranks, as it does those of the earlier version.
        job = jobs.JobSpec((("HORA_DATA_PLANE", data_plane),), jobs.Link(), python=sys.executable)
        for nbytes in (1_500_000, 25_000_000):
            case = f"two hosts, {data_plane}, allreduce of {format_size(nbytes)}"
            variant = Variant("hora", hvd_collective, ("allreduce", bench.size(nbytes)), job)
            with bench.part():
                host_goals.compare(bench, python, case, [variant], 12, limit=MAX_SLOWDOWN)


def run_horovod_script(network: Network, prefix: Path, arguments: Sequence[str], *env: str) -> dict:
    """Runs horovod_fine_tune.py with the ``horovodrun`` and the interpreter of ``prefix``."""
    model, data, steps = arguments
    hosts = ",".join(f"{name}:1" for name in network.names)
    horovodrun = [f"{prefix}/bin/horovodrun", "-np", str(len(network.names)), "-H", hosts]
    horovodrun += ["--network-interfaces", "eth0", "--disable-cache"]
    script = [f"{prefix}/bin/python", str(Path(__file__).with_name("horovod_fine_tune.py"))]
    with tempfile.NamedTemporaryFile("r") as result, jobs.login_shell(network, prefix) as on_h1:
        jobs.run_program(*on_h1, *env, *horovodrun, *script, model, data, result.name, steps)
        return json.load(result)


@goal("T6")
def horovod_script_fine_tuning(bench: Bench) -> None:
    """An unedited Horovod script fine-tunes MiniLM on 4 hosts, against the real Horovod."""
    jobs.require_hosts()
    horovod = peers.install_horovod(has_transformers=True)
    model = network_goals.download_model(network_goals.MODEL if bench.is_quick else HOROVOD_MODEL)
    with tempfile.TemporaryDirectory() as folder, emulated(bench, replace(SWITCH, hosts=4)) as net:
        hora = peers.install_horovodrun(Path(folder, "hora"))
        data = Path(folder, "data.json")
        data.write_text(json.dumps(labeled_sentences()), encoding="utf-8")
        arguments = [model, str(data), str(1 if bench.is_quick else HOROVOD_STEPS)]
        runs = {
            "hora": run_horovod_script(net, hora, arguments, *map("=".join, jobs.QUIET.items())),
            "Horovod": run_horovod_script(net, horovod, arguments, *peers.horovod_variables()),
        }
    for name, run in runs.items():
        print(
            f"{'':14}{name}: validation loss {run['first loss']:.3f}, then {run['last loss']:.3f}"
        )
        if len(set(run["checksums"])) > 1:
            raise JobError(f"the ranks of {name} have different parameters")
        if not (run["last loss"] < run["first loss"] or bench.is_quick):
            raise JobError(f"the validation loss of {name} did not decrease")
    for case, key in (("step", "step"), (NO_COMMUNICATION, "local")):
        bench.record("horovod-script", case, {name: run[key] for name, run in runs.items()})
    bench.at_least("speedup", runs["Horovod"]["step"] / runs["hora"]["step"], 1)


def emulated_efficiency(
    bench: Bench, setup: Setup, gradients: Gradients, step_s: float, *, ranks_per_host: int = 1
) -> dict[str, float]:
    """Returns the efficiency of each library in percent, for one model on one network."""
    if bench.is_quick:
        step_s = QUICK_STEP_S
    with (
        emulated(bench, setup) as network,
        training_jobs(bench, network, ranks_per_host=ranks_per_host) as started,
    ):
        steps = time_emulated(bench, started, gradients, step_s, is_distant=setup.delay_ms > 0)
    return {name: 100 * step_s / step.seconds for name, step in steps.items()}


def slowed_efficiency(
    bench: Bench, setup: Setup, gradients: Gradients, step_s: float
) -> dict[str, float]:
    """Like ``emulated_efficiency``, but the step and the network are slower by ``TIME_FACTOR``."""
    setup, step_s = slowed(bench, setup, step_s)
    return emulated_efficiency(bench, setup, gradients, step_s)


def slowed(bench: Bench, setup: Setup, step_s: float) -> tuple[Setup, float]:
    factor = 1 if bench.is_quick else TIME_FACTOR
    uplink_mbit = setup.uplink_mbit // factor
    setup = replace(setup, delay_ms=factor * setup.delay_ms, uplink_mbit=uplink_mbit)
    return setup, factor * step_s


def distant_cases() -> Iterator[tuple[str, Gradients, Setup, float]]:
    """Yields the name, the model, the network and the step time of each case."""
    resnet, bert = emulated_gradients()
    for gradients, hosts, round_trip_ms, step_s in ((resnet, 4, 24, 0.6), (bert, 6, 40, 0.9)):
        case = f"{gradients.name}, {hosts} distant hosts ({round_trip_ms} ms)"
        setup = replace(DISTANT, hosts=hosts, delay_ms=round_trip_ms / 2)
        yield case, gradients, setup, step_s


@goal("T7")
def scaling_on_distant_hosts(bench: Bench) -> None:
    """Scaling efficiency on distant hosts, with emulated computation."""
    for case, gradients, setup, step_s in distant_cases():
        with bench.part():
            percent = slowed_efficiency(bench, setup, gradients, step_s)
            check_efficiency(bench, case, percent, 90)
            ratio = percent["hora"] / percent[DDP_ON_HORA]
            bench.at_least(f"{case}, efficiency over that of {DDP_ON_HORA}", ratio, 1)


@goal("T8")
def scaling_with_several_ranks_per_host(bench: Bench) -> None:
    """Scaling efficiency with several ranks per host, with emulated computation."""
    resnet, _ = emulated_gradients()
    # As in T1, the backward pass lasts about as long as the transfer.
    percent = emulated_efficiency(bench, replace(SWITCH, hosts=2), resnet, 2 / 3, ranks_per_host=3)
    check_efficiency(bench, f"{resnet.name}, 2 hosts of 3 ranks", percent, 95)


@goal("T9")
def scaling_across_racks(bench: Bench) -> None:
    """Scaling efficiency across two racks, with emulated computation."""
    resnet, _ = emulated_gradients()
    # The backward pass lasts about as long as the uplink needs to carry the gradients once.
    percent = slowed_efficiency(bench, RACKS, resnet, 5 / 6)
    check_efficiency(bench, f"{resnet.name}, 2 racks of 4 hosts", percent, 95)


@goal("T10")
def compiled_model_scaling(bench: Bench) -> None:
    """Scaling efficiency of a real, compiled GPT on two hosts with a link of 1 Gbit/s."""
    jobs.require_hosts()
    workload = models.DIGITS if bench.is_quick else models.GPT_SGD
    libraries = ("hora", DDP_ON_GLOO, NO_COMMUNICATION)
    variants = [(case, library) for case in (EAGER, COMPILED) for library in libraries]
    variants.append((COMPILED_BY_HORA, "hora"))
    started = {}
    with Network(2) as network, network.limited(1000), ExitStack() as stack:
        for case, library in variants:
            job = stack.enter_context(forked_job(network, library, is_real=True))
            job.call(scaling_steps.prepare_real, workload, BACKENDS[case])
            started[f"{case}, {library}"] = job
        steps = time_steps(bench, started, rounds=11)
    seconds: dict[str, dict[str, float]] = {case: {} for case in BACKENDS}
    for case, library in variants:
        seconds[case][library] = steps[f"{case}, {library}"].seconds
    seconds[COMPILED_BY_HORA][NO_COMMUNICATION] = seconds[COMPILED][NO_COMMUNICATION]
    for case, row in seconds.items():
        bench.record("compiled", case, row)
    efficiency = {case: row[NO_COMMUNICATION] / row["hora"] for case, row in seconds.items()}
    ratio = efficiency[COMPILED_BY_HORA] / efficiency[EAGER]
    bench.at_least("efficiency over that of the eager model", ratio, 1)
    ratio = seconds[COMPILED][DDP_ON_GLOO] / seconds[COMPILED_BY_HORA]["hora"]
    bench.at_least(f"speedup over {DDP_ON_GLOO}", ratio, 1)


def script_efficiencies(
    bench: Bench, setup: Setup, cases: dict[str, Gradients], step_s: float, other: str
) -> Iterator[tuple[str, float]]:
    """Yields each case with its efficiencies, and the points that wrap_optimizer gains."""
    step_s = QUICK_STEP_S if bench.is_quick else step_s
    scripts = {WRAPPED: WRAPPED, other or "DistributedOptimizer": other}
    with emulated(bench, setup) as network, ExitStack() as stack:
        started = {name: stack.enter_context(forked_job(network, "hora")) for name in scripts}
        for name, job in started.items():
            job.call(scaling_steps.select_script, scripts[name])
        for case, gradients in cases.items():
            steps = time_emulated(bench, started, gradients, step_s, is_distant=setup.delay_ms > 0)
            percent = {name: 100 * step_s / step.seconds for name, step in steps.items()}
            wrapped, unwrapped = percent.values()
            yield f"{case}, {wrapped:.1f} % against {unwrapped:.1f} %", wrapped - unwrapped


@goal("W1")
def wrapped_scaling_on_switch(bench: Bench) -> None:
    """The cases of T1 with wrap_optimizer, against DistributedOptimizer."""
    for hosts in host_counts(bench):
        cases = {f"{each.name}, {hosts} hosts": each for each in emulated_gradients()}
        setup = replace(SWITCH, hosts=hosts)
        with bench.part():
            for case, gain in script_efficiencies(bench, setup, cases, switch_step_s(hosts), ""):
                bench.at_least(f"{case}, gain in efficiency", gain, -2, "%")


@goal("W7")
def wrapped_scaling_on_distant_hosts(bench: Bench) -> None:
    """The cases of T7 with wrap_optimizer, against a script that calls synchronize()."""
    for case, gradients, real_setup, real_step_s in distant_cases():
        setup, step_s = slowed(bench, real_setup, real_step_s)
        cases = {case: gradients}
        with bench.part():
            for text, gain in script_efficiencies(bench, setup, cases, step_s, SYNCHRONIZED):
                bench.at_least(f"{text}, gain in efficiency", gain, 0, "%")
