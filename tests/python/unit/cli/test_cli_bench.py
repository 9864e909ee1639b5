"""``hora bench``: options, expected results and output format, without launching ranks."""

from __future__ import annotations

import argparse
from unittest import mock

import pytest
from hora.cli import bench
from hora.cli.bench import options as bench_options
from hora.cli.main import main

torch = pytest.importorskip("torch")

from hora.cli.bench.collectives import Collective, bus_factor  # noqa: E402
from hora.cli.bench.worker import BenchCase  # noqa: E402


@pytest.mark.parametrize(
    ("text", "count"), [("4", 4), ("64K", 65536), ("1m", 1 << 20), ("2GiB", 2 << 30)]
)
def test_sizes_are_read(text, count):
    assert bench_options.parse_bytes(text) == count


@pytest.mark.parametrize("text", ["", "K", "-4", "1.5M", "4T", "0"])
def test_invalid_size_is_rejected(text):
    with pytest.raises(argparse.ArgumentTypeError, match="invalid size"):
        bench_options.parse_bytes(text)


def test_sizes_grow_by_the_factor_up_to_the_largest():
    assert bench_options.sizes_between(8, 100, 4) == [8, 32, 100]
    assert bench_options.sizes_between(8, 1 << 20, 4)[-2:] == [1 << 19, 1 << 20]
    assert bench_options.sizes_between(8, 8, 2) == [8]
    with pytest.raises(ValueError, match="--min-bytes"):
        bench_options.sizes_between(9, 8, 2)


@pytest.mark.parametrize(
    "argv",
    [["allreduc"], ["-f", "1"], ["-np", "0"], ["-b", "x"], ["-b", "2M", "-e", "1M"], ["-d", "x"]],
)
def test_usage_errors_end_with_code_2(argv, capsys):
    with pytest.raises(SystemExit) as error:
        main(["bench", *argv])
    assert error.value.code == 2
    assert "hora bench: error:" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "needed"),
    [
        ("-b 3 -e 3", 4),
        ("-b 1 -e 1 -d bfloat16", 2),
        ("all -b 1 -e 7 -d int64", 8),
        ("allgather alltoall -np 3 -e 11", 12),
    ],
)
def test_sizes_that_measure_nothing_are_rejected(arguments, needed, monkeypatch, capsys):
    monkeypatch.setattr(bench.subprocess, "Popen", lambda *_, **__: pytest.fail("ranks started"))
    with pytest.raises(SystemExit) as error:
        main(["bench", *arguments.split()])
    assert error.value.code == 2
    assert f"Pass at least {needed}" in capsys.readouterr().err


def test_failed_job_does_not_print_ok(monkeypatch, capsys):
    job = mock.Mock(stdout=[], wait=lambda: 137)
    monkeypatch.setattr(bench.subprocess, "Popen", lambda *_, **__: job)
    assert main(["bench", "-b", "4", "-e", "4"]) == 137
    output = capsys.readouterr().out
    assert "FAILED" in output and "OK" not in output


def test_expected_results():
    def results(op, reduction="sum"):
        collective = Collective(op, 4, torch.float32, reduction)
        return [collective.expected(rank, 2).tolist() for rank in range(2)]

    # The inputs are 1 2 3 4 on rank 0 and 2 3 4 5 on rank 1. An allgather uses the first half.
    assert results("allreduce") == [[3, 5, 7, 9]] * 2
    assert results("allreduce", "max") == [[2, 3, 4, 5]] * 2
    assert results("allreduce", "average") == [[1.5, 2.5, 3.5, 4.5]] * 2
    assert results("reducescatter", "product") == [[2, 6], [12, 20]]
    assert results("broadcast") == [[1, 2, 3, 4]] * 2
    assert results("allgather") == [[1, 2, 2, 3]] * 2
    assert results("alltoall") == [[1, 2, 2, 3], [3, 4, 4, 5]]


def test_wrong_elements_are_counted():
    collective = Collective("allreduce", 3, torch.float16)
    result = collective.expected(0, 2)
    assert collective.count_wrong(result, 0, 2) == 0
    result[1] = 0
    assert collective.count_wrong(result, 0, 2) == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.int8, torch.int64], ids=str)
@pytest.mark.parametrize("reduction", ["sum", "product"])
@pytest.mark.parametrize("in_place", [False, True])
def test_timed_calls_send_finite_random_values(monkeypatch, dtype, reduction, in_place):
    monkeypatch.setattr("hora.cli.bench.worker.hvd", mock.Mock(rank=lambda: 0, size=lambda: 2))
    inputs = []

    def prepare(collective, source, target, in_place):
        def allreduce_of_two_equal_ranks():
            inputs.append(x := (target if in_place else source).clone())
            target.copy_(x + x if reduction == "sum" else x * x)

        return allreduce_of_two_equal_ranks

    library = mock.Mock(call=prepare, empty=lambda count, dtype: torch.empty(count, dtype=dtype))
    case = BenchCase(library, Collective("allreduce", 100, dtype, reduction), in_place)
    case.check()
    case.run(300, keep=True)
    timed = torch.stack(inputs[1:])
    assert len(timed) == 300 and timed.all() and timed.isfinite().all()
    assert all(len(each.unique()) > 50 for each in timed)


def test_bus_bandwidth_is_that_of_nccl_tests():
    assert bus_factor("allreduce", 4) == 1.5
    assert bus_factor("broadcast", 4) == 1
    assert bus_factor("alltoall", 4) == 0.75


def test_row_is_aligned_with_the_heading():
    metrics = {"time_us": 12.345, "algbw_GBps": 1.5, "busbw_GBps": 1.5, "wrong": 0}
    row = {"bytes": 8, "count": 2, "dtype": "float32", "redop": "sum", "root": -1}
    line = bench.format_row({**row, "library": "hora", "in_place": metrics})
    columns = bench.HEADING.splitlines()[1]
    for name, value in (("type", "float32"), ("redop", "sum"), ("root", "-1")):
        assert line.index(value) + len(value) == columns.index(name) + len(name)
    assert line.split()[5:] == ["-", "-", "-", "-", "12.35", "1.50", "1.50", "0", "hora"]
