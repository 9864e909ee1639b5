"""The performance goals, evaluated by pure functions of the records of a run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

Record = dict[str, Any]
KIB, MIB = 1 << 10, 1 << 20
MPI = ("openmpi", "mpich", "intelmpi")
NATIVE = (*MPI, "oneccl")
OTHERS = ("allgather", "broadcast", "reducescatter", "alltoall")
PROCESS_GROUPS = ("hora-c10d", "gloo", "c10d")
DDP_MODES = ("ddp", "gloo", "free")
LEGEND = """\
# Performance goals

`make bench` generates this file for contributors from [peers.jsonl](peers.jsonl), whose first line
records the machine, versions and commit. Unless a case says otherwise, it is a float32 allreduce on
2 ranks of one host.

- **Case.** "core" calls hora's C++ backend directly, without negotiation, which users cannot do.
  "core, submit" includes negotiation. "Python" is `hvd.allreduce_` or the collective named.
  "zero-copy" uses symmetric memory. P17 and P19 run without encryption, which is not the default.
- **Target.** "≥ n × other" means at least n times as fast; "≤ n × other" at most n times as long.
- **Measured.** Median times, hora's first. "p90" is the 90th percentile. "baseline" is the same
  measurement without any communication.
- **Status.** "missed by both" means that the baseline also misses the target on this machine. The
  gap between the two values is hora's overhead.
"""


@dataclass(frozen=True)
class Row:
    """One row of the goals table."""

    goal: str  # P1 … P20
    case: str
    target: str
    measured: str
    met: bool | None  # None if not measured
    figure: str = ""  # the headline value within ``measured``, such as "1.77 ×"
    is_baseline_missed: bool = False  # the no-communication baseline also misses the target

    @property
    def status(self) -> str:
        """The status text; a dash means not measured."""
        if self.met is None:
            return "–"
        return "met" if self.met else "missed by both" if self.is_baseline_missed else "missed"

    def with_baseline(self, baseline: Row) -> Row:
        """Returns this row with the no-communication baseline added, if both were measured."""
        if self.met is None or baseline.met is None:
            return self
        measured = f"{self.measured}; baseline {baseline.figure}"
        return replace(self, measured=measured, is_baseline_missed=not baseline.met)


class Median(float):
    """A median time that also carries the 90th percentile."""

    p90: float | None = None

    @classmethod
    def of(cls, record: Record | None, key: str = "time_us", p90: str = "p90_us") -> Median | None:
        """Returns the median in ``record``, or None without a record."""
        if record is None:
            return None
        time = cls(record[key])
        time.p90 = record.get(p90)
        return time


class Results:
    """Lookup of records. The last matching record wins."""

    def __init__(self, records: Iterable[Record]) -> None:
        self._records = list(records)

    def find(self, section: str, **fields: Any) -> Record | None:
        """Returns the last record of the section with these fields that was not skipped."""
        for record in reversed(self._records):
            is_usable = record.get("section") == section and "refusal" not in record
            if is_usable and all(record.get(key) == value for key, value in fields.items()):
                return record
        return None

    def us(
        self, peer: str, nbytes: int, mode: str = "default", ranks: int = 2, **more: Any
    ) -> float | None:
        """Returns the µs of a float32 collective, an allreduce unless ``op`` is given."""
        fields = {"op": "allreduce", "dtype": "float32", "section": "sizes"} | more
        record = self.find(**fields, peer=peer, bytes=nbytes, mode=mode, ranks=ranks)
        return Median.of(record)

    def burst(self, peer: str, name: str, mode: str = "default") -> float | None:
        """Returns the µs of a burst of tensors."""
        record = self.find("bursts", peer=peer, op=f"burst.{name}", mode=mode)
        return Median.of(record)

    def step(self, model: str, mode: str) -> float | None:
        """Returns the µs of a training step."""
        record = self.find("training", model=model, mode=mode)
        return Median.of(record)

    def best(
        self, peers: Iterable[str], nbytes: int, ranks: int = 2, **more: Any
    ) -> tuple[float, str] | None:
        """Returns the time and name of the fastest of ``peers``."""
        times = [(self.us(peer, nbytes, ranks=ranks, **more), peer) for peer in peers]
        return min(((time, peer) for time, peer in times if time is not None), default=None)


def format_number(value: float) -> str:
    """Formats at least three significant digits: 0.21, 8.4, 113 or 4,120."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_p90(*medians: float) -> str:
    """Formats the 90th percentiles, or returns "" if one is missing."""
    p90s = [getattr(median, "p90", None) for median in medians]
    return (
        "" if None in p90s else f"; p90 {' vs. '.join(format_number(p90) for p90 in p90s if p90)}"
    )


