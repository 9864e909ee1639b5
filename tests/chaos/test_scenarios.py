"""Small instances of the scenarios that ``make chaos`` runs."""

from __future__ import annotations

import pytest
import scenarios
from fault_report import Fault, markdown
from repeated_faults import KINDS
from support.jobs.stderr_check import ANY_TRACEBACK

pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.allow_stderr(ANY_TRACEBACK, r"ranks again, but rank \d+ is now"),
]


def skip_if_unavailable(scenario: str) -> None:
    if reason := scenarios.SCENARIOS[scenario].skip_reason:
        pytest.skip(reason)


@pytest.mark.parametrize("transport", scenarios.BACKENDS)
def test_job_survives_faults_during_operations_and_recoveries(tmp_path, transport):
    skip_if_unavailable(transport)
    faults = scenarios.repeated_faults(0, 4, tmp_path, transport, count=3)
    print(markdown({transport: faults}))
    assert {fault.kind for fault in faults} == set(KINDS)


# A rank connects to the store, then to the first rank of its host, then to its peers. The monitor
# of the rendezvous has taken one socket and one thread before that.
KILL_POINTS = [("shm", "recvmsg", 1), ("shm", "clone3", 2)]
KILL_POINTS += [("tcp", "socket", 5), ("tcp", "sendmsg", 5), ("tcp", "sendmsg", 9)]
KILL_POINTS += [("gloo", "socket", 5), ("gloo", "sendmsg", 14)]


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize(("transport", "call", "nth"), KILL_POINTS)
def test_job_survives_rank_killed_in_system_call(tmp_path, rank, transport, call, nth):
    skip_if_unavailable("syscall-kills")
    skip_if_unavailable(transport)
    scenarios.run_with_strace(tmp_path, 3, rank, f"{call}:signal=KILL:when={nth}", transport)
    assert "SIGKILL" in (tmp_path / "output").read_text()


@pytest.mark.parametrize(
    ("transport", "rank", "inject", "message"),
    [
        ("tcp", 0, "socket:error=EMFILE:when=3", "Too many open files"),
        ("tcp", 2, "clone3:error=EAGAIN:when=2", "cannot start the thread"),
        ("shm", 0, "sendmsg:error=ENOBUFS:when=4", ""),
        ("shm", 2, "sendmsg:error=ENOBUFS:when=2", ""),
    ],
)
def test_failed_call_in_rendezvous_affects_only_its_rank(
    tmp_path, transport, rank, inject, message
):
    skip_if_unavailable("syscall-errors")
    scenarios.run_with_strace(tmp_path, 3, rank, inject, transport)
    assert message in (tmp_path / "output").read_text()


@pytest.mark.parametrize("failure", ["recvmsg:error=ENOMEM", "sendmsg:error=ENOBUFS"])
def test_kernel_memory_shortage_does_not_break_connections(tmp_path, failure):
    skip_if_unavailable("syscall-errors")
    # The second call fails in each thread of each group.
    scenarios.run_with_strace(tmp_path, 3, 1, f"{failure}:when=2", "tcp")
    assert (tmp_path / "output").read_text().count('"groups": [3]') == 3


def test_table_shows_median_p99_and_max():
    faults = [Fault("kill", ms / 1e3, 0.001) for ms in range(201)]
    assert markdown({"shm": faults}).endswith("|   201 | 100, 198, 200 | 1, 1, 1 |")


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_failed_allocation_affects_only_its_rank(tmp_path, transport):
    skip_if_unavailable("allocation-failures")
    library = scenarios.build_allocation_library(tmp_path)
    for nth in range(1650, 1900, 50):  # rendezvous; earlier allocations belong to the import
        (folder := tmp_path / str(nth)).mkdir()
        scenarios.run_wrapped(
            folder, 3, 0, scenarios.failing_allocation_wrapper(library, nth), transport
        )
        assert "injected allocation failure" in (folder / "output").read_text()
