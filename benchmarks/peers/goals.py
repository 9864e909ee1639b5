"""The goals, each with the figure that a run reached: pure functions of its records."""

from __future__ import annotations

import re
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


@dataclass(frozen=True)
class Row:
    """One line of the table."""

    goal: str  # P1 … P20
    what: str
    wanted: str
    reached: str
    met: bool | None  # None: the run did not measure it
    is_limit_missed: bool = False  # the same ranks miss it without any communication, too

    @property
    def verdict(self) -> str:
        """In a word or three."""
        if self.met is None:
            return "–"
        return "met" if self.met else "missed by both" if self.is_limit_missed else "missed"

    def beside(self, limit: Row) -> Row:
        """With the figure that the same goal reaches without any communication, if it is known."""
        if self.met is None or limit.met is None:
            return self
        figure = re.split(r" \(|[;,] ", limit.reached)[0]
        reached = f"{self.reached}; {figure} without any communication"
        return replace(self, reached=reached, is_limit_missed=not limit.met)


class Median(float):
    """A median, with what nine of ten samples stay below."""

    p90: float | None = None

    @classmethod
    def of(cls, record: Record | None, key: str = "time_us", p90: str = "p90_us") -> Median | None:
        """What a record says, if there is one."""
        if record is None:
            return None
        time = cls(record[key])
        time.p90 = record.get(p90)
        return time


class Figures:
    """Looks records up. The last record of a kind counts."""

    def __init__(self, records: Iterable[Record]) -> None:
        self._records = list(records)

    def find(self, section: str, **what: Any) -> Record | None:
        """The last record of the section with these fields, unless it is a refusal."""
        for record in reversed(self._records):
            wanted = record.get("section") == section and "refusal" not in record
            if wanted and all(record.get(key) == value for key, value in what.items()):
                return record
        return None

    def us(
        self, peer: str, nbytes: int, mode: str = "default", ranks: int = 2, **more: Any
    ) -> float | None:
        """Microseconds of a float32 collective, an allreduce unless ``op`` is given."""
        what = {"op": "allreduce", "dtype": "float32", "section": "sizes"} | more
        record = self.find(**what, peer=peer, bytes=nbytes, mode=mode, ranks=ranks)
        return Median.of(record)

    def burst(self, peer: str, name: str, mode: str = "default") -> float | None:
        """Microseconds of a burst of tensors."""
        record = self.find("bursts", peer=peer, op=f"burst.{name}", mode=mode)
        return Median.of(record)

    def step(self, model: str, mode: str) -> float | None:
        """Microseconds of a training step."""
        record = self.find("training", model=model, mode=mode)
        return Median.of(record)

    def best(
        self, peers: Iterable[str], nbytes: int, ranks: int = 2, **more: Any
    ) -> tuple[float, str] | None:
        """The fastest of these peers, with its name."""
        times = [(self.us(peer, nbytes, ranks=ranks, **more), peer) for peer in peers]
        return min(((time, peer) for time, peer in times if time is not None), default=None)


def text(value: float) -> str:
    """Three digits, as 0.21, 8.4, 113 or 4,120."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def slowest(*medians: float) -> str:
    """The p90 of each, where all have one."""
    p90s = [getattr(median, "p90", None) for median in medians]
    return "" if None in p90s else f"; p90 {' against '.join(text(p90) for p90 in p90s if p90)}"


def at_most(goal: str, what: str, limit: float, value: float | None, unit: str) -> Row:
    """A figure that must not exceed its limit."""
    wanted = f"≤ {text(limit)} {unit}"
    if value is None:
        return Row(goal, what, wanted, "not measured", None)
    return Row(goal, what, wanted, f"{text(value)} {unit}{slowest(value)}", value <= limit)


def within(
    goal: str, what: str, factor: float, own: float | None, other: tuple[float, str] | None
) -> Row:
    """A ratio, our time over the other's, that must not exceed ``factor``."""
    wanted = f"≤ {factor:g} × {'' if other is None else other[1]}".rstrip()
    if own is None or other is None:
        return Row(goal, what, wanted, "not measured", None)
    both = f"{text(own)} against {text(other[0])} µs{slowest(own, other[0])}"
    reached = f"{own / other[0]:.2f} × ({both})"
    return Row(goal, what, wanted, reached, own <= factor * other[0])


