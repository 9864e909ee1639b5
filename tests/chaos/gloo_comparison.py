"""Runs the same DDP job with the same seeded disturbances on Gloo and on hora. Needs root.

    python tests/chaos/gloo_comparison.py --cases 30
    python tests/chaos/gloo_comparison.py --seed 1234 --cases 1    # repeats one case

Whenever Gloo finishes, hora must finish too, with bitwise the weights of an undisturbed run.
"""

from __future__ import annotations

import argparse
import functools
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import gloo_comparison_rank as on_rank
from disturbances import KINDS, Disturbance

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import JobError, fork_ranks

PHASES = (on_rank.start, on_rank.train, on_rank.train, on_rank.finish)
TOOLS = ("nft",)
PASSED = "passed"
FAILED = "FAILED"
GLOO_FAILED = "not compared"


@dataclass(frozen=True)
class Case:
    """The hosts of a job, and the disturbances by the index of their phase."""

    ranks_per_host: tuple[int, ...]
    delay_ms: float
    disturbances: Mapping[int, Disturbance]

    @classmethod
    def draw(cls, seed: int) -> Case:
        """Returns the case of a seed."""
        generator = random.Random(seed)
        hosts = [f"h{number + 1}" for number in range(generator.randint(4, 8))]
        ranks_per_host = (generator.choice((1, 1, 2)), *[1] * (len(hosts) - 1))
        delay_ms = generator.choice((0, 0, 5, 25))
        # A link that goes down loses its neighbor table, and the delay switch forwards no ARP.
        kinds = [kind for kind in KINDS if kind != "link down" or not delay_ms]
        phases = sorted(generator.sample(range(len(PHASES)), generator.randint(1, 3)))
        faults = {i: Disturbance.draw(generator, hosts, generator.choice(kinds)) for i in phases}
        return cls(ranks_per_host, delay_ms, faults)

    def __str__(self) -> str:
        faults = (f"{fault} in {PHASES[i].__name__}" for i, fault in self.disturbances.items())
        layout = "+".join(map(str, self.ranks_per_host))
        return f"hosts {layout}, {self.delay_ms:g} ms apart; {'; '.join(faults)}"


def disturb(fault: Disturbance, network: Network, pids: Mapping[str, Sequence[int]]) -> None:
    """Applies one disturbance, and returns when it is over."""
    time.sleep(fault.offset_s)
    with fault.apply(network, pids):
        time.sleep(fault.seconds)


def run_job(case: Case, uses_hora: bool) -> list[bytes]:
    """Returns the final weights of each rank. Raises JobError."""
    variables = {"HORA_REPLACE_GLOO": str(int(uses_hora)), "HORA_LOG_LEVEL": "error"}
    timeout_s = 1.5 * on_rank.TIMEOUT.total_seconds()
    with (
        Network(len(case.ranks_per_host), delay_ms=case.delay_ms) as network,
        fork_ranks(network, case.ranks_per_host, variables, timeout_s=timeout_s) as ranks,
        ThreadPoolExecutor(1) as background,
    ):
        all_pids = iter(ranks.call(os.getpid))
        hosts = zip(network.names, case.ranks_per_host, strict=True)
        pids = {host: [next(all_pids) for _ in range(count)] for host, count in hosts}
        for index, phase in enumerate(PHASES):
            fault = case.disturbances.get(index)
            disturbance = background.submit(disturb, fault, network, pids) if fault else None
            results = ranks.call(phase)
            assert index > 0 or set(results) == {uses_hora}, "the job uses the wrong backend"
            if disturbance:
                disturbance.result()
        return results


@functools.cache
def undisturbed_weights(ranks_per_host: tuple[int, ...]) -> bytes:
    """Returns hora's weights without disturbances."""
    return run_job(Case(ranks_per_host, 0, {}), uses_hora=True)[0]


def compare(case: Case) -> tuple[str, str]:
    """Runs a case on both backends at the same time. Returns the outcome and its reason."""
    expected = undisturbed_weights(case.ranks_per_host)
    with ThreadPoolExecutor(2) as pool:
        gloo, hora = (pool.submit(run_job, case, uses_hora) for uses_hora in (False, True))
    for job in (gloo, hora):
        if job.exception() and not isinstance(job.exception(), JobError):
            job.result()  # an error of the test itself
    if not hora.exception() and set(hora.result()) != {expected}:
        return FAILED, "hora's weights differ from those of an undisturbed run"
    if gloo.exception():
        return GLOO_FAILED, f"Gloo: {gloo.exception()}; hora: {hora.exception() or 'finished'}"
    if hora.exception():
        return FAILED, f"Gloo finished; hora: {hora.exception()}"
    ours, theirs = (np.frombuffer(job.result()[0], np.float32) for job in (hora, gloo))
    if not np.allclose(ours, theirs, rtol=0, atol=1e-5):
        return FAILED, "hora's weights differ from Gloo's by more than rounding"
    return PASSED, ""


def run_seed(seed: int) -> str:
    """Runs and prints the case of a seed. Returns the outcome."""
    case = Case.draw(seed)
    outcome, reason = compare(case)
    details = f"\n  {reason}" if reason else ""
    print(f"seed {seed} {outcome}: {case}{details}", flush=True)
    return outcome


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cases", type=int, default=30)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="the first seed")
    parser.add_argument("--parallel", type=int, default=4, help="cases that run at the same time")
    args = parser.parse_args()
    if reason := unavailable_reason(*TOOLS):
        print(f"skipping the comparison with Gloo: {reason}")
        return 0
    seeds = range(args.seed, args.seed + args.cases)
    undisturbed_weights(Case.draw(args.seed).ranks_per_host)  # starts the fork server
    with ThreadPoolExecutor(args.parallel) as pool:
        outcomes = Counter(pool.map(run_seed, seeds))
    print(
        f"{outcomes[PASSED]} cases passed, {outcomes[FAILED]} failed, and Gloo did not finish "
        f"{outcomes[GLOO_FAILED]}"
    )
    return int(outcomes[FAILED] > 0 or outcomes[PASSED] == 0)


if __name__ == "__main__":
    sys.exit(main())
