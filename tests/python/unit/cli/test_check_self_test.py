"""The expected results, verdicts and options of ``hora test``, without launching ranks."""

from __future__ import annotations

import json
import sys

import pytest
from hora.cli import self_test
from hora.cli.main import main
from hora.cli.self_test.report import GPU_WORK, LATE_RANK, TORCH_NCCL, WORK, Report
from hora.probes.gpus import Gpu, GpuInfo

pytest.importorskip("torch")

import torch
from hora.cli.self_test import cases


def case(part, dtype=torch.int32, count=4, reduction=""):
    return cases.Case(part, reduction, dtype, count)


def results(call, size=2):
    return [cases.expected(call, rank, size).tolist() for rank in range(size)]


def test_expected_results():
    # Rank 0 gives 0 5 3 1, rank 1 gives 3 1 6 4.
    assert results(case("allreduce", reduction="sum")) == [[3, 6, 9, 5]] * 2
    assert results(case("allreduce", reduction="min")) == [[0, 1, 3, 1]] * 2
    assert (
        results(case("allreduce", torch.float16, reduction="average")) == [[1.5, 3, 4.5, 2.5]] * 2
    )
    assert (
        results(case("allreduce", torch.bool, reduction="max")) == [[False, True, True, True]] * 2
    )
    assert results(case("allreduce", reduction="product"))[0] == [2, 1, 1, 1]
    assert results(case("reducescatter", count=3, reduction="sum")) == [[3, 6], [9]]
    assert results(case("allgather")) == [[0, 5, 3, 1]] * 2  # The first half of each rank's input.
    assert results(case("alltoall")) == [[0, 5, 3, 1], [3, 1, 6, 4]]
    assert results(case("broadcast")) == [[3, 1, 6, 4]] * 2  # from rank 1


def test_values_do_not_repeat_with_a_power_of_two():
    source = case("broadcast", torch.uint8, count=1 << 18).source(0, 2)
    assert len(source) == 1 << 18
    assert not torch.equal(source[: 1 << 16], source[1 << 16 : 2 << 16])


def test_cases_cover_every_part_dtype_and_size():
    all_cases = list(cases.cases(seed=0))
    assert {call.part for call in all_cases} == set(cases.PARTS)
    assert len({call.dtype for call in all_cases if call.part == "allgather"}) == 11
    largest = {call.part: call.count * call.dtype.itemsize for call in all_cases}
    assert set(largest.values()) == {64 << 20}
    assert {call.count for call in all_cases if call.is_required} == {1, 1000}
    assert not any(call.is_required for call in cases.cases(seed=1))


def test_one_wrong_bit_is_found():
    actual = torch.zeros(1000)
    actual[7] = -0.0
    assert cases.difference(actual, torch.zeros(1000)) == (
        "1 of 1000 elements are wrong; element 7 is -0.0 instead of 0.0"
    )
    assert cases.difference(torch.zeros(2), torch.zeros(2)) == ""
    assert cases.difference(torch.zeros(0), torch.zeros(0)) == ""
    assert "[3]" in cases.difference(torch.zeros(3), torch.zeros(2))


def feed(report, *messages):
    for message in messages:
        report.handle(message)


def hello(size=2, hosts=1):
    return [{"kind": "hello", "rank": r, "size": size, "hosts": hosts} for r in range(size)]


def done(part, wrong=(0, 0)):
    return [
        {"kind": "part", "part": part, "rank": rank, "checks": 5, "wrong": count, "notes": ["x"]}
        for rank, count in enumerate(wrong)
    ]


def figures():
    names = ("allreduce_4B_us", "allreduce_64MiB_ms", "allreduce_64MiB_busbw_GBps")
    return [{"kind": "figure", "rank": 0, "name": name, "value": 1.0} for name in names]


def survivor(seconds, failed_ranks):
    message = {"kind": "survivor", "rank": 0, "victim": 1, "text": "connection closed"}
    return {**message, "seconds": seconds, "failed_ranks": failed_ranks}


def states(report):
    return {verdict.part: verdict.state for verdict in report.verdicts}


