"""Runs a Python script on every rank of emulated hosts, with the environment of torchrun.

python -m benchmarks.cluster 2+1+1 script.py               # three hosts with 2, 1 and 1 ranks
python -m benchmarks.cluster --delay-ms 10 16x1 script.py  # 16 hosts with one rank each
"""

from __future__ import annotations

import argparse
import signal
import sys
from contextlib import ExitStack

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import JobError, fork_ranks, run_script

TIMEOUT_S = 86_400


def layout(text: str) -> list[int]:
    """Returns the number of ranks on each host."""
    hosts, _, ranks = text.rpartition("x")
    counts = [int(count) for count in ranks.split("+")] * int(hosts or 1)
    if min(counts) < 1:
        raise ValueError(text)
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.cluster",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--delay-ms", type=float, default=0, help="one-way delay between hosts")
    parser.add_argument("--mbit", type=int, help="rate of each interface in Mbit/s")
    parser.add_argument("--interfaces", type=int, default=1, help="interfaces of each host")
    parser.add_argument("--optional", action="store_true", help="succeed without root")
    parser.add_argument("layout", type=layout, help="ranks on each host, or HOSTSxRANKS")
    parser.add_argument("script")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    args = parser.parse_args()
    if reason := unavailable_reason():
        parser.exit(int(not args.optional), f"cluster: {args.script} did not run: {reason}\n")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also removes the hosts
    with ExitStack() as stack:
        network = Network(len(args.layout), interfaces=args.interfaces, delay_ms=args.delay_ms)
        stack.enter_context(network)
        if args.mbit:
            stack.enter_context(network.limited(args.mbit))
        ranks = stack.enter_context(fork_ranks(network, args.layout, timeout_s=TIMEOUT_S))
        ranks.call(run_script, args.script, *args.arguments)


if __name__ == "__main__":
    try:
        main()
    except JobError as error:
        sys.exit(f"cluster: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
