"""``hora bench``: benchmarks collectives on this host and prints the columns of nccl-tests."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from hora.cli.bench import options as bench_options

_METRICS = f"{'time':>9} {'algbw':>7} {'busbw':>7} {'#wrong':>6}"
_UNITS = f"{'(us)':>9} {'(GB/s)':>7} {'(GB/s)':>7} {'':>6}"
HEADING = "\n".join(
    (
        f"#{'':>51} {'out-of-place':>32} {'in-place':>32}",
        f"#{'size':>11} {'count':>11} {'type':>9} {'redop':>8} {'root':>5}    {_METRICS}"
        f"  {_METRICS}  library",
        f"#{'(B)':>11} {'(elements)':>11} {'':>9} {'':>8} {'':>5}    {_UNITS}  {_UNITS}",
    )
)


def format_row(record: dict[str, Any]) -> str:
    """Formats one row of the table."""
    columns = (
        f" {record['bytes']:>11} {record['count']:>11} {record['dtype']:>9} "
        f"{record['redop']:>8} {record['root']:>5}"
    )
    variants = (_format_metrics(record.get(variant)) for variant in ("out_of_place", "in_place"))
    return f"{columns}    {'  '.join(variants)}  {record['library']}"


def _format_metrics(metrics: dict[str, float] | None) -> str:
    if metrics is None:
        return f"{'-':>9} {'-':>7} {'-':>7} {'-':>6}"
    time_us = metrics["time_us"]
    digits = 2 if time_us < 1000 else 1 if time_us < 10_000 else 0
    return (
        f"{time_us:>9.{digits}f} {metrics['algbw_GBps']:>7.2f} {metrics['busbw_GBps']:>7.2f} "
        f"{metrics['wrong']:>6}"
    )


def _read_records(process: subprocess.Popen[str]) -> Iterator[dict[str, Any]]:
    assert process.stdout is not None
    for line in process.stdout:
        try:
            yield json.loads(line)
        except ValueError:
            print(line, end="", file=sys.stderr)  # Output of a library.


def _print_rows(records: Iterator[dict[str, Any]], total: int) -> list[dict[str, Any]]:
    """Prints the rows as they arrive, above a progress bar on a terminal, and returns them."""
    from rich.console import Console
    from rich.progress import Progress

    rows: list[dict[str, Any]] = []
    previous = ""
    with Progress(console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("measuring", total=total)
        for record in records:
            progress.advance(task)
            if "skipped" in record:
                print(f"# {record['skipped']}", flush=True)
                continue
            if record["collective"] != previous:
                previous = record["collective"]
                print(f"# {previous}, {record['ranks']} ranks\n{HEADING}", flush=True)
            print(format_row(record), flush=True)
            rows.append(record)
    return rows


def _all_metrics(rows: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    return [
        row[variant] for row in rows for variant in ("out_of_place", "in_place") if variant in row
    ]


def _summary(rows: Sequence[dict[str, Any]]) -> str:
    wrong = sum(metrics["wrong"] for metrics in _all_metrics(rows))
    hora_metrics = _all_metrics([row for row in rows if row["library"] == "hora"])
    average = sum(metrics["busbw_GBps"] for metrics in hora_metrics) / max(1, len(hora_metrics))
    verdict = "OK" if wrong == 0 else "FAILED"
    return f"# Out of bounds values : {wrong} {verdict}\n# Avg bus bandwidth    : {average:.4g}"


def main(argv: Sequence[str]) -> int:
    """Runs ``hora bench``. Returns 1 if a result was wrong or a rank failed, 130 on Ctrl-C."""
    if argv and argv[0] == "plot":
        from hora.cli.bench.plot import main as plot

        return plot(argv[1:])
    parser = bench_options.make_parser()
    args = parser.parse_args(argv)
    try:
        sizes = bench_options.sizes_between(args.min_bytes, args.max_bytes, args.step_factor)
        operations = bench_options.select_operations(args.collectives)
        bench_options.check_measurable(args.max_bytes, operations, args.dtype, args.num_proc)
        if args.json:
            args.json.open("a").close()  # An unwritable file must fail before the measurement.
    except ValueError as error:
        parser.error(str(error))
    except OSError as error:
        parser.error(f"--json {args.json}: {error.strerror}")
    keys = "op", "dtype", "iters", "warmup", "peers", "zero_copy"
    worker_options = {key: getattr(args, key) for key in keys}
    worker_options |= {"sizes": sizes, "operations": operations}
    launch = (sys.executable, "-m", "hora.launch", "-np", str(args.num_proc), "--no-prefix", "--")
    process = subprocess.Popen(
        [*launch, sys.executable, "-m", "hora.cli.bench.worker", json.dumps(worker_options)],
        env={"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", **os.environ},
        stdout=subprocess.PIPE,
        text=True,
    )
    libraries = 2 if args.peers else 1
    try:
        rows = _print_rows(_read_records(process), len(sizes) * len(operations) * libraries)
        code = process.wait()
    except KeyboardInterrupt:
        process.send_signal(signal.SIGINT)
        process.wait()
        return 130
    if args.json:
        lines = (json.dumps(row, sort_keys=True) + "\n" for row in rows)
        args.json.write_text("".join(lines), encoding="utf-8")
    if code:
        print(f"# FAILED: the job ended with exit status {code}")
        return code
    print(_summary(rows))
    return int(any(metrics["wrong"] for metrics in _all_metrics(rows)))
