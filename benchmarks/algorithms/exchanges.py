"""What ranks wait for, and what they send, beyond a plain step.

    python benchmarks/algorithms/exchanges.py overlap --mbit 100

overlap: how long LocalSGD waits for an exchange, with and without steps that go on meanwhile.
lanes: an allreduce of 4 KiB while one of 64 MiB is under way.
gossip: the bytes that a rank sends for a round, beside an allreduce; who waits for a rank that
pauses. allreduce: 32 MiB with codecs.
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
    parser.add_argument("what", choices=WAYS)
    parser.add_argument("--mbit", type=int, default=1000, help="of the line (%(default)s)")
    parser.add_argument("--turns", type=int, default=5, help="(%(default)s)")
    parser.add_argument("--output", type=Path, help="JSONL to append to")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def seconds(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def in_turns(calls: dict[str, Callable[[], object]], turns: int) -> dict[str, float]:
    """The median time of each, after one turn to warm up."""
    import hora.torch as hvd

    times: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(turns + 1):
        for name, call in calls.items():
            hvd.barrier()
            times[name].append(seconds(call))
    return {name: statistics.median(all_of_it[1:]) for name, all_of_it in times.items()}


def overlap(turns: int) -> Record:
    """A step takes 50 ms, which a rank sleeps, as a host does while its GPU computes."""
    import hora.torch as hvd
    import torch

    every, going_on = 32, 24
    waited = {}
    for steps in (0, going_on):
        weight = torch.nn.Parameter(torch.zeros(PARAMETERS))
        sgd = torch.optim.SGD([weight], lr=0.01)
        optimizer = hvd.DistributedOptimizer(sgd, algorithm=hvd.LocalSGD(every, overlap=steps))
        weight.grad = torch.ones_like(weight)
        times = []
        for _ in range(every * turns + going_on):
            time.sleep(0.05)
            times.append(seconds(optimizer.step))
        begin, end = times[every - 1 :: every], times[every + steps - 1 :: every]
        exchanges = begin[:turns] + (end[:turns] if steps else [])
        waited[steps] = (sum(exchanges) - len(exchanges) * statistics.median(times)) / turns
    return {"waited_s": waited[0], "waited_with_overlap_s": waited[going_on]}


def lanes(turns: int) -> Record:
    import hora.torch as hvd
    import torch

    large, small = torch.ones(16 * MIB), torch.ones(1024)
    beside: list[float] = []

    def both() -> None:
        handle = hvd.allreduce_async_(large, name="large")
        time.sleep(0.1)  # it is under way
        beside.append(seconds(lambda: hvd.allreduce_(small, name="small")))
        hvd.synchronize(handle)

    alone = lambda: hvd.allreduce_(large, name="large")  # noqa: E731 - one line, as it is timed
    times = in_turns({"alone": alone, "both": both}, turns)
    return {f"{name}_s": time for name, time in times.items()} | {
        "small_s": statistics.median(beside[1:])
    }


def sent_bytes() -> int:
    """By this host, to itself too."""
    counters = Path("/sys/class/net").glob("*/statistics/tx_bytes")
    return sum(int(counter.read_text()) for counter in counters)


def gossip(turns: int) -> Record:
    import hora.torch as hvd
    import torch

    pause_s = 2.0
    sent, times = {}, torch.empty(0)
    for name, algorithm in (("allreduce", None), ("gossip", hvd.Gossip("one-peer exp2"))):
        weight = torch.nn.Parameter(torch.zeros(PARAMETERS))
        sgd = torch.optim.SGD([weight], lr=0.01)
        optimizer = hvd.DistributedOptimizer(sgd, algorithm=algorithm)
        counts = []
        for _ in range(2 * turns + 2):
            weight.grad = torch.ones_like(weight)
            hvd.barrier()
            before = sent_bytes()
            optimizer.step()
            hvd.barrier()
            counts.append(sent_bytes() - before)
        # In every other round of gossip, each rank sends to one of the other host: all is seen.
        sent[f"{name}_megabytes"] = max(counts[2:]) / two_hosts.RANKS_PER_HOST / 1e6
        if algorithm is not None:
            if hvd.rank() == hvd.size() - 1:
                time.sleep(pause_s)
            times = hvd.allgather(torch.tensor([seconds(optimizer.step)]))
    # The last rank sends to the first, and receives from the one before it; rank 1 is neither.
    return sent | {"pause_s": pause_s, "neighbour_s": times[0].item(), "other_s": times[1].item()}


def allreduce(turns: int) -> Record:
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
    times = in_turns(calls, turns)
    return {"bytes": nbytes} | {f"{name}_s": time for name, time in times.items()}


WAYS = {way.__name__: way for way in (overlap, lanes, gossip, allreduce)}


def work(args: argparse.Namespace) -> None:
    """What every rank runs."""
    import hora.torch as hvd
    import torch

    torch.set_num_threads(1)
    hvd.init()
    record = WAYS[args.what](args.turns)
    if hvd.rank() == 0:
        print(json.dumps({"benchmark": args.what} | record), flush=True)
    hvd.shutdown()


def main() -> None:
    args = parse_arguments()
    if args.worker:
        return work(args)
    words = (args.what, "--worker", "--turns", str(args.turns))
    if reason := two_hosts.why_impossible():
        raise SystemExit(f"no hosts can be made here: {reason}")
    # For gossip each rank is a host of its own, so that all that it sends is seen.
    backend = "flat-tcp" if args.what == "gossip" else "tcp"
    report(two_hosts.run(__file__, words, args.mbit, backend)[-1], args.output)
    return None


if __name__ == "__main__":
    main()
