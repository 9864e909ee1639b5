"""The figures of this rank's report as counters, for ``hvd.metrics()``."""

from __future__ import annotations

import importlib
import json
from collections import Counter
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple

from hora.diagnosis.report import Report
from hora.errors import UsageError


class Series(NamedTuple):
    """The name and the labels of a counter."""

    name: str
    labels: tuple[tuple[str, str], ...] = ()

    def __str__(self) -> str:
        labels = (f"{name}={json.dumps(text, ensure_ascii=False)}" for name, text in self.labels)
        return f"{self.name}{{{','.join(labels)}}}" if self.labels else self.name


class Metrics(dict[str, float]):
    """Counters by name. A counter with labels is absent until it has a value, and reads as 0."""

    def __missing__(self, key: str) -> float:
        if isinstance(key, str) and key.endswith("}"):
            return 0
        raise KeyError(key)


def all_series(counters: Mapping[str, int], report: Report) -> dict[Series, float]:
    """Returns the engine's counters and the figures of the report."""
    sums: Counter[Series] = Counter({Series(name): value for name, value in counters.items()})
    for series, value in _figures(report):
        sums.update({series: value})
    return dict(sums)


def _figures(report: Report) -> Iterator[tuple[Series, float]]:
    yield Series("elapsed_seconds"), report["elapsed_s"]
    yield Series("wait_seconds"), report["total_wait_s"]
    yield Series("transfer_seconds"), report["total_transfer_s"]
    for group in report["groups"]:
        labels: tuple[tuple[str, str], ...] = (("group", group["name"]),)
        if group["desc"]:
            labels += (("desc", group["desc"]),)
        yield Series("group_calls", labels), group["calls"]
        yield Series("group_wait_seconds", labels), group["waiting_s"]
        yield Series("group_transfer_seconds", labels), group["transferring_s"]
        for row in group["waited_for"]:
            yield Series("last_arrivals", (*labels, ("peer", str(row["rank"])))), row["count"]
        for row in group["waited_for"] + group["waited_for_messages"]:
            yield Series("peer_wait_seconds", (*labels, ("peer", str(row["rank"])))), row["seconds"]
    for link in report["links"]:
        yield Series("host_received_bytes", (("host", link["host"]),)), link["bytes"]
        yield Series("host_transfer_seconds", (("host", link["host"]),)), link["seconds"]


def prometheus_text(values: Mapping[Series, float], rank: int) -> str:
    """Returns the counters in Prometheus's text format, each with the label ``rank``."""
    try:
        prometheus = importlib.import_module("prometheus_client")
        counter_family = importlib.import_module("prometheus_client.core").CounterMetricFamily
    except ImportError as error:
        raise UsageError(
            "format='prometheus' needs the package prometheus-client: pip install prometheus-client"
        ) from error
    families: dict[str, Any] = {}
    for (name, labels), value in values.items():
        family = families.setdefault(name, counter_family(f"hora_{name}", f"hora: {name}"))
        family.add_sample(f"hora_{name}_total", {"rank": str(rank), **dict(labels)}, value)
    text: str = prometheus.generate_latest(SimpleNamespace(collect=families.values)).decode()
    return text
