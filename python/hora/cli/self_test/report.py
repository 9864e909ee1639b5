"""Combines the messages from the ranks of ``hora test`` into one verdict per part."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

INSTALLATION = "installation"
START = "start"
FAILURE_DETECTION = "a dying rank"
SPEED = "speed"
# In the order in which worker.py runs them.
WORK = (
    "allreduce", "grouped allreduce", "allgather", "broadcast", "alltoall", "reducescatter",
    "process sets", "join", "optimizer",
)  # fmt: skip
SIDE_STREAMS = "side streams"
TORCH_NCCL = "PyTorch's NCCL"
MIXED_PRECISION = "mixed precision"
LATE_RANK = "a late rank"
GPU_WORK = (*WORK, SIDE_STREAMS, MIXED_PRECISION, TORCH_NCCL)
PASSED = "passed"
FAILED = "failed"
SKIPPED = "skipped"
_DETECTION_LIMIT_S = 1.0
_GPU_DETECTION_LIMIT_S = 5.0  # Interrupting a blocked NCCL call takes a second.
# Secondary failures, caused by an error on another rank.
_SECONDARY_ERRORS = ("PeerFailedError", "ShutDownError")
_MAX_ERRORS_SHOWN = 3
_SHARED_GPU = "the ranks take turns on one GPU, so these times do not apply to separate GPUs: "
_FIGURES = {"allreduce_4B_us", "allreduce_64MiB_ms", "allreduce_64MiB_busbw_GBps"}


@dataclass(frozen=True)
class Verdict:
    """The result of one part. ``state`` is "passed", "failed" or "skipped"."""

    part: str
    state: str
    detail: str


@dataclass
class _PartResults:
    """The results of one part so far. ``checks`` and ``wrong`` are counts by rank."""

    checks: dict[int, int] = field(default_factory=dict)
    wrong: dict[int, int] = field(default_factory=dict)
    texts: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class Report:
    """Collects messages and gives a part its verdict once all ranks report. Not thread-safe.

    An invalid message raises LookupError, TypeError or ValueError. ``show`` gets each verdict.
    """

    def __init__(
        self,
        on_gpu: bool = False,
        show: Callable[[Verdict], None] | None = None,
        shares_gpu: bool = False,
    ) -> None:
        self.on_gpu = on_gpu
        self._shares_gpu = shares_gpu
        self._show = show
        self.verdicts: list[Verdict] = []
        self.figures: dict[str, float] = {}
        self.warnings: list[str] = []  # What the ranks logged, such as a fallback from NCCL.
        self.size = 0
        self.hosts = 0
        self._started_ranks: set[int] = set()
        self._gpus: set[str] = set()  # Their model names.
        parts = (*GPU_WORK, SPEED, LATE_RANK) if on_gpu else (*WORK, SPEED)
        self._results = {part: _PartResults() for part in parts}
        self._errors: list[tuple[bool, int, str]] = []  # (is secondary, rank, message)
        self._survivors: dict[int, tuple[float, str, bool]] = {}  # (latency, error, is correct)

    @property
    def passed(self) -> bool:
        """Whether nothing has failed so far."""
        return all(verdict.state != FAILED for verdict in self.verdicts)

    @property
    def decided(self) -> set[str]:
        """The parts that have a verdict."""
        return {verdict.part for verdict in self.verdicts}

    def handle(self, message: Mapping[str, Any]) -> None:
        """Records a message from a rank."""
        kind = message["kind"]
        rank = int(message["rank"])
        if kind == "hello":
            self._started_ranks.add(rank)
            self.size = int(message["size"])
            self.hosts = max(self.hosts, int(message["hosts"]))
            if self.on_gpu:
                self._gpus.add(str(message["gpu"]))
            if len(self._started_ranks) == self.size:
                hosts = f" on {self.hosts} hosts" if self.hosts > 1 else ""
                ranks = f"{self.size} ranks{hosts}"
                self.add(START, PASSED, ", ".join([ranks, *sorted(self._gpus)]))
        elif kind == "skipped":
            self.add(str(message["part"]), SKIPPED, str(message["text"]))
        elif kind == "wrong":
            self._results[message["part"]].texts.append(f"rank {rank}: {message['text']}")
        elif kind == "part":
            results = self._results[message["part"]]
            results.checks[rank] = int(message["checks"])
            results.wrong[rank] = int(message["wrong"])
            results.notes = [str(note) for note in message["notes"]]
            self._decide(message["part"], results)
        elif kind == "error":
            text = f"rank {rank}: {message['type']}: {message['text']}"
            self._errors.append((message["type"] in _SECONDARY_ERRORS, rank, text))
        elif kind == "figure":
            self.figures[str(message["name"])] = float(message["value"])
            self._decide_speed()
        elif kind == "survivor":
            is_correct = message["victim"] in message["failed_ranks"]
            self._survivors[rank] = (float(message["seconds"]), message["text"], is_correct)

    def add(self, part: str, state: str, detail: str) -> None:
        """Adds a verdict."""
        self.verdicts.append(Verdict(part, state, detail))
        if self._show:
            self._show(self.verdicts[-1])

    def end_work(self, reason: str) -> None:
        """Ends the first job: the first undecided part fails, and the later ones are skipped.

        ``reason`` is the launcher's error, or "" if the job succeeded.
        """
        cause = (
            min(self._errors)[2] if self._errors else reason or "the ranks exited without a result"
        )
        for part in (START, *self._results):
            if part in self.decided:
                continue
            if cause:
                results = self._results.get(part)
                texts = results.texts[:_MAX_ERRORS_SHOWN] if results else []
                self.add(part, FAILED, "; ".join([*texts, cause]))
                cause = ""
            else:
                self.add(part, SKIPPED, "not reached")
        if reason and self.passed:
            self.add("end", FAILED, reason)

    def end_failure_test(self, reason: str) -> None:
        """Ends the second job: passes if all survivors named the killed rank in time."""
        failures = []
        victim = self.size - 1
        for rank in range(victim):
            if rank not in self._survivors:
                failures.append(f"rank {rank} reported nothing")
                continue
            seconds, text, is_correct = self._survivors[rank]
            if not is_correct:
                failures.append(f"rank {rank} does not name rank {victim}: {text or 'no error'!r}")
            elif seconds > (_GPU_DETECTION_LIMIT_S if self.on_gpu else _DETECTION_LIMIT_S):
                failures.append(
                    f"rank {rank} took {seconds:.2f} s to detect the loss of rank {victim}"
                )
        if failures:
            failures = failures[:_MAX_ERRORS_SHOWN]
            if reason:
                failures.append(reason)
            self.add(FAILURE_DETECTION, FAILED, "; ".join(failures))
            return
        slowest = max(seconds for seconds, _, _ in self._survivors.values())
        detail = f"loss of rank {victim} detected within {slowest * 1e3:.0f} ms"
        self.add(FAILURE_DETECTION, PASSED, detail)

    def _decide(self, part: str, results: _PartResults) -> None:
        if len(results.checks) < self.size:
            return
        checks = sum(results.checks.values())
        wrong = sum(results.wrong.values())
        if wrong:
            details = "; ".join(results.texts[:_MAX_ERRORS_SHOWN])
            self.add(part, FAILED, f"{wrong} of {checks} checks: {details}")
        else:
            self.add(part, PASSED, ", ".join([f"{checks} checks", *results.notes]))

    def _decide_speed(self) -> None:
        if self.figures.keys() >= _FIGURES:  # Those of PyTorch's NCCL backend arrive earlier.
            has_reference = "torch_nccl_allreduce_64MiB_busbw_GBps" in self.figures
            reference = f"; {TORCH_NCCL}: {self._speed('torch_nccl_')}" if has_reference else ""
            times = self._speed() + reference + self._step_times() + self._transports()
            self.add(SPEED, PASSED, _SHARED_GPU + times if self._shares_gpu else times)

    def _step_times(self) -> str:
        if "ddp_step_ms" not in self.figures:
            return ""
        return (
            f"; a training step in {self.figures['hora_step_ms']:.1f} ms, "
            f"with DDP in {self.figures['ddp_step_ms']:.1f} ms"
        )

    def _transports(self) -> str:
        if "staged_step_ms" not in self.figures:
            return ""
        return (
            f"; between hosts, a step under autocast in {self.figures['nccl_step_ms']:.1f} ms with "
            f"--gpu-backend prefer-nccl, and in {self.figures['staged_step_ms']:.1f} ms on hora's "
            "transport (--data-plane tls)"
        )

    def _speed(self, prefix: str = "") -> str:
        figures = {name: self.figures[prefix + name] for name in _FIGURES}
        return (
            f"allreduce of 4 B in {figures['allreduce_4B_us']:.1f} µs, of 64 MiB in "
            f"{figures['allreduce_64MiB_ms']:.1f} ms "
            f"({figures['allreduce_64MiB_busbw_GBps']:.2f} GB/s bus bandwidth)"
        )