def limit_row(goal: str, case: str, limit: float, value: float | None, unit: str) -> Row:
    """Returns the row of a value that must not exceed ``limit``."""
    target = f"≤ {format_number(limit)} {unit}"
    if value is None:
        return Row(goal, case, target, "not measured", None)
    figure = f"{format_number(value)} {unit}"
    return Row(goal, case, target, figure + format_p90(value), value <= limit, figure)


def time_ratio_row(
    goal: str, case: str, factor: float, own: float | None, other: tuple[float, str] | None
) -> Row:
    """Returns the row of a goal that hora takes at most ``factor`` times as long as ``other``."""
    target = f"≤ {factor:g} × {'' if other is None else other[1]}".rstrip()
    if own is None or other is None:
        return Row(goal, case, target, "not measured", None)
    both = f"{format_number(own)} vs. {format_number(other[0])} µs{format_p90(own, other[0])}"
    figure = f"{own / other[0]:.2f} ×"
    return Row(goal, case, target, f"{figure} ({both})", own <= factor * other[0], figure)


def speedup_row(
    goal: str, case: str, factor: float, own: float | None, other: tuple[float, str] | None
) -> Row:
    """Returns the row of a goal that hora is at least ``factor`` times as fast as ``other``."""
    target = f"≥ {factor:g} × {'' if other is None else other[1]}".rstrip()
    if own is None or other is None:
        return Row(goal, case, target, "not measured", None)
    ratio = other[0] / own
    figure = f"{ratio:.2f} ×"
    both = f"{format_number(own)} vs. {format_number(other[0])} µs{format_p90(own, other[0])}"
    return Row(goal, case, target, f"{figure} ({both})", ratio >= factor, figure)


def named(value: float | None, name: str) -> tuple[float, str] | None:
    return None if value is None else (value, name)


def small_messages(results: Results) -> Iterator[Row]:
    """P1–P3."""
    core = results.us("hora-core", 4, "submit")
    yield speedup_row("P1", "4 B, core, submit", 1.5, core, results.best(MPI, 4))
    python = results.us("hora", 4)
    gloo = named(results.us("gloo", 4), "gloo")
    yield limit_row("P2", "4 B, Python, named tensor", 5.0, python, "µs")
    yield speedup_row("P2", "4 B, Python", 30, python, gloo)
    core4, python4 = results.us("hora-core", 4, "submit", 4), results.us("hora", 4, ranks=4)
    gloo4 = named(results.us("gloo", 4, ranks=4), "gloo")
    yield speedup_row("P3", "4 B, core, submit, 4 ranks", 2, core4, results.best(MPI, 4, 4))
    yield limit_row("P3", "4 B, Python, 4 ranks", 30, python4, "µs")
    yield speedup_row("P3", "4 B, Python, 4 ranks", 15, python4, gloo4)


