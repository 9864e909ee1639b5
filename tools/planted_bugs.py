#!/usr/bin/env python3
"""Verifies that the simulations and net_test catch deliberately planted bugs.

For each bug, compiles a changed copy of one source file, links it into a copy of the simulation,
and prints the first failure with its seed. The source tree and the build stay unchanged.

Usage: tools/planted_bugs.py [BUG...]   (after `make install`; the default is all bugs)
"""

import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
BUILD = ROOT / "build/release"


class Bug(NamedTuple):
    """The replacement of ``correct`` with ``faulty`` in a file below csrc/hora."""

    test: str
    source: str
    correct: str
    faulty: str


BUGS = {
    "window-reused-early": Bug(
        "shm_sim_test",
        "collectives/shm/staging_windows.cc",
        "released = step - kWindowsPerRank + 1;",
        "released = step - kWindowsPerRank;",
    ),
    "doorbell-not-rung": Bug(
        "shm_sim_test",
        "collectives/shm/staging_windows.cc",
        "reduced.store(step + 1);\n  board_->RingAll(self(), false);",
        "reduced.store(step + 1);",
    ),
    "release-store-before-doorbell": Bug(
        "shm_sim_test",
        "collectives/shm/staging_windows.cc",
        "copied.store(step + 1);",
        "copied.store(step + 1, std::memory_order_release);",
    ),
    "own-pause-counts-as-silence": Bug(
        "cluster_sim_test",
        "net/transport/silence_detector.cc",
        "silence_ += std::min(elapsed, limits_.period());",
        "silence_ += elapsed;",
    ),
    "heartbeat-not-sent": Bug(
        "cluster_sim_test",
        "net/transport/peer_link.cc",
        "frames_.push_back({.kind = FrameKind::kHeartbeat});",
        "",
    ),
    "waiting-receiver-does-not-probe": Bug(
        "cluster_sim_test",
        "net/transport/link_table.cc",
        "/*probes=*/limits_.has_timeout()",
        "false",
    ),
    "resumption-skips-lost-bytes": Bug(
        "cluster_sim_test", "net/transport/replay_log.cc", "sent_ = position;", ""
    ),
    "credit-not-returned": Bug(
        "net_test",
        "net/transport/message_receiver.cc",
        "queue.free_credit += std::exchange(message.credit, 0);",
        "",
    ),
    "abort-left-to-another-thread": Bug(
        "cluster_sim_test",
        "membership/health/abort_relay.cc",
        "if (has_sent_.load()) return;",
        "if (has_begun_sending_.exchange(true)) return;",
    ),
}


def compile_faulty(bug: Bug, commands: list[str], folder: Path) -> Path:
    """Compiles the translation unit that contains the bug's file. Returns the object file."""
    source = ROOT / "csrc/hora" / bug.source
    text = source.read_text(encoding="utf-8")
    if text.count(bug.correct) != 1:
        sys.exit(f"{source} must contain {bug.correct!r} exactly once. Update {__file__}")
    (folder / source.name).write_text(text.replace(bug.correct, bug.faulty), encoding="utf-8")
    # shm_sim_test compiles some files twice, and uses the instrumented copy.
    for command in sorted(commands, key=lambda command: "instrumented" not in command):
        arguments = shlex.split(command)
        if arguments[-2] != "-c":
            continue
        unit = BUILD / arguments[-1]
        content = f'#include "{unit}"' if unit == source else unit.read_text(encoding="utf-8")
        if f'"{source}"' in content:
            content = content.replace(str(source), str(folder / source.name))
            (folder / "unit.cc").write_text(content, encoding="utf-8")
            flags = arguments[: arguments.index("-MD")]
            subprocess.run([*flags, "-w", "-c", "unit.cc"], cwd=folder, check=True)
            return folder / "unit.o"
    sys.exit(f"{bug.test} does not compile {source}")


def first_failure(bug: Bug) -> str | None:
    """Returns the test, seed and message of the first failure, or None if all tests pass."""
    subprocess.run(["ninja", bug.test], cwd=BUILD, check=True, stdout=subprocess.DEVNULL)
    listing = subprocess.check_output(["ninja", "-t", "commands", bug.test], cwd=BUILD, text=True)
    commands = listing.splitlines()
    with tempfile.TemporaryDirectory() as name:
        program = Path(name) / bug.test
        faulty = compile_faulty(bug, commands, Path(name))
        linker, *arguments = shlex.split(commands[-1].split("&&")[1])
        arguments[arguments.index("-o") + 1] = str(program)
        link = [linker, str(faulty), "-Wl,--allow-multiple-definition", *arguments]
        subprocess.run(link, cwd=BUILD, check=True)
        run = subprocess.run(
            [program, "--gtest_fail_fast"], capture_output=True, text=True, check=False
        )
    found = re.search(r"FAILURE: (.*)\n(HORA_SIM_SEED=\d+)\n\[  FAILED  \] (\S+)", run.stdout)
    if found:
        return f"{found[3]}, {found[2]}: {found[1]}"
    found = re.search(r"\[  FAILED  \] ([^\s,]+)", run.stdout)  # net_test has no seeds
    return found[1] if found else None


def main(names: list[str]) -> int:
    """Returns 1 if a bug is not caught."""
    if unknown := set(names) - BUGS.keys():
        sys.exit(f"unknown bugs: {', '.join(sorted(unknown))}. Choose from: {', '.join(BUGS)}")
    status = 0
    for name in names or BUGS:
        failure = first_failure(BUGS[name])
        print(f"{name}: {failure or 'NOT CAUGHT'}", flush=True)
        status |= failure is None
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