def test_report_passes_if_all_parts_pass():
    report = Report()
    feed(report, *hello(hosts=2))
    for part in WORK:
        feed(report, *done(part))
    feed(report, *figures())
    report.end_work("")
    feed(report, survivor(0.1, [1]))
    report.end_failure_test("")
    assert report.passed and set(states(report).values()) == {"passed"}
    assert report.verdicts[0].detail == "2 ranks on 2 hosts"
    assert report.verdicts[1].detail == "10 checks, x"
    assert report.verdicts[-1].detail == "loss of rank 1 detected within 100 ms"


@pytest.mark.parametrize("has_torch_nccl", [True, False])
def test_gpu_report_compares_with_torch_nccl_where_possible(has_torch_nccl):
    report = Report(on_gpu=True)
    feed(report, *({**message, "gpu": "NVIDIA T4"} for message in hello()))
    for part in GPU_WORK[:-1]:
        feed(report, *done(part))
    if has_torch_nccl:
        of_torch = ({**each, "name": f"torch_nccl_{each['name']}"} for each in figures())
        feed(report, *done(TORCH_NCCL), *of_torch)
    else:
        feed(report, {"kind": "skipped", "rank": 0, "part": TORCH_NCCL, "text": "no NCCL"})
    feed(report, *figures(), *done(LATE_RANK))
    report.end_work("")
    assert report.passed and report.verdicts[0].detail == "2 ranks, NVIDIA T4"
    assert states(report)[TORCH_NCCL] == ("passed" if has_torch_nccl else "skipped")
    assert (TORCH_NCCL in report.verdicts[-2].detail) is has_torch_nccl


@pytest.mark.parametrize("shares_gpu", [False, True])
def test_gpu_report_says_that_its_times_are_those_of_a_shared_gpu(shares_gpu, monkeypatch, capsys):
    def run_job(_flags, _task, _limit_s, on_message, **_):
        for message in figures():
            on_message(message)
        return "", []

    monkeypatch.setattr(self_test, "_check_installation", lambda report: None)
    monkeypatch.setattr(self_test, "_run_job", run_job)
    self_test._run([], 1.0, 2, False, {"gpu": True, "shares_gpu": shares_gpu})
    (line,) = (each for each in capsys.readouterr().out.splitlines() if "bus bandwidth" in each)
    assert ("take turns on one GPU" in line) is shares_gpu


def test_gpu_report_shows_both_transports_between_hosts():
    report = Report(on_gpu=True)
    for name, value in (("nccl_step_ms", 80), ("staged_step_ms", 40)):
        feed(report, {"kind": "figure", "rank": 0, "name": name, "value": value})
    feed(report, *figures())
    detail = report.verdicts[-1].detail
    assert "80.0 ms with --gpu-backend prefer-nccl, and in 40.0 ms on hora's transport" in detail


@pytest.mark.parametrize("as_json", [False, True])
def test_gpu_report_shows_the_fallback_from_nccl_and_the_options(as_json, monkeypatch, capsys):
    warning = "GPU tensors of process set 0 use staging through host memory: rank 0 has no NCCL"
    log = f"hora[rank 0] info: started\nhora[rank 0] warning: {warning}\n"
    popen = self_test.subprocess.Popen

    def start(argv, **options):
        if "hora.cli.self_test.worker" in argv:
            argv = [sys.executable, "-c", f"import sys; sys.stderr.write({log!r})"]
        return popen(argv, **options)

    monkeypatch.setattr(self_test.subprocess, "Popen", start)
    monkeypatch.setattr(self_test, "_check_installation", lambda report: None)
    flags = ["-np", "1", "--gpu-backend", "prefer-nccl", "-x", "NCCL_DEBUG=WARN"]
    if as_json:
        flags.append("--json")
    main(["test", "--gpu", *flags])
    output = capsys.readouterr().out
    if as_json:
        report = json.loads(output)
        assert report["warnings"] == [warning]
        assert report["environment"]["$NCCL_DEBUG"] == "WARN"
    else:
        assert f"warning  {warning}\n" in output
    assert "prefer-nccl: NCCL, also between hosts" in output


def test_wrong_result_fails_only_its_part():
    report = Report()
    feed(report, *hello(), {"kind": "wrong", "part": "join", "rank": 1, "text": "sum: 3, not 4"})
    for part in WORK:
        feed(report, *done(part, (0, 1) if part == "join" else (0, 0)))
    feed(report, *figures())
    report.end_work("")
    assert [part for part, state in states(report).items() if state == "failed"] == ["join"]
    (failed,) = [verdict for verdict in report.verdicts if verdict.state == "failed"]
    assert failed.detail == "1 of 10 checks: rank 1: sum: 3, not 4"


