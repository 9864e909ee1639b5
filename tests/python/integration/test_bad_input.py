"""Every bad input that hora must answer, by number: ``pytest -k B12`` finds its test.

What ranks survive is in tests/python/parallel/test_parallel_bad_input.py, which horarun runs. Here
are jobs that cannot go on, or that have a machine of their own; ELSEWHERE names the tests of the
rest.
"""

from __future__ import annotations

import functools
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

pytest.importorskip("hora._core")

import hora
from bare import BARE

TESTS = Path(__file__).parents[2]
HERE = ("python/parallel/test_parallel_bad_input.py", "python/integration/test_bad_input.py")
DEADLINE_S = 60  # for a whole job

WORK = """
hvd.init()
for count in (1, 1000, 1_000_000):
    total = hvd.allreduce_(ones(count), f"sum {count}").tolist()
    assert total == [hvd.size()] * count
    hvd.broadcast_(ones(count), hvd.size() - 1, f"copy {count}")
hvd.shutdown()
"""
# In place of a program: the same with less. Each follows "sh -c".
FULL = 'mount -t tmpfs -o size=64k none /dev/shm && exec "$@"'
READ_ONLY = 'mount -t tmpfs -o ro none /dev/shm && exec "$@"'
# Forbids calls, by their numbers on x86-64, as containers do.
FORBID = """
import ctypes, os, sys
class Step(ctypes.Structure):
    _fields_ = [("code", ctypes.c_uint16), ("yes", ctypes.c_uint8), ("no", ctypes.c_uint8),
                ("value", ctypes.c_uint32)]
class Filter(ctypes.Structure):
    _fields_ = [("length", ctypes.c_uint16), ("steps", ctypes.POINTER(Step))]
def forbid(*numbers):
    load_number, if_equal, answer, refuse, allow = 0x20, 0x15, 0x06, 0x50001, 0x7FFF0000
    steps = [(load_number, 0, 0, 0)]
    for number in numbers:
        steps += [(if_equal, 0, 1, number), (answer, 0, 0, refuse)]
    steps.append((answer, 0, 0, allow))
    libc = ctypes.CDLL(None)
    assert libc.prctl(38, 1, 0, 0, 0) == 0  # no new privileges
    filter = Filter(len(steps), (Step * len(steps))(*steps))
    assert libc.prctl(22, 2, ctypes.byref(filter), 0, 0) == 0
"""
RUN = "os.execvp(sys.argv[1], sys.argv[1:])"


class Job(NamedTuple):
    """What ranks run, after BARE, and how it ends. Jobs that succeed say nothing."""

    text: str
    says: str = ""
    code: int = 0
    ranks: int = 2
    options: tuple[str, ...] = ()  # of horarun
    within: tuple[str, ...] = ()  # the program that starts horarun
    python: tuple[str, ...] = ()  # options


