"""The program that each rank of ``hora test`` runs. It reports to its parent in JSON lines.

Usage: python -m hora.cli.self_test.worker TASK, where the JSON object TASK is
{"part": "work" or "death", "seconds": S, "gpu": B, "shares_gpu": B}.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import hora.torch as hvd
from hora.cli.bench.collectives import bus_factor, random_values
from hora.cli.self_test import gpu_checks
from hora.cli.self_test.cases import MAX_BYTES, PARTS, cases, check, difference
from hora.cli.self_test.report import LATE_RANK, MIXED_PRECISION, SIDE_STREAMS, TORCH_NCCL

_COLLECTIVES_SHARE = 0.6  # The share of the time for the collectives.
_LATE_RANK_SHARE = 0.4
_MAX_LATE_RANK_S = 10.0
_MAX_ERRORS_PER_PART = 3
_STEPS = 20
_SMALL_CALLS = 500
_LARGE_CALLS = 5
_MEASUREMENT_LIMIT_S = 1.0
_CALLS_BEFORE_DEATH = 50
_DEATH_LIMIT_S = 30.0

_Allreduce = Callable[[torch.Tensor], object]


@functools.cache
def _rank() -> int:
    """Returns the rank. After the first call, this also works once hora has shut down."""
    return hvd.rank()


def send(**message: Any) -> None:
    """Sends one message to the parent."""
    _write_line({"rank": _rank(), **message})


def _write_line(message: dict[str, Any]) -> None:
    """Makes a single write, because NCCL's threads may log to stdout at the same time."""
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


class CheckCounts:
    """The number of checks and failures of one part on this rank."""

    def __init__(self, part: str) -> None:
        self.part = part
        self._checks = 0
        self._wrong = 0

    def check(self, label: object, failure: str) -> None:
        """Counts a check, which fails if ``failure`` is not empty. Reports the first failures."""
        self._checks += 1
        if failure:
            self._wrong += 1
            if self._wrong <= _MAX_ERRORS_PER_PART:
                send(kind="wrong", part=self.part, text=f"{label}: {failure}")

    def done(self, *notes: str) -> None:
        """Reports the totals, with the details to show if the part passes."""
        send(kind="part", part=self.part, checks=self._checks, wrong=self._wrong, notes=notes)


class Clock:
    """A time budget that is measured on rank 0."""

    def __init__(self, seconds: float) -> None:
        self._begin = time.monotonic()
        self._seconds = seconds

    def is_over(self) -> bool:
        """Returns whether the time is up. This is a collective, so all ranks agree."""
        used = time.monotonic() - self._begin
        flag = torch.tensor([used > self._seconds], dtype=torch.uint8)
        return bool(hvd.broadcast(flag, root_rank=0, name="self_test.clock").item())


def check_collectives(seconds: float, device: torch.device) -> None:
    """Checks every case, repeating with new values until the time is up."""
    rank, size = hvd.rank(), hvd.size()
    counts_by_part = {part: CheckCounts(part) for part in PARTS}
    largest = dict.fromkeys(PARTS, 0)
    dtypes: dict[str, set[torch.dtype]] = {part: set() for part in PARTS}
    # NCCL starts at the first call, which must not use up the time.
    hvd.allreduce(torch.ones(1, device=device), name="self_test.first")
    clock = Clock(seconds)
    last_progress = 0.0
    for case in itertools.chain.from_iterable(map(cases, itertools.count())):
        if time.monotonic() - last_progress > 0.1:  # At most ten updates per second.
            last_progress = time.monotonic()
            send_from_rank_0("progress", part=case.part)
        if not case.is_required and clock.is_over():
            break
        counts_by_part[case.part].check(case, check(case, rank, size, device))
        largest[case.part] = max(largest[case.part], case.count * case.dtype.itemsize)
        dtypes[case.part].add(case.dtype)
    for part, counts in counts_by_part.items():
        counts.done(f"{len(dtypes[part])} dtypes", f"up to {_format_bytes(largest[part])}")


def check_process_sets(device: torch.device) -> None:
    """Checks concurrent collectives of the even and the odd ranks, between global ones."""
    rank, size = hvd.rank(), hvd.size()
    counts = CheckCounts("process sets")
    if size < 3:  # A set of all ranks would be the global set.
        members = [[member] for member in range(size)] if size == 2 else []
    else:
        members = [list(range(0, size, 2)), list(range(1, size, 2))]
    sets = [hvd.add_process_set(ranks) for ranks in members]
    for step in range(10 if members else 0):
        for ranks, process_set in zip(members, sets, strict=True):
            if rank not in ranks:
                continue
            local = torch.full((1000 + step,), rank + 1, dtype=torch.int64, device=device)
            total = hvd.allreduce(local, name="self_test.set", op=hvd.Sum, process_set=process_set)
            reference = torch.full(local.shape, sum(ranks) + len(ranks))
            counts.check(f"allreduce in ranks {ranks}", difference(total, reference))
            rows = hvd.allgather(local[:2], name="self_test.set_rows", process_set=process_set)
            reference = torch.tensor([member + 1 for member in ranks for _ in range(2)])
            counts.check(f"allgather in ranks {ranks}", difference(rows, reference))
        gathered = hvd.allreduce(torch.ones(3, device=device), name="self_test.all", op=hvd.Sum)
        counts.check("allreduce of all ranks", difference(gathered, torch.full((3,), float(size))))
    for process_set in sets:
        hvd.remove_process_set(process_set)
    counts.done(f"{len(members)} sets" if members else "none with one rank")


