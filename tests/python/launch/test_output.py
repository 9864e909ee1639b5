"""The format of the ranks' output on the terminal and in files."""

from __future__ import annotations

import os
import pty
import re
import select
import shlex
import signal
import subprocess
import sys
import time

import pytest
from hora.launch.output.interrupts import InterruptFilter, Interrupts
from hora.launch.output.streams import LINE_LIMIT_BYTES, Line, LineSplitter, rank_directory
from hora.launch.output.tracebacks import TracebackFilter, Tracebacks
from support.jobs.launched import DEADLINE_S, HORARUN, environment, wait_until_gone
from support.jobs.waiting import wait_until


def test_lines_carry_their_rank_and_stderr_is_marked(launch):
    code, out, err = launch("-np", "3", "sh", "-c", "echo out$RANK; echo err$RANK >&2")
    assert code == 0
    assert sorted(out) == ["[0] out0", "[1] out1", "[2] out2"]
    assert sorted(err.splitlines()) == ["[0]! err0", "[1]! err1", "[2]! err2"]


def test_eight_ranks_lose_no_line(launch):
    script = "i=0; while [ $i -lt 500 ]; do echo $RANK-$i; i=$((i+1)); done"
    code, out, _ = launch("-np", "8", "sh", "-c", script)
    assert code == 0
    for rank in range(8):
        own = [line for line in out if line.startswith(f"[{rank}] ")]
        assert own == [f"[{rank}] {rank}-{i}" for i in range(500)]


def test_no_prefix_and_prefix_timestamp(launch):
    assert launch("-np", "1", "--no-prefix", "echo", "plain")[1] == ["plain"]
    (line,) = launch("-np", "1", "--prefix-timestamp", "echo", "timed")[1]
    assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} \[0\] timed", line)


def test_unfinished_last_line_is_shown(launch):
    assert launch("-np", "1", "printf", "no newline")[1] == ["[0] no newline"]


@pytest.mark.parametrize(
    ("options", "answer", "rest"),
    [
        ([], "echo ok", rb"ok\n"),
        (["--prefix-timestamp"], "echo ok", rb"ok\n"),
        ([], "echo log >&2; until [ -e shown ]; do sleep 0.05; done; echo ok",
         rb"\n\[0\]! log\n\[0\] Choice: ok\n"),
    ],
)  # fmt: skip
def test_prompt_appears_in_a_pipe_before_it_is_answered(start, tmp_path, options, answer, rest):
    script = f"printf 'Choice: '; read _; {answer}"
    argv = ["-np", "1", *options, "sh", "-c", script]
    with (tmp_path / "log").open("wb") as log:
        process = start(*argv, cwd=tmp_path, stdin=subprocess.PIPE, stdout=log, stderr=log).process
    with process:
        wait_until(lambda: (tmp_path / "log").read_bytes().endswith(b"[0] Choice: "), "the prompt")
        process.stdin.close()
        wait_until(lambda: re.search(b"ok|log", (tmp_path / "log").read_bytes()), "the answer")
        (tmp_path / "shown").touch()
    assert re.fullmatch(rb"[^[]*\[0\] Choice: " + rest, (tmp_path / "log").read_bytes())


def test_invalid_utf8_is_replaced(launch):
    code, out, _ = launch("-np", "1", "printf", r"a\377\000b\n")
    assert (code, out) == (0, ["[0] a\ufffd\0b"])


def test_carriage_returns_survive_in_a_pipe(start):
    job = start("-np", "1", "printf", r"\r10%%\r20%%\nend\n")
    out, _ = job.process.communicate(timeout=DEADLINE_S)
    assert out == b"\r[0] 10%\r[0] 20%\n[0] end\n"


@pytest.mark.parametrize(
    ("size", "rank", "name"),
    [
        (1, 0, "rank.0"),
        (2, 1, "rank.1"),
        (10, 3, "rank.3"),
        (11, 3, "rank.03"),
        (101, 7, "rank.007"),
    ],
)
def test_rank_folders_sort_by_rank(tmp_path, size, rank, name):
    assert rank_directory(tmp_path, rank, size) == tmp_path / name


@pytest.mark.parametrize("option", ["--output-dir", "--output-filename", "--output_dir"])
def test_output_dir_of_one_rank(launch, tmp_path, option):
    code, out, _ = launch("-np", "1", option, f"{tmp_path}/d", "sh", "-c", "echo o; echo e >&2")
    assert (code, out) == (0, ["[0] o"])
    assert (tmp_path / "d/rank.0/stdout").read_text() == "o\n"
    assert (tmp_path / "d/rank.0/stderr").read_text() == "e\n"


def test_output_dir_keeps_bytes_and_quiet_hides_them(launch, tmp_path):
    argv = ("-np", "2", "--quiet", "--output-dir", str(tmp_path), "printf", r"\r1%%\r\377no end")
    code, out, err = launch(*argv)
    assert (code, out, err) == (0, [], "")
    assert (tmp_path / "rank.1/stdout").read_bytes() == b"\r1%\r\xffno end"


