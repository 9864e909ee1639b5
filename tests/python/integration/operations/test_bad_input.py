"""Numbered catalog of the bad inputs that hora must handle: ``pytest -k B12`` finds a test.

Cases that ranks survive are in parallel/operations/test_bad_input.py. This file has the
cases that end the job or need a special environment. ELSEWHERE lists the tests of all other cases.
"""

from __future__ import annotations

import functools
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import hora
import pytest
from support.jobs import launched
from support.jobs.bare import BARE

pytestmark = pytest.mark.extended

TESTS = Path(__file__).parents[3]
HERE = (
    "python/parallel/operations/test_bad_input.py",
    "python/integration/operations/test_bad_input.py",
)

WORK = """
hvd.init()
for count in (1, 1000, 1_000_000):
    total = hvd.allreduce_(ones(count), f"sum {count}").tolist()
    assert total == [hvd.size()] * count
    hvd.broadcast_(ones(count), hvd.size() - 1, f"copy {count}")
hvd.shutdown()
"""
# Wrappers for "sh -c" that run a command with a restricted /dev/shm.
FULL = 'mount -t tmpfs -o size=64k none /dev/shm && exec "$@"'
READ_ONLY = 'mount -t tmpfs -o ro none /dev/shm && exec "$@"'
# A seccomp filter that denies system calls by their x86-64 numbers, as containers do.
FORBID = """
import ctypes, os, sys
class Step(ctypes.Structure):
    _fields_ = [("code", ctypes.c_uint16), ("yes", ctypes.c_uint8), ("no", ctypes.c_uint8),
                ("value", ctypes.c_uint32)]
class Filter(ctypes.Structure):
    _fields_ = [("length", ctypes.c_uint16), ("steps", ctypes.POINTER(Step))]
def forbid(*numbers):
    load_number, if_equal, ret, deny, allow = 0x20, 0x15, 0x06, 0x50001, 0x7FFF0000
    steps = [(load_number, 0, 0, 0)]
    for number in numbers:
        steps += [(if_equal, 0, 1, number), (ret, 0, 0, deny)]
    steps.append((ret, 0, 0, allow))
    libc = ctypes.CDLL(None)
    assert libc.prctl(38, 1, 0, 0, 0) == 0  # no new privileges
    filter = Filter(len(steps), (Step * len(steps))(*steps))
    assert libc.prctl(22, 2, ctypes.byref(filter), 0, 0) == 0
"""
RUN = "os.execvp(sys.argv[1], sys.argv[1:])"


class Job(NamedTuple):
    """A script that follows BARE, and its expected result. A successful job prints nothing."""

    text: str
    error_pattern: str = ""
    code: int = 0
    ranks: int = 2
    options: tuple[str, ...] = ()  # of horarun
    wrapper: tuple[str, ...] = ()  # the command that starts horarun
    python: tuple[str, ...] = ()  # interpreter options


