"""Step time with gradient compression on slow links.

    python benchmarks/algorithms/slow_links.py --mbit 100 1000

Two hosts with two ranks each (see two_hosts.py; requires root) train a network of 2.1 million
parameters. One job interleaves all codecs and DistributedDataParallel on Gloo. Each row shows the
median step time, the bytes sent per host and step, and the speedup over uncompressed hora.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import two_hosts

WARM_UP = 3

Step = Callable[[], None]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--mbit", type=int, nargs="+", default=[100, 1000], help="link bandwidths (%(default)s)"
    )
    parser.add_argument("--turns", type=int, default=5, help="rounds per variant (%(default)s)")
    parser.add_argument("--steps", type=int, default=4, help="steps per round (%(default)s)")
    parser.add_argument("--output", type=Path, help="JSONL file to append to")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def steps_by_variant() -> dict[str, Step]:
    import hora.torch as hvd

    codecs = {
        "hora": hvd.Compression.none,
        "hora BF16": hvd.BF16(),
        "hora Int8": hvd.Int8(),
        "hora Int4": hvd.Int4(),
        "hora OneBit": hvd.OneBit(),
        "hora TopK 1 %": hvd.TopK(share=0.01),
    }
    steps = {variant: hora_step(codec) for variant, codec in codecs.items()}
    steps["hora auto"] = hora_step("auto")
    steps["hora PowerSGD"] = hora_step(hvd.Compression.none, hvd.PowerSGD(rank=2))
    return steps | {"DDP on gloo": ddp_step(False), "DDP on gloo, fp16 hook": ddp_step(True)}


def make_step(model: object, optimizer: object) -> Step:
    import torch

    inputs = torch.randn(32, 512)

    def step() -> None:
        optimizer.zero_grad()  # type: ignore[attr-defined]
        model(inputs).square().mean().backward()  # type: ignore[operator]
        optimizer.step()  # type: ignore[attr-defined]

    return step


def make_model() -> object:
    from torch import nn

    sizes = [512, 1024, 1024, 512]
    layers = [nn.Sequential(nn.Linear(a, b), nn.ReLU()) for a, b in pairwise(sizes)]
    return nn.Sequential(*layers)


def hora_step(codec: object, algorithm: object = None) -> Step:
    import hora.torch as hvd
    import torch

    model = make_model()
    inner = torch.optim.SGD(model.parameters(), lr=0.01)  # type: ignore[attr-defined]
    names = model.named_parameters()  # type: ignore[attr-defined]
    optimizer = hvd.DistributedOptimizer(inner, names, compression=codec, algorithm=algorithm)
    return make_step(model, optimizer)


def ddp_step(fp16: bool) -> Step:
    import torch
    import torch.distributed as dist
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
    from torch.nn.parallel import DistributedDataParallel

    if not dist.is_initialized():
        dist.init_process_group("gloo")
    model = DistributedDataParallel(make_model())  # type: ignore[arg-type]
    if fp16:
        model.register_comm_hook(None, fp16_compress_hook)
    return make_step(model, torch.optim.SGD(model.parameters(), lr=0.01))


def sent_bytes() -> int:
    return int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())


def run_worker(args: argparse.Namespace) -> None:
    import hora.torch as hvd
    import torch

    torch.set_num_threads(1)
    hvd.init()
    steps = steps_by_variant()
    times: dict[str, list[float]] = {variant: [] for variant in steps}
    sent: dict[str, list[float]] = {variant: [] for variant in steps}
    for round_index in range(args.turns + 1):
        for variant, step in steps.items():
            hvd.barrier()
            start, before = time.perf_counter(), sent_bytes()
            for _ in range(args.steps if round_index else WARM_UP):
                step()
            hvd.barrier()
            if round_index:
                times[variant].append((time.perf_counter() - start) / args.steps)
                sent[variant].append((sent_bytes() - before) / args.steps)
    if hvd.rank() == 0:
        median = statistics.median
        rows = {
            variant: [1e3 * median(times[variant]), median(sent[variant]) / 1e6]
            for variant in steps
        }
        print(json.dumps(rows), flush=True)
    hvd.shutdown()


def run(args: argparse.Namespace, mbit: int) -> dict[str, list[float]]:
    argv = ("--worker", "--turns", str(args.turns), "--steps", str(args.steps))
    return two_hosts.run(__file__, argv, mbit)[-1]


def main() -> None:
    args = parse_arguments()
    if args.worker:
        return run_worker(args)
    if reason := two_hosts.unavailable_reason():
        raise SystemExit(f"cannot create network namespaces: {reason}")
    for mbit in args.mbit:
        rows = run(args, mbit)
        print(f"# {mbit} Mbit/s\n{'':24}{'ms/step':>9}{'MB sent':>9}{'speedup':>10}")
        for variant, (ms, megabytes) in rows.items():
            print(f"{variant:24}{ms:9.1f}{megabytes:9.3f}{rows['hora'][0] / ms:10.2f}", flush=True)
            if args.output:
                row = {"benchmark": "slow_links", "mbit": mbit, "way": variant}
                with args.output.open("a") as out:
                    out.write(json.dumps(row | {"ms": ms, "megabytes": megabytes}) + "\n")
    return None


if __name__ == "__main__":
    main()