def test_quiet_shows_the_stderr_tail_of_the_failed_rank(launch):
    script = 'if [ $RANK = 1 ]; then for i in $(seq 30); do echo "why $i" >&2; done; exit 9; fi'
    code, out, err = launch("-np", "2", "--quiet", "sh", "-c", script)
    assert (code, out) == (9, [])
    assert re.findall(r"^\[1\]! why (\d+)$", err, re.M) == [str(i) for i in range(11, 31)]


def test_full_disk_does_not_end_the_job(launch, tmp_path):
    (tmp_path / "rank.0").mkdir()
    (tmp_path / "rank.0/stdout").symlink_to("/dev/full")
    code, out, err = launch("-np", "1", "--output-dir", str(tmp_path), "sh", "-c", "echo a; echo b")
    assert (code, out) == (0, ["[0] a", "[0] b"])
    assert err.count("No space left") == 1


def test_closed_stdout_ends_the_job_like_a_pipeline(start):
    job = start(
        "-np", "2", sys.executable, "-c", "import os\nprint('pid', os.getpid())\nwhile 1: print(1)"
    )
    pids = [int(pid) for pid in job.wait_for(2, "pid ")]
    job.process.stdout.close()
    assert job.process.wait(DEADLINE_S) == 128 + signal.SIGPIPE
    assert job.process.stderr.read() == b""
    wait_until_gone(pids)


def test_ctrl_c_works_while_the_reader_is_blocked(start):
    job = start("-np", "1", "--grace-period", "0.2", "yes")
    # The test stops reading stdout; the launcher must still handle signals.
    job.wait_for(1, "[0] y")
    job.process.send_signal(signal.SIGINT)
    assert job.process.wait(DEADLINE_S) == 128 + signal.SIGINT


def test_progress_bar_stays_below_other_ranks_lines_on_a_terminal(start, tmp_path):
    fifo = tmp_path / "turn"
    os.mkfifo(fifo)
    script = (
        "if [ $RANK = 0 ]; then printf '\\r10%%' >&2; read _ < $FIFO; printf '\\r20%%\\n' >&2; "
        "else echo hello; fi"
    )
    screen, terminal = pty.openpty()
    env = {"FIFO": str(fifo), "NO_COLOR": "1", "COLUMNS": "80"}
    process = start(
        "-np", "2", "sh", "-c", script, env=env, stdout=terminal, stderr=terminal
    ).process
    os.close(terminal)
    seen = b""
    deadline = time.monotonic() + DEADLINE_S
    has_resumed = False
    while True:
        assert select.select([screen], [], [], max(0, deadline - time.monotonic()))[0], seen
        try:
            seen += os.read(screen, 4096)
        except OSError:  # EIO: the other side is closed
            break
        if not has_resumed and b"hello" in seen and b"10%" in seen:
            has_resumed = True
            fifo.write_text("go\n")
    os.close(screen)
    assert process.wait(DEADLINE_S) == 0
    rows = [re.split(rb"\r\x1b\[K", row)[-1] for row in seen.split(b"\r\n")]
    assert b"[1] hello" in rows
    assert b"[0]! 20%" in rows
    if seen.index(b"10%") < seen.index(b"hello"):
        # redrawn below the other rank's line
        assert seen.split(b"hello\r\n")[1].startswith(b"[0]! 10%")


def test_rank_0_reads_stdin_and_the_others_nothing(launch, tmp_path):
    text = tmp_path / "in"
    text.write_text("typed\n")
    with text.open() as stdin:
        code, out, _ = launch("-np", "2", "sh", "-c", 'read x; echo "got <$x>"', stdin=stdin)
    assert code == 0
    assert sorted(out) == ["[0] got <typed>", "[1] got <>"]


def test_splitter_keeps_crlf_together_across_chunks():
    splitter = LineSplitter()
    assert splitter.feed(b"a\r") == []
    assert splitter.feed(b"\nb\rc") == [Line(b"a"), Line(b"b", overwritten=True)]
    assert splitter.pending == b"c"
    assert splitter.flush() == [Line(b"c")]
    assert splitter.flush() == []


def test_splitter_cuts_an_endless_line():
    splitter = LineSplitter()
    lines = splitter.feed(b"x" * (2 * LINE_LIMIT_BYTES + 5))
    assert [len(line.text) for line in lines] == [LINE_LIMIT_BYTES] * 2
    assert splitter.pending == b"xxxxx"