def check_join(device: torch.device) -> None:
    """Checks join: rank r has r + 1 batches, and only ranks with batches left contribute."""
    rank, size = hvd.rank(), hvd.size()
    counts = CheckCounts("join")
    for step in range(rank + 1):
        present = range(step, size)
        local = torch.full((100,), float(rank + 1), device=device)
        total = hvd.allreduce(local, name="self_test.joined_sum", op=hvd.Sum)
        reference = torch.full((100,), float(sum(member + 1 for member in present)))
        counts.check(f"sum after {step} ranks joined", difference(total, reference))
        mean = hvd.allreduce(
            torch.full((4,), 3.0, device=device), name="self_test.joined_mean"
        ).cpu()
        close = torch.allclose(mean, torch.full((4,), 3.0))  # The division may round.
        counts.check(
            f"average after {step} ranks joined", "" if close else f"{mean.tolist()}, not 3"
        )
    last = hvd.join()
    counts.check("the last rank to join", "" if last == size - 1 else f"{last}, not {size - 1}")
    counts.done()


def check_optimizer(device: torch.device) -> None:
    """Trains on different data per rank and checks that the parameters stay bitwise identical."""
    rank, size = hvd.rank(), hvd.size()
    counts = CheckCounts("optimizer")
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 8)).to(device)
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    optimizer = hvd.wrap_optimizer(sgd, model)
    losses = []
    for _ in range(_STEPS):
        inputs = torch.randn(16, 32).to(device)
        loss = nn.functional.mse_loss(model(inputs), inputs[:, :8])
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
        losses.append(hvd.allreduce(loss.detach(), name="self_test.loss").item())
    flat = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    gathered = hvd.allgather(flat.reshape(1, -1), name="self_test.parameters")
    for other in range(size):
        counts.check(f"parameters of rank {other}", difference(gathered[other], flat))
    decreased = losses[-1] < losses[0]
    counts.check("the loss", "" if decreased else f"went from {losses[0]:.4g} to {losses[-1]:.4g}")
    counts.done(f"{_STEPS} steps, {flat.numel()} bitwise identical parameters")


def check_side_streams(device: torch.device) -> None:
    """Checks that operations follow PyTorch's stream semantics."""
    _report_checks(SIDE_STREAMS, gpu_checks.check_side_streams(device))


def check_mixed_precision(device: torch.device) -> None:
    """Checks that training with several buckets of gradients matches one process."""
    _report_checks(MIXED_PRECISION, gpu_checks.check_mixed_precision(device), "matches one process")


def check_late_rank(delay_s: float, device: torch.device) -> None:
    """Checks that all ranks shut down without a warning, although rank 0 is late."""
    checks = gpu_checks.check_late_rank(device, delay_s)
    _report_checks(LATE_RANK, checks, f"rank 0 ended {delay_s:.1f} s late")


def check_torch_nccl(device: torch.device) -> None:
    """Checks hora beside PyTorch's NCCL backend, and measures that backend."""
    if reason := gpu_checks.nccl_obstacle(device):
        send_from_rank_0("skipped", part=TORCH_NCCL, text=reason)
        return
    dist.init_process_group("nccl", device_id=device)
    _report_checks(TORCH_NCCL, gpu_checks.check_beside_torch_nccl(device))
    _measure_allreduce("torch_nccl_", lambda each: dist.all_reduce(each, dist.ReduceOp.MAX), device)
    for name, step in gpu_checks.training_steps(device).items():
        seconds = _seconds_per_call(step, device, _LARGE_CALLS)
        send_from_rank_0("figure", name=f"{name}_step_ms", value=seconds * 1e3)
    dist.destroy_process_group()


def _report_checks(part: str, checks: gpu_checks.Checks, *notes: str) -> None:
    counts = CheckCounts(part)
    for label, failure in checks:
        counts.check(label, failure)
    counts.done(*notes)


def measure(device: torch.device) -> None:
    """Measures allreduce latency and bandwidth, and both transports for GPUs between hosts."""

    def allreduce(tensor: torch.Tensor) -> None:
        hvd.allreduce_(tensor, name=f"self_test.figure.{tensor.numel()}", op=hvd.Max)

    if device.type == "cuda" and gpu_checks.can_compare_transports(device):
        for name, backend in (("nccl", "prefer-nccl"), ("staged", "auto")):
            with gpu_checks.restarted_with(backend, device):
                step = gpu_checks.mixed_precision_step(device)
                step()  # The first step has no overlap.
                seconds = _seconds_per_call(step, device, _LARGE_CALLS)
                send_from_rank_0("figure", name=f"{name}_step_ms", value=seconds * 1e3)
    _measure_allreduce("", allreduce, device)