def times(
    goal: str, what: str, factor: float, own: float | None, other: tuple[float, str] | None
) -> Row:
    """A ratio, the other's time over ours, that must reach ``factor``."""
    wanted = f"≥ {factor:g} × {'' if other is None else other[1]}".rstrip()
    if own is None or other is None:
        return Row(goal, what, wanted, "not measured", None)
    ratio = other[0] / own
    reached = f"{ratio:.2f} × ({text(own)} against {text(other[0])} µs{slowest(own, other[0])})"
    return Row(goal, what, wanted, reached, ratio >= factor)


def named(value: float | None, name: str) -> tuple[float, str] | None:
    return None if value is None else (value, name)


def small_messages(f: Figures) -> Iterator[Row]:
    """P1–P3."""
    ordered = f.us("hora-core", 4, "ordered")
    yield times("P1", "4 B, core, ordered", 1.5, ordered, f.best(MPI, 4))
    python = f.us("hora", 4)
    gloo = named(f.us("gloo", 4), "gloo")
    yield at_most("P2", "4 B, Python, by name", 5.0, python, "µs")
    yield times("P2", "4 B, Python", 30, python, gloo)
    core4, python4 = f.us("hora-core", 4, "ordered", 4), f.us("hora", 4, ranks=4)
    gloo4 = named(f.us("gloo", 4, ranks=4), "gloo")
    yield times("P3", "4 B, core, 4 ranks", 2, core4, f.best(MPI, 4, 4))
    yield at_most("P3", "4 B, Python, 4 ranks", 30, python4, "µs")
    yield times("P3", "4 B, Python, 4 ranks", 15, python4, gloo4)


def large_messages(f: Figures) -> Iterator[Row]:
    """P4–P7."""
    yield times("P4", "64 KiB, core", 2, f.us("hora-core", 64 * KIB), f.best(NATIVE, 64 * KIB))
    best = f.best(NATIVE, MIB)
    for mode, how, factor in (("default", "copying", 1.8), ("zero", "zero-copy", 4)):
        yield times("P5", f"1 MiB, core, {how}", factor, f.us("hora-core", MIB, mode), best)
    large = 64 * MIB
    for goal, ranks, what, ways in (
        ("P6", 2, "64 MiB", (("default", "copying", 1.6, 8), ("zero", "zero-copy", 1.1, 14))),
        (
            "P7",
            4,
            "64 MiB, 4 ranks",
            (("default", "copying", 1.8, 6), ("zero", "zero-copy", 1.1, 13)),
        ),
    ):
        limit = named(f.us("memory", large, "in_place", ranks), "the limit of memory")
        gloo = named(f.us("gloo", large, ranks=ranks), "gloo")
        for mode, how, most, factor in ways:
            core, python = (f.us(peer, large, mode, ranks) for peer in ("hora-core", "hora"))
            yield within(goal, f"{what}, core, {how}", most, core, limit)
            row = partial(times, goal, f"{what}, Python, {how}", factor, other=gloo)
            yield row(python).beside(row(f.us("hora", large, "local", ranks)))


def slow_moments(f: Figures) -> Iterator[Row]:
    """P8: what nine of ten calls stay below, beside the median."""

    def spread(what: str, median: float | None) -> Row:
        return within("P8", what, 1.3, getattr(median, "p90", None), named(median, "the median"))

    for section, where in (("sizes", ""), ("loaders", ", beside two loaders per rank")):
        for nbytes, size in ((MIB, "1 MiB"), (16 * MIB, "16 MiB"), (64 * MIB, "64 MiB")):
            limit = spread("", f.us("hora", nbytes, "local", section=section))
            for mode, how in (("default", "copying"), ("zero", "zero-copy")):
                what = f"{size}, Python, {how}{where}, nine of ten calls"
                yield spread(what, f.us("hora", nbytes, mode, section=section)).beside(limit)


def half_precision(f: Figures) -> Iterator[Row]:
    """P9: against float32 of as many bytes, that is, half the elements."""
    for nbytes, size in ((MIB, "1 MiB"), (64 * MIB, "64 MiB")):
        single = named(f.us("hora-core", nbytes, section="dtypes"), "float32 of as many bytes")
        for dtype in ("bfloat16", "float16"):
            half = f.us("hora-core", nbytes, section="dtypes", dtype=dtype)
            yield within("P9", f"{dtype}, {size}", 1.1, half, single)


