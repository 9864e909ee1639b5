"""``hora timeline merge`` and ``hora bench plot``, on files in the engine's formats."""

from __future__ import annotations

import importlib.util
import json

import pytest
from hora.cli.bench import plot as bench_plot
from hora.cli.main import main

pytestmark = pytest.mark.torch_independent

# The engine's tests check that it writes this header.
HEADER = (
    "sample,phase,seconds,bytes,gigabytes_per_second,relative_speed,"
    "fusion_threshold_bytes,chunk_bytes,small_allreduce_bytes,urgent_bytes"
)


def trace(path, rank, complete=True):
    lines = [
        {"name": "process_name", "ph": "M", "pid": rank, "args": {"name": f"rank {rank}"}},
        {"name": 'ALLREDUCE "ü"', "ph": "B", "pid": rank, "tid": 1, "ts": 1700000000000001.5},
        {"ph": "E", "pid": rank, "tid": 1, "ts": 1700000000000002.5, "args": {}},
    ]
    text = "[\n" + ",\n".join(json.dumps(line) for line in lines)
    path.write_text(text + "\n]\n" if complete else text[:-7])
    return path


def merged(tmp_path, *sources):
    out = tmp_path / "all.json"
    assert main(["timeline", "merge", str(out), *map(str, sources)]) == 0
    return json.loads(out.read_text())


def test_merge_keeps_every_rank_a_process(tmp_path):
    events = merged(tmp_path, trace(tmp_path / "a", 0), trace(tmp_path / "b", 1))
    assert [event["pid"] for event in events] == [0, 0, 0, 1, 1, 1]
    assert events[1]["name"] == 'ALLREDUCE "ü"'
    assert events[1]["ts"] == 1700000000000001.5


def test_merge_accepts_a_truncated_timeline(tmp_path, capsys):
    events = merged(tmp_path, trace(tmp_path / "a", 0), trace(tmp_path / "b", 1, complete=False))
    assert [event["pid"] for event in events] == [0, 0, 0, 1, 1]
    assert "b is truncated" in capsys.readouterr().err


def test_merge_accepts_traces_of_other_programs(tmp_path):
    other = tmp_path / "other.json"
    other.write_text(json.dumps({"traceEvents": [{"ph": "X", "pid": 7}], "more": 1}, indent=1))
    assert merged(tmp_path, other) == [{"ph": "X", "pid": 7}]


def test_merge_warns_about_a_duplicate_rank(tmp_path, capsys):
    merged(tmp_path, trace(tmp_path / "a", 0), trace(tmp_path / "b", 0))
    assert "rank 0 is in" in capsys.readouterr().err


def test_merge_rejects_other_files(tmp_path, capsys):
    (tmp_path / "text").write_text("hello\n")
    out = tmp_path / "out.json"
    before = '[\n{"ph":"M","pid":0},\n{"ph":"M","pid":1}\n]\n'
    out.write_text(before)
    assert main(["timeline", "merge", str(out), str(tmp_path / "text")]) == 1
    assert "is not a timeline" in capsys.readouterr().err
    assert main(["timeline", "merge", str(out), str(tmp_path / "nowhere")]) == 1
    assert out.read_text() == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["out.json", "text"]


def test_merge_does_not_overwrite_its_input(tmp_path):
    path = str(trace(tmp_path / "a", 0))
    with pytest.raises(SystemExit) as stopped:
        main(["timeline", "merge", path, path])
    assert stopped.value.code == 2


@pytest.mark.parametrize("others", [["trace.rank1.json"], ["trace.rank1.json", "trace.rank2.json"]])
def test_merge_does_not_overwrite_the_timeline_of_a_rank(tmp_path, capsys, others):
    first = trace(tmp_path / "trace.json", 0)
    before = first.read_text()
    sources = [trace(tmp_path / name, rank) for rank, name in enumerate(others, 1)]
    assert main(["timeline", "merge", str(first), *map(str, sources)]) == 1
    assert "The first argument is the output file" in capsys.readouterr().err
    assert first.read_text() == before


def test_merge_overwrites_only_an_earlier_merge(tmp_path):
    sources = trace(tmp_path / "a", 0), trace(tmp_path / "b", 1)
    assert merged(tmp_path, *sources) == merged(tmp_path, *sources)
    assert merged(tmp_path, sources[0]) == merged(tmp_path, sources[0])
    script = tmp_path / "train.py"
    script.write_text("import hora\n")
    assert main(["timeline", "merge", str(script), *map(str, sources)]) == 1
    assert script.read_text() == "import hora\n"


def write_log(path, lines):
    path.write_text("\n".join([HEADER, *lines]) + "\n")
    return path


LINES = [
    "1,warmup,0.1,1000,0.5000,0.8000,1024,512,0,64",
    "2,start,0.1,1000,2.0000,2.0000,1024,512,0,64",
    "3,screen,0.1,1000,1.0000,0.9000,2048,512,0,64",
    "4,settled,0.000000,0,0.0000,2.0000,1024,512,0,64",
]


def test_truncated_log_row_is_skipped(tmp_path):
    samples = bench_plot.read_log(write_log(tmp_path / "log.csv", [*LINES[:2], "3,screen,0.1"]))
    assert [sample.phase for sample in samples] == ["warmup", "start"]
    assert samples[1].parameters == (1024, 512, 0, 64)
    assert bench_plot._best_so_far(samples)[1] == 2.0


def test_last_run_in_a_log_is_used(tmp_path):
    samples = bench_plot.read_log(write_log(tmp_path / "log.csv", [*LINES, HEADER, LINES[0]]))
    assert len(samples) == 1


@pytest.mark.parametrize("text", ["", "a,b\n1,2\n", HEADER + "\n"])
def test_invalid_log_is_rejected(tmp_path, capsys, text):
    path = tmp_path / "log.csv"
    path.write_text(text)
    assert main(["bench", "plot", str(path)]) == 1
    assert str(path) in capsys.readouterr().err


@pytest.mark.skipif(importlib.util.find_spec("matplotlib") is None, reason="needs matplotlib")
def test_plot_writes_a_png(tmp_path):
    target = tmp_path / "plot.png"
    log = write_log(tmp_path / "log.csv", LINES)
    assert main(["bench", "plot", str(log), "-o", str(target)]) == 0
    assert target.read_bytes().startswith(b"\x89PNG")


def test_missing_matplotlib_gives_install_advice(tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(__import__("sys").modules, "matplotlib.figure", None)
    monkeypatch.setitem(__import__("sys").modules, "matplotlib.backends.backend_agg", None)
    log = write_log(tmp_path / "log.csv", LINES)
    assert main(["bench", "plot", str(log), "-o", str(tmp_path / "plot.png")]) == 1
    assert "pip install matplotlib" in capsys.readouterr().err


def test_the_help_of_bench_names_the_plot(capsys):
    with pytest.raises(SystemExit):
        main(["bench", "--help"])
    assert "plot LOG" in capsys.readouterr().out