def large_messages(results: Results) -> Iterator[Row]:
    """P4–P7."""
    yield speedup_row(
        "P4", "64 KiB, core", 2, results.us("hora-core", 64 * KIB), results.best(NATIVE, 64 * KIB)
    )
    best = results.best(NATIVE, MIB)
    for mode, label, factor in (("default", "copying", 1.8), ("zero", "zero-copy", 4)):
        yield speedup_row(
            "P5", f"1 MiB, core, {label}", factor, results.us("hora-core", MIB, mode), best
        )
    large = 64 * MIB
    for goal, ranks, case, variants in (
        ("P6", 2, "64 MiB", (("default", "copying", 1.6, 8), ("zero", "zero-copy", 1.1, 14))),
        (
            "P7",
            4,
            "64 MiB, 4 ranks",
            (("default", "copying", 1.8, 6), ("zero", "zero-copy", 1.1, 13)),
        ),
    ):
        limit = named(
            results.us("memory", large, "in_place", ranks), "an in-place pass over memory"
        )
        gloo = named(results.us("gloo", large, ranks=ranks), "gloo")
        for mode, label, max_ratio, factor in variants:
            core, python = (results.us(peer, large, mode, ranks) for peer in ("hora-core", "hora"))
            yield time_ratio_row(goal, f"{case}, core, {label}", max_ratio, core, limit)
            row = partial(speedup_row, goal, f"{case}, Python, {label}", factor, other=gloo)
            yield row(python).with_baseline(row(results.us("hora", large, "local", ranks)))


def tail_latency(results: Results) -> Iterator[Row]:
    """P8: the 90th percentile relative to the median."""

    def spread(case: str, median: float | None) -> Row:
        return time_ratio_row(
            "P8", case, 1.3, getattr(median, "p90", None), named(median, "the median")
        )

    for section, where in (("sizes", ""), ("loaders", ", with two data loaders per rank")):
        for nbytes, size in ((MIB, "1 MiB"), (16 * MIB, "16 MiB"), (64 * MIB, "64 MiB")):
            limit = spread("", results.us("hora", nbytes, "local", section=section))
            for mode, label in (("default", "copying"), ("zero", "zero-copy")):
                case = f"{size}, Python, {label}{where}, p90"
                yield spread(case, results.us("hora", nbytes, mode, section=section)).with_baseline(
                    limit
                )


def half_precision(results: Results) -> Iterator[Row]:
    """P9: 16-bit floats relative to float32 with the same number of bytes."""
    for nbytes, size in ((MIB, "1 MiB"), (64 * MIB, "64 MiB")):
        single = named(results.us("hora-core", nbytes, section="dtypes"), "float32 of equal size")
        for dtype in ("bfloat16", "float16"):
            half = results.us("hora-core", nbytes, section="dtypes", dtype=dtype)
            yield time_ratio_row("P9", f"{dtype}, {size}", 1.1, half, single)


def bursts(results: Results) -> Iterator[Row]:
    """P10, P11."""
    bucket = named(results.burst("gloo", "resnet50"), "one flat gloo bucket")
    for mode, label, factor in (("default", "copying", 7), ("zero", "zero-copy", 12)):
        row = partial(
            speedup_row, "P10", f"161 tensors of ResNet-50, Python, {label}", factor, other=bucket
        )
        yield row(results.burst("hora", "resnet50", mode)).with_baseline(
            row(results.burst("hora", "resnet50", "local"))
        )
    small = partial(limit_row, "P11", "500 × 64 floats, Python", 700, unit="µs")
    yield small(results.burst("hora", "500x64")).with_baseline(
        small(results.burst("hora", "500x64", "local"))
    )


def overhead_row(model: str, percent: int, alone: float | None, step: float | None) -> Row:
    """Returns the row of the time that a step takes beyond that of a single process."""
    case, target = f"communication overhead, {model}", f"≤ {percent} % of a single process's step"
    if step is None or alone is None:
        return Row("P12", case, target, "not measured", None)
    more = 100 * (step / alone - 1)
    figure = f"{more:+.1f} %"
    return Row("P12", case, target, figure, more <= percent, figure)


