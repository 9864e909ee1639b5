#!/usr/bin/env python3
"""Checks that PyTorch's process group tests pass with HORA_REPLACE_GLOO=1 if they pass on Gloo.

The tests ask for "gloo". All of them run on hora, and those that do not pass run again on Gloo.
By default these are the tests in torch.testing._internal.distributed.distributed_test. With
--shared, they are the backend-independent tests in a copy of PyTorch's test/distributed. PyTorch
starts new processes for each test; this script reuses the ranks and creates a new group instead.

With --file, they are the unittest cases of one file, such as PyTorch's test_c10d_gloo.py or
torchft's process_group_test.py. These start their own ranks, and run one at a time. A test that
only expects a different error message is listed, but is not a failure.

Usage: tools/torch_suite.py [--ranks N | --shared FOLDER | --file FILE] [WORD...]

If WORDs are given, only the tests whose names contain one of them run. "$" matches the name's end.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import functools
import importlib
import json
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

LIMIT_S = 16  # for one test
FILE_LIMIT_S = 120  # for one test of --file, which starts its own ranks
# These tests exit or hang on purpose.
EXCLUDED = ("test_ddp_has_finalized", "test_monitored_barrier_allreduce_hang")
_EXPECTS_EARLY_ERROR = "expects the call to reject a wrong size, which hora reports from wait()"
_EXPECTS_ROOT_TENSOR = "expects a check of rootTensor, which hora ignores in a list of one tensor"
# These tests run, but their failure on hora is expected.
KNOWN = {
    "test_ddp_logging_data_cpu": "expects DDP's log to report Gloo's two worker threads",
    "test_allgather_checks": _EXPECTS_EARLY_ERROR,
    "test_gather_checks": _EXPECTS_EARLY_ERROR,
    "test_scatter_checks": _EXPECTS_EARLY_ERROR,
    "test_allreduce_checks": "expects an error for tensors of two dtypes, which hora reduces",
    "test_allreduce_coalesced_checks": "expects an error for two dtypes, which hora reduces",
    "test_broadcast_checks": _EXPECTS_ROOT_TENSOR,
    "test_reduce_checks": _EXPECTS_ROOT_TENSOR,
}
OTHER_MESSAGE = "passed, except for the text of an error message"
PASSED = "passed"
SKIPPED = "skipped"
NOT_RUN = "did not run"
Test = Callable[[str], None]  # takes the path of a new file for the rendezvous


def compare(run: Callable[[str, list[str]], dict[str, str]], words: list[str]) -> int:
    """Prints the tests that pass on Gloo but not on hora. Returns how many are unexpected."""
    hora = run("hora", words)
    others = [name for name, outcome in hora.items() if outcome != PASSED]
    gloo = run("gloo", [f"{name}$" for name in others]) if others else {}
    missing = [name for name in others if gloo.get(name, NOT_RUN) in (PASSED, NOT_RUN)]
    unexpected = 0
    for name in missing:
        print(f"{name}: on Gloo: {gloo.get(name, NOT_RUN)}; on hora: {hora[name]}")
        if reason := KNOWN.get(name.rpartition(".")[2]):
            print(f"  This difference is known: the test {reason}.")
        elif not hora[name].startswith(OTHER_MESSAGE):
            unexpected += 1
    print(
        f"{len(hora)} tests: {len(hora) - len(others)} pass on hora, "
        f"{len(others) - len(missing)} are skipped or fail on Gloo too, {len(missing)} differ, "
        f"{unexpected} of them unexpectedly"
    )
    return unexpected


def run_on(args: argparse.Namespace, backend: str, words: list[str]) -> dict[str, str]:
    """Returns the worst outcome across the ranks for each test name."""
    print(f"{backend}: running {args.file or f'on {args.ranks} ranks'}", flush=True)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(args.ranks)]
    if args.shared:
        words = ["--shared", str(args.shared), *words]
    if args.file:
        launcher = []
        words = ["--file", str(args.file), *words]
    with tempfile.TemporaryDirectory() as folder:
        for part in ("barrier", "test_dir", "init_dir"):
            Path(folder, part).mkdir()
        environ = os.environ | {"BACKEND": "gloo", "TEMP_DIR": folder, "OMP_NUM_THREADS": "1"}
        environ["HORA_REPLACE_GLOO"] = "1" if backend == "hora" else ""
        environ["PYTHONHASHSEED"] = "0"  # torchft numbers its tests in the order of a set
        environ["TORCH_FR_DUMP_TEMP_FILE"] = f"{folder}/flight_recorder_"
        command = [sys.executable, *launcher, __file__, "--as-rank", folder, *words]
        with Path(folder, "log").open("w") as file:
            subprocess.run(command, env=environ, stdout=file, stderr=file, check=False)
        log = Path(folder, "log").read_text(errors="replace")
        outcomes = [json.loads(path.read_text()) for path in Path(folder).glob("outcome.*")]
        if not outcomes:
            raise SystemExit(
                f"{log}\n{backend}: no test ran. Check the name filter. PyTorch's tests also need: "
                "pip install expecttest"
            )
    if args.log:
        with args.log.open("a") as file:
            file.write(log)
    if backend == "hora" and "hora in place of Gloo" not in log:
        raise SystemExit(f"{log}\nhora did not replace Gloo. Install it for {sys.executable}")
    for line in sorted({line for line in log.splitlines() if "stays on Gloo" in line}):
        print(line)
    if not args.file and len(outcomes) < args.ranks:
        raise SystemExit(f"{log}\n{backend}: a rank exited during the first test")
    return {name: max((item[name] for item in outcomes), key=_severity) for name in outcomes[0]}


def _severity(outcome: str) -> int:
    return (PASSED, SKIPPED).index(outcome) if outcome in (PASSED, SKIPPED) else 2


def run_as_rank(folder: Path, tests: dict[str, Test]) -> Iterator[tuple[str, str]]:
    """Yields each test's name and outcome on this rank."""
    torch: Any = importlib.import_module("torch")
    dist: Any = importlib.import_module("torch.distributed")
    size = int(os.environ["WORLD_SIZE"])
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = dist.TCPStore(*address, size, is_master=False)
    signal.signal(signal.SIGALRM, _raise_timeout)

    def barrier(key: str) -> None:
        """Waits through the store, which works even if a test has broken the group."""
        if store.add(f"hora-suite/{key}", 1) == size:
            store.set(f"hora-suite/{key}/all", "")
        store.wait([f"hora-suite/{key}/all"])

    for name, run in tests.items():
        barrier(f"{name}/start")
        torch.manual_seed(0)
        signal.alarm(LIMIT_S)
        try:
            run(f"{folder}/{name}")
            outcome = PASSED
        except (unittest.SkipTest, SystemExit):
            outcome = SKIPPED
        except Exception as error:
            outcome = f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else ''}"
        finally:
            signal.alarm(0)
        yield name, outcome
        barrier(f"{name}/end")  # as in PyTorch's harness; a test of timeouts needs its peers
        try:
            dist.destroy_process_group()
        except Exception as error:  # PyTorch also counts a group that failed to initialize
            print(name, error)
            dist.distributed_c10d._world.group_count = 0