JOBS = {
    "B13 an operation that nobody else has, and an exit": Job(
        """
hvd.init()
if hvd.rank() == 1:
    hvd.allreduce_async_(ones(1), "extra", hvd.Sum)
    sys.exit(0)
hvd.allreduce_(ones(1), "x")
""",
        r"\[0\].*ShutDownError.*rank 1",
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
    "B50 an exit with an operation under way, and a thread that waits for it": Job(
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
    "B50 a thread that comes back from the engine while Python ends": Job(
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
    "B50 an exit that skips all": Job(
        """
import os
hvd.init()
if hvd.rank() == 1:
    os._exit(0)
hvd.allreduce_(ones(1), "x")
""",
        r"\[0\].*PeerFailedError.*rank 1",
        code=1,
    ),
    "B51 a Python with other options": Job(
        WORK, python=("-O", "-X", "faulthandler", "-X", "dev", "-W", "error")
    ),
    "B51 an interpreter within an interpreter": Job(
        """
import importlib
name = "_interpreters" if sys.version_info >= (3, 13) else "_xxsubinterpreters"
interpreters = importlib.import_module(name)
sys.exit(str(interpreters.run_string(interpreters.create(), "import hora.torch")))
""",
        "ImportError.*works in the main interpreter",
        code=1,
    ),
    "B58 a full /dev/shm": Job(WORK, within=("unshare", "--mount", "sh", "-c", FULL, "sh")),
    "B58 a read-only /dev/shm": Job(
        WORK, within=("unshare", "--mount", "sh", "-c", READ_ONLY, "sh")
    ),
    "B58 too little memory to share": Job(
        "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (1 << 16, 1 << 16))" + WORK,
        r"ResourceError.*(needs?|have|available)",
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
        "open files",
        code=1,
    ),
    "B60 no more threads": Job(
        f"{FORBID}forbid(56, 435){WORK}", "ResourceError.*cannot start", code=1
    ),
    "B61 too little address space": Job(
        """
import resource
with open("/proc/self/statm") as file:
    limit = int(file.read().split()[0]) * resource.getpagesize() + (20 << 20)
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
"""
        + WORK,
        "ResourceError",
        code=1,
    ),
    "B62 no reading of other processes' memory": Job(
        WORK, within=(sys.executable, "-c", f"{FORBID}forbid(310, 311)\n{RUN}")
    ),
    "B62 no descriptors of processes": Job(
        WORK, within=(sys.executable, "-c", f"{FORBID}forbid(424, 434)\n{RUN}")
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


@pytest.mark.parametrize("what", JOBS)
def test_a_job_ends_well_or_says_why(tmp_path, what):
    job = JOBS[what]
    if job.within[:1] == ("unshare",) and os.geteuid() != 0:
        pytest.skip("mounting needs root")
    os.mkfifo(tmp_path / "gate")
    own = Path(hora.__file__).parent
    subprocess.run(["cp", "--recursive", "--symbolic-link", own, tmp_path / "hora"], check=True)
    done = subprocess.run(
        [
            *job.within, sys.executable, "-m", "hora.launch", "-np", str(job.ranks), *job.options,
            "--", sys.executable, *job.python, "-c", BARE + job.text,
        ],
        cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(tmp_path)}, text=True, check=False,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=DEADLINE_S,
    )  # fmt: skip
    assert done.returncode == job.code, done.stdout
    if job.code:
        assert re.search(job.says, done.stdout), done.stdout
    else:
        assert done.stdout == ""


ELSEWHERE = {
    "B06 a set of ranks that they disagree about, or that lacks this one": """
        test_parallel_process_sets.py::test_mismatched_registration_raises_and_the_job_continues
        test_parallel_process_sets.py::test_non_member_is_rejected""",
    "B08 a tensor on a GPU here and on the CPU there": """
        RequestValidator.EveryAspectIsNamed""",
    "B09 a name that is in use": """
        test_parallel_names.py::test_name_in_use_is_rejected_immediately""",
    "B10 the same names after a recovery": """
        test_elastic.py::test_every_sample_counts_once_whoever_fails""",
    "B11 ranks that submit in another order": """
        test_parallel_names.py::test_ranks_may_submit_in_any_order""",
    "B12 a rank that never submits": """
        test_failures.py::test_stall_is_reported_by_every_rank_and_ends""",
    "B14 a rank that ends early, and well": """
        test_failures.py::test_rank_that_exits_cleanly_is_named_by_those_that_need_it""",
    "B15 a rank that raises": """
        test_failures.py::test_exception_of_one_rank_reaches_the_others""",
    "B18 a rank that is killed": """
        test_failures.py::test_killed_rank_is_named_by_every_survivor""",
    "B19 rank 0 that is killed": """
        test_elastic.py::test_every_sample_counts_once_whoever_fails""",
    "B20 an agent that is killed": """
        test_hosts_failures.py::test_a_killed_agent""",
    "B21 a rank that is stopped for too long": """
        test_elastic.py::test_every_sample_counts_once_whoever_fails
        PeerNetworkTest.AStaleGenerationIsRefusedByBoth""",
    "B25 a slow rank": """
        test_failures.py::test_stall_is_reported_by_every_rank_and_ends""",
    "B26 a port that is taken": """
        test_nodes.py::test_a_port_in_use
        TcpSocket.NamesTheHolderOfATakenPort""",
    "B27 a host that nobody knows": """
        test_hosts.py::test_a_closed_port_and_an_unknown_host""",
    "B28 names that cannot be looked up": """
        test_torchrun.py::test_rendezvous_without_name_resolution""",
    "B29 a rank twice, beyond the size, or missing": """
        StoreGatheringTest.ARankTwiceFailsAllAndNamesBothAddresses
        StoreGatheringTest.ARankBeyondTheSizeFailsAll
        HostGroup.NamesTheMissing""",
    "B30 a process of an earlier job": """
        PeerNetworkTest.StrangersAndOtherJobsDelayNobody""",
    "B31 variables without sense": """
        test_hosts_failures.py::test_garbage_is_named_with_what_is_allowed
        test_bootstrap.py::test_invalid_torchrun_variable_is_named""",
    "B32 tensors of any strides, or that share memory": """
        test_parallel_layouts.py::test_any_strides
        test_parallel_layouts.py::test_expanded_tensors""",
    "B34 more than 2 GiB": """
        test_parallel_layouts.py::test_more_than_2_to_the_31_bytes""",
    "B37 infinities and what is no number": """
        test_parallel_operations.py::test_infinities_and_nan
        test_race_check.py::test_infinity_warning_names_rank_tensor_and_index""",
    "B38 sums of 16 bits that overflow": """
        test_parallel_operations.py::test_16_bit_sums_accumulate_in_32_bits
        Half.OverflowsToInfinity""",
    "B39 integers that overflow": """
        Reduce.WrapsIntegersAround
        Reduce.AMeanOfIntegersNeverWraps""",
    "B40 a tensor that is dropped under way": """
        test_parallel_native_calls.py::test_a_dropped_handle_keeps_its_tensors_until_it_is_done""",
    "B41 a tensor that is resized under way: only with HORA_CHECK_TENSORS": """
        test_race_check.py::test_modifying_a_tensor_in_flight_is_reported""",
    "B42 a gradient that is changed under way": """
        test_torch_optimizer.py::test_gradients_changed_while_they_travel""",
    "B44 a call before init and after shutdown": """
        test_parallel_lifecycle.py::test_shutdown_twice
        test_parallel_lifecycle.py::test_failed_init_can_be_retried""",
    "B47 a fork": """
        test_failures.py::test_forked_child_is_told_that_it_cannot_use_hora""",
    "B48 programs that a rank starts": """
        test_process_family.py::test_a_worker_that_runs_the_script_anew_knows_its_rank
        Segment.IsClosedOnExecAndMayGrowButNotShrink""",
    "B52 strangers": """
        test_hostile_traffic.py::test_strangers_change_nothing""",
    "B53 a good beginning and then garbage, replays, too great lengths": """
        HandshakeTest.RefusesAReplay
        ChannelTest.RefusesImpossibleLengths""",
    "B54 nonsense of a member": """
        ProtocolViolation.NothingIsHeardAfterwards
        StoreTest.AMemberThatBreaksTheProtocolIsDroppedAlone""",
    "B55 strangers who speak slowly or not at all": """
        HandshakeTest.EndsByTheDeadlineHoweverSlowlySomebodySpeaks
        HostGroup.SlowStrangersLoseTheirPlace""",
    "B56 another version": """
        test_hosts_failures.py::test_another_version_elsewhere""",
    "B57 another kind of CPU": """
        ReduceLevels.GiveTheBitsOfTheContract""",
    "B63 a full disk, a closed stdout": """
        test_output.py::test_full_disk_costs_the_file_not_the_job
        test_output.py::test_closed_stdout_ends_the_job_like_a_pipeline""",
    "B64 a clock that is set: nothing of hora waits by it": """
        test_tools.py::test_tidy_rejects""",
    "B67 two hosts that cannot reach each other": """
        test_elastic_partitions.py::test_of_two_hosts_that_do_not_reach_each_other_one_goes_on""",
    "B68 a line that comes and goes": """
        test_elastic_partitions.py::test_nobody_is_lost_where_a_line_is_cut_for_a_moment""",
    "B76 a commit of one rank only": """
        test_failures.py::test_stall_is_reported_by_every_rank_and_ends""",
    "B23 a rank that crashes": """
        test_elastic.py::test_every_sample_counts_once_whoever_fails
        test_lifecycle.py::test_a_rank_that_ignores_sigterm_is_killed""",
    "B65 a host that is cut off": """
        test_elastic_partitions.py::test_the_others_go_on_without_a_host_that_they_do_not_hear""",
    "B66 a host that hears the others and is not heard": """
        test_elastic_partitions.py::test_the_others_go_on_without_a_host_that_they_do_not_hear""",
    "B69 a slow line": """
        test_hosts_codecs.py::test_fewer_bytes_leave_a_host""",
    "B70 lists of hosts without sense": """
        test_elastic_state.py::test_hosts_of_a_script
        test_saved_text.py::test_a_line_that_cannot_be_read_names_the_cause""",
    "B71 hosts that all go and come back": """
        test_elastic.py::test_all_hosts_vanish_and_training_goes_on_from_the_disk
        test_elastic.py::test_hosts_that_have_vanished_are_not_awaited_for_ever""",
    "B72 too few ranks for a while": """
        test_generations.py::test_too_few_wait_for_others""",
    "B73 a size that changes again and again": """
        test_elastic.py::test_ranks_come_and_go_with_the_hosts_that_a_script_names""",
    "B75 a rank that dies while others take over its state": """
        test_elastic.py::test_every_sample_counts_once_whoever_fails""",
    "B82 hosts of several networks, and of IPv6": """
        test_hosts_addresses.py::test_one_launcher_on_each_host_may_use_them
        test_hostile_traffic.py::test_only_the_chosen_interface_answers""",
}  # fmt: skip


@functools.cache
def names() -> frozenset[str]:
    """Of all tests: "test_file.py::test_name" and "Suite.Name"."""
    found = []
    for file in TESTS.glob("python/*/test_*.py"):
        found += [f"{file.name}::{one}" for one in re.findall(r"def (test_\w+)", file.read_text())]
    for file in TESTS.glob("cpp/*/*_test.cc"):
        cases = re.findall(r"^TEST\w*\((\w+),\s+(\w+)\)", file.read_text(), re.MULTILINE)
        found += [".".join(one) for one in cases]
    return frozenset(found)


@pytest.mark.parametrize("what", ELSEWHERE)
def test_has_a_test(what):
    assert not set(ELSEWHERE[what].split()) - names()


def test_no_number_is_missing():
    text = "".join((TESTS / name).read_text() for name in HERE)
    numbers = re.findall(r'"B(\d\d) ', text)
    assert sorted(set(numbers)) == [f"{number:02}" for number in range(1, 83)]
