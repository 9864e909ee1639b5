"""Wait times and network traffic of individual communication patterns.

    python benchmarks/algorithms/exchanges.py overlap --mbit 100

overlap: time that LocalSGD waits for a synchronization, with and without overlapped steps.
lanes: a 4 KiB allreduce while a 64 MiB allreduce is in flight.
gossip: bytes sent per rank and round, compared with allreduce, and the effect of a paused rank.
allreduce: a 32 MiB allreduce with each codec.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import two_hosts
from two_hosts import Record, report

PARAMETERS = 2_100_000
MIB = 1 << 20


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("case", choices=CASES)
    parser.add_argument("--mbit", type=int, default=1000, help="link bandwidth (%(default)s)")
    parser.add_argument("--turns", type=int, default=5, help="timed rounds (%(default)s)")
    parser.add_argument("--output", type=Path, help="JSONL file to append to")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def time_call(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def median_times(calls: dict[str, Callable[[], object]], rounds: int) -> dict[str, float]:
    """Returns the median time of each call over interleaved rounds, after one warm-up round."""
    import hora.torch as hvd

    times: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(rounds + 1):
        for name, call in calls.items():
            hvd.barrier()
            times[name].append(time_call(call))
    return {name: statistics.median(samples[1:]) for name, samples in times.items()}


def overlap(rounds: int) -> Record:
    """Measures LocalSGD wait times. Each step sleeps for 50 ms to simulate GPU compute."""
    import hora.torch as hvd
    import torch

    every, overlap_steps = 32, 24
    waited = {}
    for steps in (0, overlap_steps):
        weight = torch.nn.Parameter(torch.zeros(PARAMETERS))
        sgd = torch.optim.SGD([weight], lr=0.01)
        optimizer = hvd.DistributedOptimizer(sgd, algorithm=hvd.LocalSGD(every, overlap=steps))
        weight.grad = torch.ones_like(weight)
        times = []
        for _ in range(every * rounds + overlap_steps):
            time.sleep(0.05)
            times.append(time_call(optimizer.step))
        begin, end = times[every - 1 :: every], times[every + steps - 1 :: every]
        exchanges = begin[:rounds] + (end[:rounds] if steps else [])
        waited[steps] = (sum(exchanges) - len(exchanges) * statistics.median(times)) / rounds
    return {"waited_s": waited[0], "waited_with_overlap_s": waited[overlap_steps]}


def lanes(rounds: int) -> Record:
    import hora.torch as hvd
    import torch

    large, small = torch.ones(16 * MIB), torch.ones(1024)
    small_times: list[float] = []

    def both() -> None:
        handle = hvd.allreduce_async_(large, name="large")
        time.sleep(0.1)  # let the large allreduce start
        small_times.append(time_call(lambda: hvd.allreduce_(small, name="small")))
        hvd.synchronize(handle)

    alone = lambda: hvd.allreduce_(large, name="large")  # noqa: E731 - one line, as it is timed
    times = median_times({"alone": alone, "both": both}, rounds)
    return {f"{name}_s": time for name, time in times.items()} | {
        "small_s": statistics.median(small_times[1:])
    }


def sent_bytes() -> int:
    """Returns the bytes that this host has sent on all interfaces, including loopback."""
    counters = Path("/sys/class/net").glob("*/statistics/tx_bytes")
    return sum(int(counter.read_text()) for counter in counters)


def gossip(rounds: int) -> Record:
    import hora.torch as hvd
    import torch

    pause_s = 2.0
    sent, times = {}, torch.empty(0)
    for name, algorithm in (("allreduce", None), ("gossip", hvd.Gossip("one-peer exp2"))):
        weight = torch.nn.Parameter(torch.zeros(PARAMETERS))
        sgd = torch.optim.SGD([weight], lr=0.01)
        optimizer = hvd.DistributedOptimizer(sgd, algorithm=algorithm)
        counts = []
        for _ in range(2 * rounds + 2):
            weight.grad = torch.ones_like(weight)
            hvd.barrier()
            before = sent_bytes()
            optimizer.step()
            hvd.barrier()
            counts.append(sent_bytes() - before)
        # In every second gossip round all ranks send to the other host, so all bytes are counted.
        sent[f"{name}_megabytes"] = max(counts[2:]) / two_hosts.RANKS_PER_HOST / 1e6
        if algorithm is not None:
            if hvd.rank() == hvd.size() - 1:
                time.sleep(pause_s)
            times = hvd.allgather(torch.tensor([time_call(optimizer.step)]))
    # The last rank sends to rank 0 and receives from its predecessor; rank 1 is not a neighbor.
    return sent | {"pause_s": pause_s, "neighbour_s": times[0].item(), "other_s": times[1].item()}


def allreduce(rounds: int) -> Record:
    import hora.torch as hvd
    import torch

    nbytes = 32 * MIB
    values = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(1))
    codecs = {
        "none": hvd.Compression.none,
        "int8": hvd.Int8(),
        "int4": hvd.Int4(),
        "topk": hvd.TopK(share=0.01),
    }
    calls = {
        name: lambda name=name, codec=codec: hvd.allreduce(values, name=name, compression=codec)
        for name, codec in codecs.items()
    }
    times = median_times(calls, rounds)
    return {"bytes": nbytes} | {f"{name}_s": time for name, time in times.items()}


CASES = {case.__name__: case for case in (overlap, lanes, gossip, allreduce)}


def run_worker(args: argparse.Namespace) -> None:
    import hora.torch as hvd
    import torch

    torch.set_num_threads(1)
    hvd.init()
    record = CASES[args.case](args.turns)
    if hvd.rank() == 0:
        print(json.dumps({"benchmark": args.case} | record), flush=True)
    hvd.shutdown()


def main() -> None:
    args = parse_arguments()
    if args.worker:
        return run_worker(args)
    argv = (args.case, "--worker", "--turns", str(args.turns))
    if reason := two_hosts.unavailable_reason():
        raise SystemExit(f"cannot create network namespaces: {reason}")
    # Gossip uses flat-tcp, so that traffic between ranks of one host is counted too.
    backend = "flat-tcp" if args.case == "gossip" else "tcp"
    report(two_hosts.run(__file__, argv, args.mbit, backend)[-1], args.output)
    return None


if __name__ == "__main__":
    main()