def test_closed_descriptors_do_not_confuse_the_launcher():
    argv = f"exec {shlex.join(HORARUN)} -np 2 sh -c 'echo $RANK' <&- 2>&-"
    done = subprocess.run(
        ["sh", "-c", argv], env=environment(), capture_output=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0
    assert sorted(done.stdout.splitlines()) == [b"[0] 0", b"[1] 1"]


def test_failed_horovod_import_suggests_the_flag(launch):
    script = "import sys; sys.exit(\"ModuleNotFoundError: No module named 'horovod'\")"
    _, _, err = launch("-np", "2", sys.executable, "-c", script)
    assert err.count("horarun --horovod runs scripts that import horovod") == 1
    _, _, err = launch("-np", "1", "sh", "-c", "exit 1")
    assert "--horovod" not in err


@pytest.mark.allow_stderr("^ValueError", "KeyError: 'first'")
def test_the_same_traceback_of_all_ranks_is_shown_once(launch, tmp_path):
    (tmp_path / "fail.py").write_text(
        "import os, sys, traceback\n"
        "for what in ('all', 'rank ' + os.environ['RANK']):\n"
        "    try:\n"
        "        try:\n"
        "            raise KeyError('first')\n"
        "        except KeyError:\n"
        "            raise ValueError(what)\n"
        "    except ValueError:\n"
        "        traceback.print_exc()\n"
        "print('end', file=sys.stderr)\n"
    )
    code, _, err = launch("-np", "3", sys.executable, str(tmp_path / "fail.py"))
    assert code == 0
    assert err.count("! ValueError: all") == 1
    assert "hora: ranks 0-2 showed the same traceback: ValueError: all" in err
    assert all(f"[{rank}]! ValueError: rank {rank}" in err for rank in range(3))
    assert err.count("! end") == 3


TRACEBACK = ["Traceback (most recent call last):", "  File"]


def shown_for_second_rank(*lines):
    """Feeds ``lines`` to two ranks' filters and returns what the second one shows."""
    known = Tracebacks()
    for rank in range(2):
        traceback_filter = TracebackFilter(rank, known)
        given = [line.replace("RANK", str(rank)).encode() for line in lines]
        shown = [shown for line in given for shown in traceback_filter.feed(line)]
        shown += traceback_filter.flush()
    return b"|".join(shown).decode()


def test_a_message_of_several_lines_is_shown_once():
    """A trailing colon announces more lines. A line that differs is always shown."""
    lines = [*TRACEBACK, "Error: in:", "\tall", "\tRANK", "   loss 0.5"]
    assert shown_for_second_rank(*lines) == "\t1|   loss 0.5"


def test_output_after_a_traceback_is_shown():
    lines = ["   3 files", "   loss 0.5", "", "next"]
    assert (
        shown_for_second_rank(*TRACEBACK, "Error: none", *lines) == "   3 files|   loss 0.5||next"
    )
    lines = ["", "next", "", *TRACEBACK, "Error: two", ""]
    assert shown_for_second_rank(*TRACEBACK, "Error: one", *lines) == "|next||"


def test_chained_tracebacks_are_shown_once():
    cause = "The above exception was the direct cause of the following exception:"
    lines = [*TRACEBACK, "Error: one", "", cause, "", *TRACEBACK, "Error: two"]
    assert shown_for_second_rank(*lines) == ""


INTERRUPTED_BACKWARD = b"""\
[rank0]: Traceback (most recent call last):
[rank0]:   File "/lib/site-packages/torch/autograd/graph.py", line 11, in _engine_run_backward
[rank0]: RuntimeError: Got the following error when running the callback: PeerFailedError: rank 1

[rank0]: At:
[rank0]:   /lib/site-packages/hora/torch/distributed/work.py(344): <lambda>


[rank0]: During handling of the above exception, another exception occurred:

[rank0]: Traceback (most recent call last):
[rank0]:   File "train.py", line 4, in <module>
[rank0]: KeyboardInterrupt
  saved the checkpoint
"""


def test_interrupted_backward_pass_prints_no_part_of_its_tracebacks():
    interrupts = Interrupts()
    interrupts.is_active = True
    feed = InterruptFilter(0, interrupts).feed
    shown = [each for line in INTERRUPTED_BACKWARD.splitlines() for each in feed(line)]
    assert shown == [b"  saved the checkpoint"]
    assert list(interrupts.places()) == [([0], "in <module> at train.py:4")]


def test_many_interrupted_places_are_summarized():
    interrupts = Interrupts()
    for rank in range(1000):
        interrupts.record(rank, [b'  File "a.py", line %d, in f' % max(rank, 499)])
    places = list(interrupts.places())
    assert places[0] == (list(range(500)), "in f at a.py:499")
    assert places[3:] == [
        (list(range(502, 1000)), "in 498 other places; --verbose shows the tracebacks")
    ]


@pytest.mark.allow_stderr("^Traceback")
def test_a_traceback_that_is_cut_short_is_shown(launch):
    cut = "printf 'Traceback (most recent call last):\\n  File' >&2"
    _, _, err = launch("-np", "1", "sh", "-c", cut)
    assert err.splitlines() == ["[0]! Traceback (most recent call last):", "[0]!   File"]