def training(results: Results) -> Iterator[Row]:
    """P12: the faster of DistributedOptimizer with and without bucket views."""
    for model, factor, percent in (("digits", 3, 5), ("gpt", 1.7, 5), ("wide", 1.7, 8)):
        own = min(
            filter(None, (results.step(model, mode) for mode in ("hora", "views"))), default=None
        )
        lockstep = results.step(
            model, "lockstep"
        )  # the slower of two ranks that do not communicate
        ddp = named(results.step(model, "gloo"), "DDP on gloo")
        ratio = partial(speedup_row, "P12", f"training step, {model}", factor, other=ddp)
        yield ratio(own).with_baseline(ratio(lockstep))
        share = partial(overhead_row, model, percent, results.step(model, "alone"))
        row = share(own).with_baseline(share(lockstep))
        if own and lockstep:
            extra = 100 * (own / lockstep - 1)
            row = replace(
                row,
                measured=f"{row.measured}, and {extra:+.1f} % over the baseline",
            )
        yield row


def process_groups(results: Results) -> Iterator[Row]:
    """P20: torch.distributed on hora relative to Gloo. The baseline is a no-op process group."""
    table = [
        (
            f"dist.all_reduce, {size}",
            factor,
            [results.us(peer, nbytes) for peer in PROCESS_GROUPS],
            "gloo",
        )
        for nbytes, size, factor in ((4, "4 B", 10), (MIB, "1 MiB", 5))
    ]
    table += [
        (f"DDP step, {model}", factor, [results.step(model, m) for m in DDP_MODES], "DDP on gloo")
        for model, factor in (("digits", 2), ("gpt", 1.2))
    ]
    for case, factor, (own, gloo, no_op), name in table:
        row = partial(speedup_row, "P20", case, factor, other=named(gloo, name))
        yield row(own).with_baseline(row(no_op))
    for model in ("digits", "gpt", "wide"):
        other = named(results.step(model, "fsdp-gloo"), "FSDP2 on gloo")
        yield speedup_row("P20", f"FSDP2 step, {model}", 1, results.step(model, "fsdp"), other)


def footprint(results: Results) -> Iterator[Row]:
    """P13, P15."""
    idle, start = results.find("idle") or {}, results.find("startup")
    yield limit_row("P13", "idle process", 0.1, idle.get("cpu_percent"), "% of a core")
    yield limit_row("P13", "memory beyond import torch", 20, idle.get("extra_MiB"), "MiB")
    yield limit_row(
        "P15", "init of 4 local ranks", 60, Median.of(start, "init_ms", "init_p90_ms"), "ms"
    )
    imported = Median.of(start, "import_hora_ms", "import_hora_p90_ms")
    yield limit_row("P15", "import beyond import torch", 30, imported, "ms")


def negotiation(results: Results) -> Iterator[Row]:
    """P14."""
    round_ = Median.of(results.find("negotiation", case="round"))
    yield limit_row("P14", "161 cached tensors negotiated", 20, round_, "µs")
    root = results.find("negotiation", case="coordinator")
    case, target = "simulated root, 131,072 ranks", "≤ 2 × fan-out messages, ≤ the modeled bound"
    if root is None:
        yield Row("P14", case, target, "not measured", None)
        return
    messages = root["steady_root_received"] + root["steady_root_sent"]
    measured = (
        f"{messages} messages at fan-out {root['fan_out']}, "
        f"{format_number(root['steady_decision_us'])} of "
        f"{format_number(root['steady_limit_us'])} µs"
    )
    met = messages <= 2 * root["fan_out"] and root["steady_decision_us"] <= root["steady_limit_us"]
    yield Row("P14", case, target, measured, met)


def other_collectives(results: Results) -> Iterator[Row]:
    """P16."""
    for op in OTHERS:
        for nbytes, size in ((MIB, "1 MiB"), (64 * MIB, "64 MiB")):
            where: dict[str, Any] = {"section": "others", "op": op}
            own = results.us("hora-core", nbytes, **where)
            yield speedup_row(
                "P16", f"{op}, {size}, core", 1.2, own, results.best(MPI, nbytes, **where)
            )
            gloo = named(results.us("gloo", nbytes, **where), "gloo")
            python = results.us("hora", nbytes, **where)
            yield speedup_row("P16", f"{op}, {size}, Python", 4, python, gloo)


