"""Runs seeded random programs of ``torch.distributed`` calls on Gloo and hora and compares them.

    horarun -np 3 python tests/python/support/distributed/random_programs.py --count 10000
    python -m benchmarks.cluster 2+1+1 tests/python/support/distributed/random_programs.py

A program is a few calls on random subgroups. Each rank waits for the asynchronous ones at its own
random points, in its own order. ``--first SEED --count 1`` replays one program.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import sys
import time
import warnings
from pathlib import Path

import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).parents[2]))  # this file also runs as a script

from support.distributed.process_groups import TIMEOUT, new_gloo_group, new_hora_group
from support.distributed.random_calls import OPERATIONS, Call


@contextlib.contextmanager
def subgroups(new_group):
    """Creates the groups that programs use. The list has None where this rank is not a member."""
    everyone = list(range(dist.get_world_size()))
    members = [everyone, everyone, everyone[1:] or everyone, everyone[::2]]
    created = [new_group(ranks) for ranks in members]
    groups = [None if group is dist.GroupMember.NON_GROUP_MEMBER else group for group in created]
    yield groups
    dist.barrier()
    for group in filter(None, groups):
        dist.destroy_process_group(group)


def _poll(work):
    deadline = time.monotonic() + TIMEOUT.total_seconds()
    while not work.is_completed():
        assert time.monotonic() < deadline, "is_completed() stays False"
        os.sched_yield()


# Gloo supports only the first way for every operation.
_WAYS_TO_WAIT = (
    lambda work: work.wait(),
    lambda work: work.wait(),
    lambda work: work.wait(TIMEOUT),
    lambda work: work.get_future().wait(),
    _poll,
)


def run_program(seed, groups, *, is_reference):
    """Runs a program. Returns this rank's description and results for each call."""
    shared = random.Random(seed)
    local = random.Random(f"{seed} {dist.get_rank()}")
    pending = []
    finished = {}

    def finish_one():
        step, description, call, works = pending.pop(local.randrange(len(pending)))
        for work in local.sample(works, len(works)):
            wait = local.choice(_WAYS_TO_WAIT)
            work.wait() if is_reference else wait(work)
        finished[step] = f"{description}: {', '.join(call.notes)}", list(map(_read, call.results))

    for step in range(shared.randint(2, 6)):
        name = shared.choice(list(OPERATIONS))
        (index,) = shared.choices(range(len(groups)), weights=(5, 2, 1, 1))
        if groups[index] is None:
            continue
        call = Call(f"{seed} {step}", groups[index], is_reference=is_reference)
        works = [work for work in OPERATIONS[name](call) if work is not None]
        mode = "async " if call.is_async else ""
        description = f"step {step}, {mode}{name} in group {index}"
        pending.append((step, description, call, works))
        while pending and local.random() < 0.35:
            finish_one()
    while pending:
        finish_one()
    return [finished[step] for step in sorted(finished)]


def _read(result):
    """Copies a result, so that a write after the wait cannot make it correct."""
    value = result() if callable(result) else result
    if not isinstance(value, torch.Tensor):
        return value
    # Gloo adds booleans as bytes, so True can be any nonzero byte.
    return value.view(torch.uint8) != 0 if value.dtype == torch.bool else value.detach().clone()


def _is_equal(expected, actual):
    if isinstance(expected, torch.Tensor):
        return expected.dtype == actual.dtype and torch.equal(expected, actual)
    return expected == actual


def differences(seed, gloo_groups, hora_groups):
    """Runs a program on both backends. Returns a message for each result that differs."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", FutureWarning)  # names that PyTorch 2.13 deprecates
            on_gloo = run_program(seed, gloo_groups, is_reference=True)
            on_hora = run_program(seed, hora_groups, is_reference=False)
    except Exception as error:
        raise AssertionError(f"seed {seed}, rank {dist.get_rank()}: {error}") from error
    return [
        f"seed {seed}, rank {dist.get_rank()}, {description}: Gloo {expected}, hora {actual}"
        for (_, expected_results), (description, results) in zip(on_gloo, on_hora, strict=True)
        for expected, actual in zip(expected_results, results, strict=True)
        if not _is_equal(expected, actual)
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    parser.add_argument("--count", type=int, default=10_000, help="the number of programs")
    options = parser.parse_args()
    backend = "gloo" if os.environ.get("HORA_REPLACE_GLOO") == "1" else "hora"
    dist.init_process_group(backend, timeout=TIMEOUT)
    failures = 0
    with subgroups(new_gloo_group) as gloo_groups, subgroups(new_hora_group) as hora_groups:
        for seed in range(options.first, options.first + options.count):
            if messages := differences(seed, gloo_groups, hora_groups):
                failures += 1
                print(messages[0], flush=True)
    print(f"{options.count - failures} of {options.count} programs agree with Gloo")
    dist.destroy_process_group()
    sys.exit(failures > 0)


if __name__ == "__main__":
    main()
