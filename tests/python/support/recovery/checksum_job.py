"""An elastic job with planned faults and a checksum of its samples. Run as a script, one rank.

Sample n adds n to a total, so a lost or duplicated sample changes the total. The job ends once all
planned faults have fired and the group has its final size.
"""

from __future__ import annotations

import json
import os
import resource
import shlex
import signal
import subprocess
import sys
import time
from array import array
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hora.elastic import run
from hora.errors import HostsUpdatedInterrupt
from hora.membership import detect

sys.path.insert(0, str(Path(__file__).parents[2]))  # this file also runs as a script

from support.jobs import bare as hvd

MIN_SAMPLES = 60
# What the faults cause on stderr. State has its own sync, so a survivor replaces a lost rank 0.
EXPECTED_STDERR = ("RuntimeError: planned", r"ranks again, but rank \d+ is now rank")


def program(folder: Path, final_size: int, faults: Mapping[str, str]) -> list[str]:
    """Returns the command of a rank. ``faults`` maps "SLOT POINT" to an action that fires once."""
    return [sys.executable, __file__, str(folder), str(final_size), json.dumps(faults)]


def check(output: str, slots: list[int], size: int) -> list[dict[str, Any]]:
    """Asserts that ``slots`` finished with every sample counted once. Returns their reports."""
    reports = sorted(map(json.loads, output.splitlines()), key=lambda one: one["slot"])
    assert [one["slot"] for one in reports] == slots, reports
    for one in reports:
        assert one["done"] == reports[0]["done"] >= MIN_SAMPLES, reports
        assert one["total"] == one["done"] * (one["done"] + 1) // 2, reports
        assert one["groups"][-1] == size, reports
    return reports


class Plan:
    """The faults planned for the slot of this process."""

    def __init__(self, folder: str, faults: Mapping[str, str]) -> None:
        self.folder = folder
        self.slot = int(os.environ["RANK"])
        self.faults = faults

    @property
    def all_fired(self) -> bool:
        """Whether the faults of all slots have fired."""
        return all(os.path.exists(self._mark(*one.split())) for one in self.faults)

    @property
    def is_first(self) -> bool:
        """Whether this is the first process in its slot."""
        return not any(name.startswith(f"{self.slot}.") for name in os.listdir(self.folder))

    def reach(self, samples: int) -> None:
        """Fires the faults whose point, in units of three samples, has been reached."""
        points = [one.split()[1] for one in self.faults]
        for point in sorted(int(one) for one in points if one.isdigit()):
            if point <= samples // 3:
                self.once(point)

    def once(self, point: object) -> None:
        """Fires the fault planned for this point, unless it has already fired in this slot."""
        action = self.faults.get(f"{self.slot} {point}")
        mark = self._mark(self.slot, point)
        if action is None or os.path.exists(mark):
            return
        Path(mark).touch()
        if action in ("kill", "stop", "segv", "abrt"):
            os.kill(os.getpid(), signal.Signals[f"SIG{action.upper()}"])
        elif action == "exit":
            os._exit(3)
        elif action == "sys.exit(0)":
            sys.exit(0)
        elif action == "os._exit(0)":
            os._exit(0)
        elif action == "preempt host":
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
            os.kill(os.getppid(), signal.SIGTERM)
            time.sleep(100)
        elif action == "raise":
            raise RuntimeError("planned")
        elif action == "limit":  # to fewer descriptors than the engine watches
            resource.setrlimit(resource.RLIMIT_NOFILE, (1, 1))
        elif action == "hang":
            time.sleep(100)
        elif action in ("lose host", "end host"):  # signal the agent
            os.kill(os.getppid(), signal.SIGKILL if action == "lose host" else signal.SIGTERM)
            time.sleep(100)
        elif action.startswith("run "):  # a command, which may disconnect this host
            subprocess.run(shlex.split(action)[1:], check=True)
        else:  # "hosts h1:2 h2:1"
            Path(self.folder, "hosts").write_text("\n".join(action.split()[1:]))

    def _mark(self, slot: object, point: object) -> str:
        return f"{self.folder}/{slot}.{point}"


def int64_tensor(*numbers: int) -> hvd.Tensor:
    """Returns an int64 tensor, whose sums stay exact for any number of samples."""
    return hvd.Tensor(array("q", numbers))


def maximum(value: int) -> int:
    """Returns the maximum of ``value`` over all ranks."""
    return hvd.allreduce_(int64_tensor(value), "maximum", hvd.Max).tolist()[0]


class State:
    """Elastic state: the number of completed samples and their checksum."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.done = self.total = 0
        self.saved = 0, 0
        self.groups: list[int] = []  # size of each group
        self.committed: list[float] = []  # time of each commit

    def commit(self) -> None:
        """Saves the state, and raises HostsUpdatedInterrupt if workers wait to join."""
        self.saved = self.done, self.total
        self.committed.append(time.monotonic())
        detect.session.report_commit()
        if maximum(detect.session.has_waiting_workers()):
            raise HostsUpdatedInterrupt

    def restore(self) -> None:
        """Rolls back to the last commit."""
        self.plan.once("restores")
        self.done, self.total = self.saved

    def on_reset(self) -> None:
        """Fires the fault planned for the time after a new group has formed."""
        self.plan.once("regroups")

    def sync(self) -> None:
        """Copies the state of the rank that has completed the most samples."""
        newest = maximum(self.done)
        root = -maximum(-hvd.rank() if self.done == newest else -hvd.size())
        found = hvd.broadcast_(int64_tensor(self.done, self.total), root, "state")
        self.done, self.total = found.tolist()
        self.saved = self.done, self.total

    def longest_pause(self) -> float:
        """Returns the longest time between two commits, in seconds."""
        pairs = zip(self.committed, self.committed[1:], strict=False)
        return max((later - earlier for earlier, later in pairs), default=0.0)


@run
def train(state: State, final_size: int) -> None:
    """Processes one sample per rank and step until the job may end."""
    plan = state.plan
    state.groups.append(hvd.size())
    while maximum(state.done < MIN_SAMPLES or not plan.all_fired or hvd.size() != final_size):
        plan.reach(state.done)
        sample = int64_tensor(state.done + hvd.rank() + 1)
        state.total += hvd.allreduce_(sample, "sample").tolist()[0]
        state.done += hvd.size()
        state.commit()


def main() -> None:
    """Runs one rank and prints its report as a JSON line."""
    plan = Plan(sys.argv[1], json.loads(sys.argv[3]))
    plan.once("starts")
    if not plan.is_first:
        plan.once("again")
    state = State(plan)
    train(state, int(sys.argv[2]))
    report = {
        "slot": plan.slot,
        "done": state.done,
        "total": state.total,
        "groups": state.groups,
        "pause": state.longest_pause(),
    }
    os.write(1, f"{json.dumps(report)}\n".encode())


if __name__ == "__main__":
    main()