def two_hosts(results: Results) -> Iterator[Row]:
    """P17–P19: two ranks on each of two hosts, from Python.

    Gloo's time is the better of the runs with and without CPU binding, at each size.
    """

    def us(peer: str, nbytes: int) -> float | None:
        return results.us(peer, nbytes, section="hosts", ranks=4)

    sizes = (
        (4, "4 B", 20),
        (MIB, "1 MiB", 6),
        (16 * MIB, "16 MiB", 2.2),
        (64 * MIB, "64 MiB", 2.2),
    )
    for nbytes, size, factor in sizes:
        gloo = results.best(("gloo-bound", "gloo-unbound"), nbytes, section="hosts", ranks=4)
        yield speedup_row("P17", f"two hosts, {size}", factor, us("hora-auth", nbytes), gloo)
    large = 16 * MIB
    flat = named(us("hora-flat", large), "hora's flat ring")
    case = "two hosts, 16 MiB, vs. the flat ring"
    yield speedup_row("P17", case, 1.6, us("hora-auth", large), flat)
    link = results.find("links", peer="hora-auth", bytes=large)
    ratio = None if link is None else link["sent_bytes"] / link["least_bytes"]
    yield limit_row("P17", "bytes on each host's link, 16 MiB", 1.05, ratio, "× the minimum")
    for mbit_per_s in (1000, 100):
        slow = results.find("slow links", peer="hora-auth", mbit_per_s=mbit_per_s)
        case, target = f"link utilization at {mbit_per_s:,} Mbit/s", "≥ 0.9"
        share = None if slow is None else slow["share"]
        measured = "not measured" if share is None else f"{share:.2f}"
        yield Row("P17", case, target, measured, None if share is None else share >= 0.9)
    for nbytes, size, _ in sizes:
        other = named(us("hora-auth", nbytes), "authenticated")
        case = f"two hosts, {size}, TLS vs. authenticated"
        yield speedup_row("P18", case, 0.6, us("hora-tls", nbytes), other)
    # Open MPI without hora also counts as a flat variant.
    for library, over, flat_peers in (
        ("gloo", "hora-over-gloo", ("hora-flat-gloo",)),
        ("Open MPI", "hora-over-mpi", ("hora-flat-mpi", "openmpi")),
    ):
        for nbytes, size in ((16 * MIB, "16 MiB"), (64 * MIB, "64 MiB")):
            best = results.best(flat_peers, nbytes, section="hosts", ranks=4)
            yield speedup_row(
                "P19", f"between hosts over {library}, {size}", 1.8, us(over, nbytes), best
            )


GOAL_GROUPS: tuple[Callable[[Results], Iterator[Row]], ...] = (
    small_messages,
    large_messages,
    tail_latency,
    half_precision,
    bursts,
    training,
    process_groups,
    footprint,
    negotiation,
    other_collectives,
    two_hosts,
)


def table(records: Iterable[Record]) -> list[Row]:
    """Returns all rows, ordered by goal."""
    results = Results(records)
    rows = [row for group in GOAL_GROUPS for row in group(results)]
    return sorted(rows, key=lambda row: int(row.goal[1:]))


def markdown(rows: Iterable[Row]) -> str:
    """Returns the rows as a Markdown table."""
    lines = ["| Goal | Case | Target | Measured | Status |", "|---|---|---|---|---|"]
    for row in rows:
        status = f"**{row.status}**" if row.met is False else row.status
        lines.append(f"| {row.goal} | {row.case} | {row.target} | {row.measured} | {status} |")
    return "\n".join(lines) + "\n"


def page(rows: Iterable[Row]) -> str:
    """Returns the text of goals.md: the legend and the table."""
    return f"{LEGEND}\n{markdown(rows)}"
