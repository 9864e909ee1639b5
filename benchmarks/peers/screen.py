"""Terminal output of a run: the progress bar and the result tables."""

from __future__ import annotations

from collections.abc import Iterable
from types import TracebackType
from typing import Any

from goals import Row
from protocol import format_bytes
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Table


class Screen:
    """A progress bar with the estimated remaining time. ``steps`` is the expected step count."""

    def __init__(self, console: Console, steps: int) -> None:
        self._progress = Progress(
            BarColumn(30),
            TextColumn("{task.percentage:>3.0f} %"),
            TimeElapsedColumn(),
            TextColumn("left"),
            TimeRemainingColumn(compact=True),
            TextColumn("{task.description}"),
            console=console,
            transient=True,
        )
        self._console = console
        self._task = self._progress.add_task("", total=steps)

    def __enter__(self) -> Screen:
        self._progress.start()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._progress.stop()

    def update(self, description: str) -> None:
        """Sets the description, or advances the bar by one step if ``description`` is empty."""
        if description:
            self._progress.update(self._task, description=description)
        else:
            self._progress.advance(self._task)

    def log(self, line: str) -> None:
        """Prints a permanent line above the progress bar."""
        self._console.print(line, markup=False)


def label(record: dict[str, Any]) -> str:
    """Returns the row label: the peer name, followed by the mode unless it is the default."""
    mode = record["mode"]
    return str(record["peer"]) + ("" if mode == "default" else f" {mode}")


def show(records: Iterable[dict[str, Any]], console: Console) -> None:
    """Prints one table per section, world size and operation: peers by message size, in µs."""
    groups: dict[tuple[str, int, str], list[dict[str, Any]]] = {}
    for record in records:
        if record["section"] == "machine":
            console.print(f"{record['cores']} cores of {record['cpu']}", markup=False)
            for feature, choice in record["chosen"].items():
                console.print(f"  {feature}: {choice}", markup=False)
        if "op" in record and "time_us" in record:
            groups.setdefault((record["section"], record["ranks"], record["op"]), []).append(record)
    for (section, ranks, op), group in groups.items():
        table = Table(title=f"{section}: {op}, {ranks} ranks, median / p90 µs (! wrong result)")
        columns = list(dict.fromkeys((record["bytes"], record["dtype"]) for record in group))
        table.add_column("peer")
        for nbytes, dtype in columns:
            name = "" if dtype == "float32" else f" {dtype}"
            table.add_column(format_bytes(nbytes) + name, justify="right")
        lines: dict[str, dict[tuple[int, str], str]] = {}
        for record in group:
            times = (record["time_us"], record.get("p90_us"))
            text = " / ".join(f"{us:,.{2 if us < 100 else 0}f}" for us in times if us is not None)
            cells = lines.setdefault(label(record), {})
            cells[record["bytes"], record["dtype"]] = text + ("!" if record["wrong"] else "")
        for name, cells in lines.items():
            table.add_row(name, *(cells.get(column, "") for column in columns))
        console.print(table)


def show_goals(rows: Iterable[Row], console: Console) -> None:
    """Prints the goals that this run measured."""
    table = Table(title="goals")
    for name in ("goal", "case", "target", "measured", "status"):
        table.add_column(name)
    for row in rows:
        if row.met is not None:
            status = f"[{'green' if row.met else 'red'}]{row.status}"
            table.add_row(row.goal, row.case, row.target, row.measured, status)
    if table.row_count:
        console.print(table)