def bursts(f: Figures) -> Iterator[Row]:
    """P10, P11."""
    bucket = named(f.burst("gloo", "resnet50"), "one flat gloo bucket")
    for mode, how, factor in (("default", "copying", 7), ("zero", "zero-copy", 12)):
        row = partial(
            times, "P10", f"161 tensors of ResNet-50, Python, {how}", factor, other=bucket
        )
        yield row(f.burst("hora", "resnet50", mode)).beside(
            row(f.burst("hora", "resnet50", "local"))
        )
    small = partial(at_most, "P11", "500 × 64 floats, Python", 700, unit="µs")
    yield small(f.burst("hora", "500x64")).beside(small(f.burst("hora", "500x64", "local")))


def added(model: str, percent: int, alone: float | None, step: float | None) -> Row:
    """What a step takes beyond that of a single process."""
    what, wanted = f"communication's share, {model}", f"≤ {percent} % of a single process's step"
    if step is None or alone is None:
        return Row("P12", what, wanted, "not measured", None)
    more = 100 * (step / alone - 1)
    return Row("P12", what, wanted, f"{more:+.1f} %", more <= percent)


def training(f: Figures) -> Iterator[Row]:
    """P12: hora is its better mode, as a user would choose it."""
    for model, factor, percent in (("digits", 3, 5), ("gpt", 1.7, 5), ("wide", 1.7, 8)):
        own = min(filter(None, (f.step(model, mode) for mode in ("hora", "views"))), default=None)
        lockstep = f.step(model, "lockstep")  # the slower of two that only compute
        ddp = named(f.step(model, "gloo"), "DDP on gloo")
        ratio = partial(times, "P12", f"training step, {model}", factor, other=ddp)
        yield ratio(own).beside(ratio(lockstep))
        share = partial(added, model, percent, f.step(model, "alone"))
        row = share(own).beside(share(lockstep))
        if own and lockstep:
            row = replace(
                row,
                reached=f"{row.reached}, and {100 * (own / lockstep - 1):+.1f} % on top of that",
            )
        yield row


def process_groups(f: Figures) -> Iterator[Row]:
    """P20: torch.distributed on hora, beside the same calls on gloo.

    And on a process group that does nothing: no other can be faster.
    """
    table = [
        (
            f"dist.all_reduce, {size}",
            factor,
            [f.us(peer, nbytes) for peer in PROCESS_GROUPS],
            "gloo",
        )
        for nbytes, size, factor in ((4, "4 B", 10), (MIB, "1 MiB", 5))
    ]
    table += [
        (f"step of DDP, {model}", factor, [f.step(model, m) for m in DDP_MODES], "DDP on gloo")
        for model, factor in (("digits", 2), ("gpt", 1.2))
    ]
    for what, factor, (own, gloo, nothing), name in table:
        row = partial(times, "P20", what, factor, other=named(gloo, name))
        yield row(own).beside(row(nothing))
    for model in ("digits", "gpt", "wide"):
        other = named(f.step(model, "fsdp-gloo"), "FSDP2 on gloo")
        yield times("P20", f"step of FSDP2, {model}", 1, f.step(model, "fsdp"), other)


def footprint(f: Figures) -> Iterator[Row]:
    """P13, P15."""
    idle, start = f.find("idle") or {}, f.find("startup")
    yield at_most("P13", "idle process", 0.1, idle.get("cpu_percent"), "% of a core")
    yield at_most("P13", "memory beyond import torch", 20, idle.get("extra_MiB"), "MiB")
    yield at_most(
        "P15", "init of 4 local ranks", 60, Median.of(start, "init_ms", "init_p90_ms"), "ms"
    )
    imported = Median.of(start, "import_hora_ms", "import_hora_p90_ms")
    yield at_most("P15", "import beyond import torch", 30, imported, "ms")


def negotiation(f: Figures) -> Iterator[Row]:
    """P14."""
    round_ = Median.of(f.find("negotiation", what="round"))
    yield at_most("P14", "161 cached tensors negotiated", 20, round_, "µs")
    root = f.find("negotiation", what="coordinator")
    what, wanted = "simulated root, 131,072 ranks", "≤ 2 × fan-out messages, ≤ the latency's limit"
    if root is None:
        yield Row("P14", what, wanted, "not measured", None)
        return
    messages = root["steady_root_received"] + root["steady_root_sent"]
    reached = (
        f"{messages} messages at fan-out {root['fan_out']}, {text(root['steady_decision_us'])} of "
        f"{text(root['steady_limit_us'])} µs"
    )
    met = messages <= 2 * root["fan_out"] and root["steady_decision_us"] <= root["steady_limit_us"]
    yield Row("P14", what, wanted, reached, met)