def test_part_is_undecided_until_all_ranks_report():
    report = Report()
    feed(report, *hello(), done("allreduce")[0])
    assert "allreduce" not in report.decided


def test_error_fails_the_current_part_with_the_root_cause():
    report = Report()
    feed(report, *hello(), *done("allreduce"))
    for rank, kind in ((0, "PeerFailedError"), (1, "InternalError")):
        feed(report, {"kind": "error", "rank": rank, "type": kind, "text": "…"})
    report.end_work("exit code 1")
    actual = {verdict.part: verdict for verdict in report.verdicts}
    assert actual["grouped allreduce"].state == "failed"
    assert actual["grouped allreduce"].detail == "rank 1: InternalError: …"
    assert actual["allgather"].state == actual["speed"].state == "skipped"


def test_failed_start_shows_the_launcher_error():
    report = Report()
    report.end_work("hora: h2: ssh exit 255: Connection refused")
    assert report.verdicts[0].part == "start" and "h2" in report.verdicts[0].detail


@pytest.mark.parametrize(
    ("reports", "detail"),
    [
        ([], "rank 0 reported nothing"),
        ([(0.1, [])], "rank 0 does not name rank 1"),
        ([(1.5, [1])], "rank 0 took 1.50 s"),
    ],
)
def test_survivors_must_name_the_killed_rank_in_time(reports, detail):
    report = Report()
    feed(report, *hello())
    for seconds, failed_ranks in reports:
        feed(report, survivor(seconds, failed_ranks))
    report.end_failure_test("")
    assert report.verdicts[-1].state == "failed"
    assert detail in report.verdicts[-1].detail


@pytest.mark.parametrize(
    "argv", [["--seconds", "0"], ["-np", "x"], ["--no-such-thing"], ["-H", "h1:2", "-np", "3"]]
)
def test_usage_errors_end_with_code_2(argv, capsys):
    try:
        code = main(["test", *argv])
    except SystemExit as error:
        code = error.code
    assert code == 2
    assert "hora test: " in capsys.readouterr().err


def test_unknown_options_are_passed_to_horarun():
    args, others = self_test._parser().parse_known_args(
        ["--ssh-port", "2222", "-H", "h1:2", "--backend", "gloo", "--seconds", "3"]
    )
    flags = self_test._flags(args, others)
    assert flags == ["--ssh-port", "2222", "--backend", "gloo", "--hosts=h1:2"]


@pytest.mark.parametrize(
    ("flags", "added"),
    [
        ([], True),
        (["--backend=gloo"], True),
        (["--num-proc=3"], False),
        (["--nproc-per-node=2"], False),
        (["--hosts=localhost:2"], False),
    ],
)
def test_default_size_is_added_only_if_needed(flags, added):
    sized, shares_gpu = self_test._with_default_size(flags)
    assert sized[: len(flags)] == flags and not shares_gpu
    assert (len(sized) == len(flags) + 1) is added


@pytest.mark.parametrize(
    ("gpus", "mode", "flags", "expected"),
    [
        (1, "Default", [], ("--num-proc=2", True)),
        (1, "Exclusive_Process", [], ("--num-proc=1", False)),
        (1, "Default", ["--gpus-per-rank=1"], ("--num-proc=1", False)),
        (1, "Default", ["--num-proc=2"], ("--num-proc=2", False)),
        (2, "Default", [], ("--num-proc=2", False)),
        (0, "Default", [], ("--num-proc=1", False)),
    ],
)
def test_two_ranks_share_the_only_gpu_by_default(
    gpus, mode, flags, expected, monkeypatch, tmp_path
):
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho {mode}\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    info = GpuInfo("", (Gpu("T4", "GPU-a", "7.5", 1 << 30),) * gpus, "", 0, "")
    monkeypatch.setattr(self_test, "probe_gpus", lambda: info)
    sized, shares_gpu = self_test._with_default_size(flags, on_gpu=True)
    assert (sized[-1], shares_gpu) == expected


def test_invalid_message_is_rejected():
    report = Report()
    with pytest.raises((LookupError, TypeError, ValueError)):
        report.handle(json.loads('{"kind": "part", "part": "nothing", "rank": 0}'))