def _tests_of_package() -> Iterator[tuple[str, Test]]:
    """Yields the tests of distributed_test.py, which expect an initialized group."""
    dist: Any = importlib.import_module("torch.distributed")
    tests: Any = importlib.import_module("torch.testing._internal.distributed.distributed_test")
    kind = type("Tests", (tests.TestDistBackend, tests.DistributedTest._DistTestBase), {})
    tests.Barrier.init()

    def run(name: str, file: str) -> None:
        dist.init_process_group(
            "gloo",
            init_method=f"file://{file}",
            rank=int(os.environ["RANK"]),
            world_size=int(os.environ["WORLD_SIZE"]),
            timeout=datetime.timedelta(seconds=LIMIT_S / 2),
        )
        dist.barrier()  # otherwise a rank that skips could destroy the group too early
        _run_test(kind, name, file)

    for name in sorted(dir(kind)):
        if name.startswith("test_") and not name.startswith(EXCLUDED):
            yield name, functools.partial(run, name)


def _tests_of_folder(folder: Path) -> Iterator[tuple[str, Test]]:
    """Yields the backend-independent tests, which create their own group of 2 ranks."""
    sys.path.insert(0, str(folder))

    def run(kind: Any, name: str, file: str) -> None:
        if hasattr(kind, "backend_str"):  # PyTorch's harness would initialize the group
            kind._init_pg(int(os.environ["RANK"]), kind.world_size, file)
        _run_test(kind, name, file)

    for path in sorted(folder.glob("test_c10d_*.py")):
        if "from c10d_backend_common import" not in path.read_text():
            continue
        for kind in list(vars(importlib.import_module(path.stem)).values()):
            if getattr(kind, "backend_name", None) == "gloo":
                for name in sorted(name for name in dir(kind) if name.startswith("test_")):
                    yield f"{path.stem}.{name}", functools.partial(run, kind, name)


def _run_test(kind: Any, name: str, file: str) -> None:
    test = kind(name)
    test.rank = int(os.environ["RANK"])
    test.file_name = file
    getattr(test, name)()