JOBS = {
    "B13 exit with an unmatched operation": Job(
        """
hvd.init()
if hvd.rank() == 1:
    hvd.allreduce_async_(ones(1), "extra", hvd.Sum)
    sys.exit(0)
hvd.allreduce_(ones(1), "x")
""",
        error_pattern=r"\[0\].*ShutDownError.*rank 1",
        code=1,
    ),
    "B17 Ctrl-C while init waits for the others": Job(
        """
import os, signal, subprocess
signal.signal(signal.SIGINT, signal.default_int_handler)  # which a shell's background job lacks
if os.environ["RANK"] == "0":
    me = os.getpid()
    waits = f"grep -q '^7 ' /proc/{me}/syscall"  # in poll(2)
    try:
        subprocess.Popen(["sh", "-c", f"until {waits}; do :; done; kill -INT {me}"])
        hvd.init()
    except KeyboardInterrupt:
        open("gate", "w").close()
else:
    open("gate").read()
"""
        + WORK,
        options=("--start-timeout", "600"),
    ),
    "B22 a rank that is stopped for a moment": Job(
        """
import os, signal, subprocess
hvd.init()
if hvd.rank() == 1:
    me = os.getpid()
    stopped = f"grep -q '^State:.T' /proc/{me}/status"
    subprocess.Popen(["sh", "-c", f"until {stopped}; do :; done; sleep 0.3; kill -CONT {me}"])
    os.kill(me, signal.SIGSTOP)
assert hvd.allreduce_(ones(1), "x").tolist() == [2]
""",
        options=("--min-np", "1", "--heartbeat", "20"),
    ),
    "B46 shutdown by a signal while init waits": Job(
        """
import os, signal
hvd.init()
is_first = hvd.rank() == 0
hvd.shutdown()
def leave(*_):
    hvd.shutdown()
    open("gate", "w").close()
if is_first:
    signal.signal(signal.SIGALRM, leave)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
else:
    open("gate").read()
"""
        + WORK
    ),
    "B50 exit while a thread waits for an operation in flight": Job(
        """
import contextlib, threading
hvd.init()
def wait():
    with contextlib.suppress(hvd.HoraError):
        handle.wait()
if hvd.rank() == 0:
    handle = hvd.allreduce_async_(ones(1), "never", hvd.Sum)
    threading.Thread(target=wait, daemon=True).start()
"""
    ),
    "B50 a thread returns from the engine during interpreter shutdown": Job(
        """
import array, threading, time
from hora import _core
class Slow:
    def __del__(self, sleep=time.sleep):
        sleep(0.3)
sys.modules["slow"], runs = Slow(), threading.Event()
def work(values=ones(1 << 22), coded=hvd.Tensor(array.array("B", bytes(1 << 23)))):
    while True:
        _core.encode((1, False, False, 0.0), values, coded)
        runs.set()
threading.Thread(target=work, daemon=True).start()
runs.wait()
""",
        ranks=1,
    ),
    "B50 exit without exit handlers": Job(
        """
import os
hvd.init()
if hvd.rank() == 1:
    os._exit(0)
hvd.allreduce_(ones(1), "x")
""",
        error_pattern=r"\[0\].*PeerFailedError.*rank 1",
        code=1,
    ),
    "B51 non-default interpreter options": Job(
        WORK, python=("-O", "-X", "faulthandler", "-X", "dev", "-W", "error")
    ),
    "B51 a subinterpreter": Job(
        """
import importlib
name = "_interpreters" if sys.version_info >= (3, 13) else "_xxsubinterpreters"
interpreters = importlib.import_module(name)
sys.exit(str(interpreters.run_string(interpreters.create(), "import hora.torch")))
""",
        error_pattern="ImportError.*works in the main interpreter",
        code=1,
    ),
    "B58 a full /dev/shm": Job(WORK, wrapper=("unshare", "--mount", "sh", "-c", FULL, "sh")),
    "B58 a read-only /dev/shm": Job(
        WORK, wrapper=("unshare", "--mount", "sh", "-c", READ_ONLY, "sh")
    ),
    "B58 too little shared memory": Job(
        "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (1 << 16, 1 << 16))" + WORK,
        error_pattern=r"ResourceError.*(needs?|have|available)",
        code=1,
    ),
    "B59 too few descriptors": Job(
        """
import os, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken = []
try:
    while True:
        taken.append(os.open("/dev/null", os.O_RDONLY))
except OSError:
    os.close(taken.pop())
"""
        + WORK,
        error_pattern="open files",
        code=1,
    ),
    "B60 no more threads": Job(
        f"{FORBID}forbid(56, 435){WORK}", error_pattern="ResourceError.*cannot start", code=1
    ),
    "B61 too little address space": Job(
        """
import resource
with open("/proc/self/statm") as file:
    limit = int(file.read().split()[0]) * resource.getpagesize() + (14 << 20)
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
"""
        + WORK,
        error_pattern="ResourceError",
        code=1,
    ),
    "B62 no reading of other processes' memory": Job(
        WORK, wrapper=(sys.executable, "-c", f"{FORBID}forbid(310, 311)\n{RUN}")
    ),
    "B62 no pidfd system calls": Job(
        WORK, wrapper=(sys.executable, "-c", f"{FORBID}forbid(424, 434)\n{RUN}")
    ),
    "B80 a package that is removed": Job(
        """
import os, shutil
hvd.init()
hvd.allreduce_(ones(1), "all are here")
if hvd.rank() == 0:
    shutil.rmtree("hora")
hvd.allreduce_(ones(1), "it is gone")
hvd.shutdown()
"""
        + WORK
    ),
    "B81 more ranks than cores": Job(WORK, ranks=12),
    "B81 one rank": Job(WORK, ranks=1),
}