def other_collectives(f: Figures) -> Iterator[Row]:
    """P16."""
    for op in OTHERS:
        for nbytes, size in ((MIB, "1 MiB"), (64 * MIB, "64 MiB")):
            where: dict[str, Any] = {"section": "others", "op": op}
            own = f.us("hora-core", nbytes, **where)
            yield times("P16", f"{op}, {size}, core", 1.2, own, f.best(MPI, nbytes, **where))
            gloo = named(f.us("gloo", nbytes, **where), "gloo")
            python = f.us("hora", nbytes, **where)
            yield times("P16", f"{op}, {size}, Python", 4, python, gloo)


def two_hosts(f: Figures) -> Iterator[Row]:
    """P17–P19: two ranks on each of two hosts, from Python.

    gloo is the better of its two, bound to the host's cores and unbound, at each size.
    """

    def us(peer: str, nbytes: int) -> float | None:
        return f.us(peer, nbytes, section="hosts", ranks=4)

    sizes = (
        (4, "4 B", 20),
        (MIB, "1 MiB", 6),
        (16 * MIB, "16 MiB", 2.2),
        (64 * MIB, "64 MiB", 2.2),
    )
    for nbytes, size, factor in sizes:
        gloo = f.best(("gloo-bound", "gloo-unbound"), nbytes, section="hosts", ranks=4)
        yield times("P17", f"two hosts, {size}", factor, us("hora-auth", nbytes), gloo)
    large = 16 * MIB
    flat = named(us("hora-flat", large), "hora's flat ring")
    what = "two hosts, 16 MiB, beside the flat ring"
    yield times("P17", what, 1.6, us("hora-auth", large), flat)
    link = f.find("links", peer="hora-auth", bytes=large)
    ratio = None if link is None else link["sent_bytes"] / link["least_bytes"]
    yield at_most("P17", "bytes on each host's link, 16 MiB", 1.05, ratio, "× the least")
    for mbit_per_s in (1000, 100):
        slow = f.find("slow links", peer="hora-auth", mbit_per_s=mbit_per_s)
        what, wanted = f"share of a line of {mbit_per_s:,} Mbit/s", "≥ 0.9"
        share = None if slow is None else slow["share"]
        reached = "not measured" if share is None else f"{share:.2f}"
        yield Row("P17", what, wanted, reached, None if share is None else share >= 0.9)
    for nbytes, size, _ in sizes:
        other = named(us("hora-auth", nbytes), "authenticated")
        what = f"two hosts, {size}, TLS beside authenticated"
        yield times("P18", what, 0.6, us("hora-tls", nbytes), other)
    # MPI's other way to be run flat is without hora.
    for library, over, flat_ones in (
        ("gloo", "hora-over-gloo", ("hora-flat-gloo",)),
        ("Open MPI", "hora-over-mpi", ("hora-flat-mpi", "openmpi")),
    ):
        for nbytes, size in ((16 * MIB, "16 MiB"), (64 * MIB, "64 MiB")):
            best = f.best(flat_ones, nbytes, section="hosts", ranks=4)
            yield times("P19", f"between hosts by {library}, {size}", 1.8, us(over, nbytes), best)


PARTS: tuple[Callable[[Figures], Iterator[Row]], ...] = (
    small_messages,
    large_messages,
    slow_moments,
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
    """All rows, in the order of the goals."""
    figures = Figures(records)
    rows = [row for part in PARTS for row in part(figures)]
    return sorted(rows, key=lambda row: int(row.goal[1:]))


def markdown(rows: Iterable[Row]) -> str:
    """The table as a page shows it."""
    lines = ["| goal | what | wanted | reached | |", "|---|---|---|---|---|"]
    for row in rows:
        verdict = f"**{row.verdict}**" if row.met is False else row.verdict
        lines.append(f"| {row.goal} | {row.what} | {row.wanted} | {row.reached} | {verdict} |")
    return "\n".join(lines) + "\n"