def _measure_allreduce(prefix: str, allreduce: _Allreduce, device: torch.device) -> None:
    small = partial(allreduce, torch.ones(1, device=device))
    small_us = _seconds_per_call(small, device, _SMALL_CALLS) * 1e6
    send_from_rank_0("figure", name=f"{prefix}allreduce_4B_us", value=small_us)
    # All ranks have the same values, so that their maximum in place keeps them.
    large = partial(allreduce, random_values(MAX_BYTES // 4, torch.float32, seed=0).to(device))
    large_s = _seconds_per_call(large, device, _LARGE_CALLS)
    busbw = MAX_BYTES / large_s / 1e9 * bus_factor("allreduce", hvd.size())
    send_from_rank_0("figure", name=f"{prefix}allreduce_64MiB_ms", value=large_s * 1e3)
    send_from_rank_0("figure", name=f"{prefix}allreduce_64MiB_busbw_GBps", value=busbw)


def send_from_rank_0(kind: str, **message: Any) -> None:
    """Sends a message from rank 0 only."""
    if hvd.rank() == 0:
        send(kind=kind, **message)


def _seconds_per_call(run: Callable[[], object], device: torch.device, calls: int) -> float:
    """Returns the median time of a call on the slowest rank. A slow one gets fewer calls."""
    times = []
    clock = Clock(_MEASUREMENT_LIMIT_S)
    for call in range(calls + 1):
        begin = time.perf_counter()
        run()
        if device.type == "cuda":
            torch.cuda.synchronize()
        if call > 0:  # The first call is the warmup.
            times.append(time.perf_counter() - begin)
            if call.bit_count() == 1 and clock.is_over():
                break
    spent = torch.tensor([statistics.median(times)], dtype=torch.float64)
    return float(hvd.allreduce(spent, name="self_test.spent", op=hvd.Max).item())


def check_failure_detection(device: torch.device) -> None:
    """Kills the last rank with SIGKILL. The others report their error and its latency."""
    victim = hvd.size() - 1
    tensor = torch.ones(1000, device=device)
    last = time.monotonic()  # The latency counts from the last call that succeeded.
    try:  # On a GPU, the error can also interrupt the calls that the victim has made.
        for _ in range(_CALLS_BEFORE_DEATH):
            hvd.allreduce_(tensor, name="self_test.death", op=hvd.Max)
            last = time.monotonic()
        if hvd.rank() == victim:
            os.kill(os.getpid(), signal.SIGKILL)
        begin = last
        while last - begin < _DEATH_LIMIT_S:
            hvd.allreduce_(tensor, name="self_test.death", op=hvd.Max)
            last = time.monotonic()
    except hvd.PeerFailedError as error:
        seconds = time.monotonic() - last
        text = str(error)
        failed_ranks = error.ranks
    else:
        seconds = last - begin
        text = ""
        failed_ranks = ()
    send(kind="survivor", victim=victim, seconds=seconds, text=text, failed_ranks=failed_ranks)


def _format_bytes(nbytes: int) -> str:
    return f"{nbytes >> 20} MiB" if nbytes >= 1 << 20 else f"{nbytes >> 10} KiB"


def _work(seconds: float, device: torch.device) -> None:
    steps: dict[str, Callable[[torch.device], None]] = {
        "process sets": check_process_sets,
        "join": check_join,
        "optimizer": check_optimizer,
    }
    if device.type == "cuda":
        steps |= {
            SIDE_STREAMS: check_side_streams,
            MIXED_PRECISION: check_mixed_precision,
            TORCH_NCCL: check_torch_nccl,
        }
    steps["speed"] = measure
    if device.type == "cuda":
        delay_s = min(seconds * _LATE_RANK_SHARE, _MAX_LATE_RANK_S)
        steps[LATE_RANK] = functools.partial(check_late_rank, delay_s)
    gpu = torch.cuda.get_device_name(device) if device.type == "cuda" else ""
    send(kind="hello", size=hvd.size(), hosts=hvd.cross_size(), gpu=gpu)
    check_collectives(seconds * _COLLECTIVES_SHARE, device)
    for part, step in steps.items():
        send_from_rank_0("progress", part=part)
        step(device)


def main() -> int:
    """Runs one rank."""
    task = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    if task.get("shares_gpu"):
        gpu_checks.act_as_separate_host()
    try:
        hvd.init()
        device = torch.device("cpu")
        if task.get("gpu"):  # On a host without a GPU, "cuda" raises an error that says why.
            device = hvd.set_device(None if torch.cuda.is_available() else "cuda")
        if task["part"] == "death":
            check_failure_detection(device)
        else:
            _work(float(task["seconds"]), device)
        hvd.shutdown()
    except hvd.HoraError as error:
        rank = int(os.environ.get("RANK", "-1"))
        line = {"kind": "error", "rank": rank, "type": type(error).__name__, "text": str(error)}
        _write_line(line)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