@pytest.mark.parametrize("case", JOBS)
def test_job_succeeds_or_reports_the_error(tmp_path, case):
    job = JOBS[case]
    if job.wrapper[:1] == ("unshare",) and os.geteuid() != 0:
        pytest.skip("mounting needs root")
    os.mkfifo(tmp_path / "gate")
    package = Path(hora.__file__).parent
    subprocess.run(["cp", "--recursive", "--symbolic-link", package, tmp_path / "hora"], check=True)
    argv = "-np", job.ranks, *job.options, "--", sys.executable, *job.python, "-c", BARE + job.text
    env = {"PYTHONPATH": str(tmp_path)}
    result = launched.run(
        *argv, wrapper=job.wrapper, cwd=tmp_path, env=env, stderr=subprocess.STDOUT, check=False
    )
    assert result.exit_code == job.code, result.stdout
    if job.code:
        assert re.search(job.error_pattern, result.stdout), result.stdout
    else:
        assert result.stdout == ""


ELSEWHERE = {
    "B06 a mismatched process set, or one without this rank": """
        test_process_sets.py::test_mismatched_registration_raises_and_the_job_continues
        test_process_sets.py::test_non_member_is_rejected""",
    "B08 a tensor on a GPU here and on the CPU there": """
        RequestValidator.MismatchNamesEachComparedField""",
    "B09 a name that is in use": """
        test_names.py::test_name_in_use_is_rejected_immediately""",
    "B10 the same names after a recovery": """
        test_elastic.py::test_every_sample_counts_once_despite_failures""",
    "B11 ranks that submit in another order": """
        test_names.py::test_ranks_may_submit_in_any_order""",
    "B12 a rank that never submits": """
        test_failures.py::test_stall_is_reported_once_and_ends""",
    "B14 a rank that exits early with code 0": """
        test_failures.py::test_rank_that_exits_cleanly_is_named_by_those_that_need_it""",
    "B15 a rank that raises": """
        test_failures.py::test_exception_of_one_rank_reaches_the_others""",
    "B18 a rank that is killed": """
        test_failures.py::test_killed_rank_is_named_by_every_survivor""",
    "B19 rank 0 is killed": """
        test_elastic.py::test_every_sample_counts_once_despite_failures""",
    "B20 an agent that is killed": """
        test_hosts_failures.py::test_killed_agent_fails_the_ranks_of_the_other_host""",
    "B21 a rank that is stopped for too long": """
        test_elastic.py::test_every_sample_counts_once_despite_failures
        TcpTransportDialTest.StaleGenerationIsRejected""",
    "B25 a slow rank": """
        test_failures.py::test_stall_is_reported_once_and_ends""",
    "B26 a port that is taken": """
        test_nodes.py::test_master_port_in_use_is_reported
        TcpSocket.ErrorNamesTheOwnerOfAPortInUse""",
    "B27 an unknown host": """
        test_hosts.py::test_closed_port_and_unknown_host_are_reported""",
    "B28 names that cannot be looked up": """
        test_torchrun.py::test_rendezvous_without_name_resolution""",
    "B29 a rank twice, beyond the size, or missing": """
        RendezvousStateTest.DuplicateRankFailsAllAndNamesBothAddresses
        RendezvousStateTest.RankOutOfRangeFailsAll
        HostGroup.TimeoutNamesMissingRanks""",
    "B30 a process of an earlier job": """
        TcpTransportDialTest.UnauthenticatedConnectionsDoNotDelayRanks""",
    "B31 invalid environment variables": """
        test_hosts_failures.py::test_invalid_setting_is_named_on_all_ranks
        test_bootstrap.py::test_invalid_torchrun_variable_is_named""",
    "B32 tensors of any strides, or that share memory": """
        test_layouts.py::test_any_strides
        test_layouts.py::test_expanded_tensors""",
    "B34 more than 2 GiB": """
        test_layouts.py::test_more_than_2_to_the_31_bytes""",
    "B37 infinities and NaN": """
        test_operations.py::test_infinities_and_nan
        test_race_check.py::test_infinity_warning_names_rank_tensor_and_index""",
    "B38 sums of 16 bits that overflow": """
        test_operations.py::test_16_bit_sums_accumulate_in_32_bits
        Half.OverflowsToInfinity""",
    "B39 integers that overflow": """
        Reduce.WrapsIntegersAround
        Reduce.AMeanOfIntegersNeverWraps""",
    "B40 a tensor that is dropped in flight": """
        test_native_calls.py::test_a_dropped_handle_keeps_its_tensors_until_it_is_done""",
    "B41 a tensor that is resized in flight: only with HORA_CHECK_TENSORS": """
        test_race_check.py::test_modifying_a_tensor_in_flight_is_reported""",
    "B42 a gradient that is modified in flight": """
        test_optimizer.py::test_modifying_gradients_that_are_reduced_in_place_raises""",
    "B44 a call before init and after shutdown": """
        test_lifecycle.py::test_shutdown_twice
        test_lifecycle.py::test_failed_init_can_be_retried""",
    "B47 a fork": """
        test_failures.py::test_forked_child_raises_not_initialized""",
    "B48 programs that a rank starts": """
        test_process_family.py::test_worker_that_reimports_the_script_knows_its_rank
        Segment.IsClosedOnExecAndMayGrowButNotShrink""",
    "B52 unauthenticated connections": """
        test_hostile_traffic.py::test_unauthenticated_traffic_does_not_affect_the_job""",
    "B53 garbage after a valid hello, replays, oversized lengths": """
        HandshakeTest.RejectsReplay
        ChannelTest.RejectsOversizedRecordLength""",
    "B54 a protocol violation by a member": """
        ProtocolViolation.IgnoresMessagesAfterViolation
        StoreTest.ProtocolViolationDropsOnlyThatClient""",
    "B55 slow or idle unauthenticated connections": """
        HandshakeTest.TimesOutWithASlowPeer
        HostGroup.SlowUnauthenticatedConnectionsAreDropped""",
    "B56 another version": """
        test_hosts_failures.py::test_version_mismatch_prevents_the_start""",
    "B57 another kind of CPU": """
        ReduceLevels.MatchTheReferenceBitwise""",
    "B63 a full disk, a closed stdout": """
        test_output.py::test_full_disk_does_not_end_the_job
        test_output.py::test_closed_stdout_ends_the_job_like_a_pipeline""",
    "B64 a wall clock change: no timeout uses that clock": """
        test_tools.py::test_tidy_rejects""",
    "B67 two hosts that cannot reach each other": """
        test_elastic_partitions.py::test_one_of_two_mutually_unreachable_hosts_continues""",
    "B68 a flapping network link": """
        test_elastic_partitions.py::test_brief_link_outage_loses_no_rank""",
    "B76 a commit of one rank only": """
        test_failures.py::test_stall_is_reported_once_and_ends""",
    "B23 a rank that crashes": """
        test_elastic.py::test_every_sample_counts_once_despite_failures
        test_lifecycle.py::test_a_rank_that_ignores_sigterm_is_killed""",
    "B65 a host that is cut off": """
        test_elastic_partitions.py::test_job_continues_without_a_partitioned_host""",
    "B66 a host that receives but cannot send": """
        test_elastic_partitions.py::test_job_continues_without_a_partitioned_host""",
    "B69 a slow network link": """
        test_hosts_codecs.py::test_fewer_bytes_leave_a_host""",
    "B70 invalid host lists": """
        test_elastic_state.py::test_host_discovery_script_output_is_parsed
        test_text_decoding.py::test_a_line_that_cannot_be_read_names_the_cause""",
    "B71 all hosts disappear and return": """
        test_elastic.py::test_training_resumes_from_disk_after_all_hosts_are_lost
        test_elastic.py::test_waiting_for_hosts_times_out""",
    "B72 too few ranks for a while": """
        test_generations.py::test_generation_waits_for_the_minimum_size""",
    "B73 repeated size changes": """
        test_elastic.py::test_group_size_follows_host_discovery""",
    "B75 a rank that dies while others take over its state": """
        test_elastic.py::test_every_sample_counts_once_despite_failures""",
    "B82 hosts of several networks, and of IPv6": """
        test_hosts_addresses.py::test_link_local_addresses_work_with_one_launcher_per_host
        test_hostile_traffic.py::test_only_the_chosen_interface_answers""",
}  # fmt: skip


@functools.cache
def names() -> frozenset[str]:
    """Returns the names of all tests, as "test_file.py::test_name" or "Suite.Name"."""
    found = []
    for file in TESTS.glob("python/**/test_*.py"):
        found += [
            f"{file.name}::{match}" for match in re.findall(r"def (test_\w+)", file.read_text())
        ]
    for file in TESTS.glob("cpp/*/*_test.cc"):
        cases = re.findall(r"^TEST\w*\((\w+),\s+(\w+)\)", file.read_text(), re.MULTILINE)
        found += [".".join(match) for match in cases]
    return frozenset(found)


@pytest.mark.basic
@pytest.mark.torch_independent
def test_every_case_has_a_test():
    assert not set(" ".join(ELSEWHERE.values()).split()) - names()


@pytest.mark.basic
@pytest.mark.torch_independent
def test_no_number_is_missing():
    text = "".join((TESTS / name).read_text() for name in HERE)
    numbers = re.findall(r'"B(\d\d) ', text)
    assert sorted(set(numbers)) == [f"{number:02}" for number in range(1, 83)]