def _tests_of_file(path: Path) -> Iterator[tuple[str, Any]]:
    """Yields the unittest cases of a file, which may be part of a package."""
    parts = [path.stem]
    folder = path.resolve().parent
    while (folder / "__init__.py").exists():
        parts, folder = [folder.name, *parts], folder.parent
    sys.path.insert(0, str(folder))
    module = importlib.import_module(".".join(parts))
    # A new interpreter for each rank would take most of the time, and exceed some tests' timeouts.
    multiprocessing.set_forkserver_preload([module.__name__])
    server = multiprocessing.get_context("forkserver")
    vars(importlib.import_module("torch.multiprocessing"))["get_context"] = lambda *_: server
    if harness := sys.modules.get("torch.testing._internal.common_distributed"):
        importlib.import_module("torch._dynamo")
        fork = multiprocessing.get_context("fork").Process
        harness.MultiProcessTestCase._spawn_processes = lambda test: test._start_processes(fork)
    for kind in vars(module).values():
        is_case = isinstance(kind, type) and issubclass(kind, unittest.TestCase)
        if is_case and kind.__module__ == module.__name__:
            for name in unittest.defaultTestLoader.getTestCaseNames(kind):
                yield f"{kind.__name__}.{name}", kind(name)


def run_in_children(folder: Path, tests: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields each test's name and outcome. Each test has its own group of processes."""
    for name, test in tests.items():
        print(f"--- {name}", flush=True)
        outcome = folder / f"{name}.outcome"
        mismatches = folder / f"{name}.mismatches"
        outcome.write_text(f"crashed, or timed out after {FILE_LIMIT_S} s")
        if (child := os.fork()) == 0:
            try:
                os.setpgid(0, 0)
                signal.alarm(FILE_LIMIT_S)
                _record_message_mismatches(mismatches)
                outcome.write_text(_outcome_of(test))
            finally:
                os._exit(0)
        os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)  # keeps the ID from being reused
        os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)
        if outcome.read_text() == PASSED and mismatches.exists():
            lines = sorted(set(mismatches.read_text().splitlines()))
            outcome.write_text("\n    ".join([f"{OTHER_MESSAGE}:", *lines]))
        yield name, outcome.read_text()


def _outcome_of(test: unittest.TestCase) -> str:
    result = unittest.TestResult()
    unittest.TestSuite([test]).run(result)
    for _, trace in result.errors + result.failures:
        print(trace, flush=True)
        errors = re.findall(r"^[\w.]*(?:Error|Exception)\b.*", trace, re.MULTILINE)
        return str((errors or trace.splitlines())[-1])
    return SKIPPED if result.skipped else PASSED


def _record_message_mismatches(path: Path) -> None:
    """Makes ``assertRaisesRegex`` append a mismatch of the message to ``path``, and continue."""

    @contextlib.contextmanager
    def expect(test: unittest.TestCase, kind: Any, pattern: Any, **named: Any) -> Iterator[Any]:
        with test.assertRaises(kind, **named) as caught:  # noqa: PT027
            yield caught
        if not re.search(pattern, message := str(caught.exception)):
            with path.open("a") as file:
                file.write(f"expected {pattern!r}, got {message[:160]!r}\n")

    case: Any = unittest.TestCase
    original = case.assertRaisesRegex
    case.assertRaisesRegex = lambda *args, **named: (expect if len(args) == 3 else original)(
        *args, **named
    )


def _raise_timeout(*_: object) -> None:
    raise TimeoutError(f"timed out after {LIMIT_S} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("words", nargs="*", metavar="WORD", help="part of a test's name")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--shared", type=Path, metavar="FOLDER", help="PyTorch's test/distributed")
    parser.add_argument("--file", type=Path, help="a file of unittest cases")
    parser.add_argument("--log", type=Path, help="a file to which the tests' output is appended")
    parser.add_argument("--as-rank", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.as_rank is None:
        return 1 if compare(functools.partial(run_on, args), args.words) else 0
    if args.file:
        found = _tests_of_file(args.file)
    else:
        found = _tests_of_folder(args.shared) if args.shared else _tests_of_package()
    tests = {
        name: test
        for name, test in found
        if not args.words or any(word in f"{name}$" for word in args.words)
    }
    outcomes = dict.fromkeys(tests, NOT_RUN)  # a crash must not hide the remaining tests
    target = args.as_rank / f"outcome.{os.environ.get('RANK', '0')}"
    for name, outcome in (run_in_children if args.file else run_as_rank)(args.as_rank, tests):
        outcomes[name] = outcome
        target.write_text(json.dumps(outcomes))
    os._exit(0)  # tests leave threads behind


if __name__ == "__main__":
    sys.exit(main())
