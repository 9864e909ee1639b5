#!/usr/bin/env python3
"""Runs PyTorch's process group tests on Gloo and on hora, and compares the results.

By default these are the tests in torch.testing._internal.distributed.distributed_test. With
--shared, they are the backend-independent tests in a copy of PyTorch's test/distributed. PyTorch
starts new processes for each test; this script reuses the ranks and creates a new group instead.

Usage: tools/torch_suite.py [--ranks N | --shared FOLDER] [WORD...]

If WORDs are given, only the tests whose names contain one of them run.
"""

from __future__ import annotations

import argparse
import dataclasses
import datetime
import functools
import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

BACKENDS = ("gloo", "hora")
LIMIT_S = 16  # for one test
# These tests exit or hang on purpose.
EXCLUDED = ("test_ddp_has_finalized", "test_monitored_barrier_allreduce_hang")
# These tests build their model only for backend names that they know, but work with any group.
ASK_FOR_GLOO = "test_accumulate_gradients_no_sync"
# Capability flags of the backend-independent tests that hora has and Gloo lacks.
EXTRA_CAPABILITIES = {"supports_gather_single": True, "supports_dropped_p2p_work": True}
PASSED, SKIPPED = "passed", "skipped"
Test = Callable[[str], None]  # takes the path of a new file for the rendezvous


def compare(ranks: int, shared: Path | None, words: list[str]) -> int:
    """Prints the tests that pass on Gloo but not on hora, and returns their number."""
    found = {backend: run_on(backend, ranks, shared, words) for backend in BACKENDS}
    gloo, hora = found["gloo"], found["hora"]
    passed = [name for name, outcome in gloo.items() if outcome == PASSED]
    missing = [name for name in passed if hora.get(name) != PASSED]
    for name in missing:
        print(f"{name}: {hora.get(name, 'did not run')}")
    more = sum(outcome == PASSED and name not in passed for name, outcome in hora.items())
    print(
        f"{ranks} ranks, {len(gloo)} tests: {len(passed)} pass on Gloo; of these "
        f"{len(passed) - len(missing)} on hora, and {more} others"
    )
    return len(missing)


def run_on(backend: str, ranks: int, shared: Path | None, words: list[str]) -> dict[str, str]:
    """Returns the worst outcome across the ranks for each test name."""
    print(f"{backend}: running on {ranks} ranks, which takes a few minutes", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        for part in ("barrier", "test_dir", "init_dir"):
            Path(folder, part).mkdir()
        launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
        environ = os.environ | {"BACKEND": backend, "TEMP_DIR": folder, "OMP_NUM_THREADS": "1"}
        if shared:
            words = ["--shared", str(shared), *words]
        words = [sys.executable, *launcher, __file__, "--as-rank", folder, *words]
        with Path(folder, "log").open("w") as log:
            subprocess.run(words, env=environ, stdout=log, stderr=log, check=False)
        outcomes = [json.loads(path.read_text()) for path in Path(folder).glob("outcome.*")]
        if not outcomes:
            raise SystemExit(
                f"{Path(folder, 'log').read_text()}\n{backend}: no test ran. Check the name "
                "filter. PyTorch's tests also need: pip install expecttest"
            )
    return {
        name: max((item.get(name, "did not run") for item in outcomes), key=_severity)
        for name in outcomes[0]
    }


def _severity(outcome: str) -> int:
    return (PASSED, SKIPPED).index(outcome) if outcome in (PASSED, SKIPPED) else 2


def run_as_rank(folder: Path, shared: Path | None, words: list[str]) -> Iterator[tuple[str, str]]:
    """Yields each test's name and outcome on this rank."""
    torch: Any = importlib.import_module("torch")
    dist: Any = importlib.import_module("torch.distributed")
    size = int(os.environ["WORLD_SIZE"])
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = dist.TCPStore(*address, size, is_master=False)
    signal.signal(signal.SIGALRM, _raise_timeout)
    for name, run in _tests_of_folder(shared) if shared else _tests_of_package():
        if words and not any(word in name for word in words):
            continue
        # A barrier through the store, which works even if the previous test broke the group.
        if store.add(f"hora-suite/{name}", 1) == size:
            store.set(f"hora-suite/{name}/all", "")
        store.wait([f"hora-suite/{name}/all"])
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
        try:
            dist.destroy_process_group()
        except Exception as error:  # the group failed to initialize, but was counted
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
            os.environ["BACKEND"],
            init_method=f"file://{file}",
            rank=int(os.environ["RANK"]),
            world_size=int(os.environ["WORLD_SIZE"]),
            timeout=datetime.timedelta(seconds=LIMIT_S / 2),
        )
        dist.barrier()  # otherwise a rank that skips could destroy the group too early
        tests.BACKEND = "gloo" if name.startswith(ASK_FOR_GLOO) else os.environ["BACKEND"]
        _run_test(kind, name, file)

    for name in sorted(dir(kind)):
        if name.startswith("test_") and not name.startswith(EXCLUDED):
            yield name, functools.partial(run, name)


def _tests_of_folder(folder: Path) -> Iterator[tuple[str, Test]]:
    """Yields the backend-independent tests, which create their own group of 2 ranks."""
    sys.path.insert(0, str(folder))
    common: Any = importlib.import_module("c10d_backend_common")
    backend = os.environ["BACKEND"]
    (gloo,) = (item for item in common.C10D_BACKENDS if item.name == "gloo")
    capabilities = EXTRA_CAPABILITIES if backend == "hora" else {}
    common.C10D_BACKENDS = (dataclasses.replace(gloo, name=backend, **capabilities),)

    def run(kind: Any, name: str, file: str) -> None:
        if hasattr(kind, "backend_str"):  # PyTorch's harness would initialize the group
            kind._init_pg(int(os.environ["RANK"]), kind.world_size, file)
        _run_test(kind, name, file)

    for path in sorted(folder.glob("test_c10d_*.py")):
        if "from c10d_backend_common import" not in path.read_text():
            continue
        for kind in list(vars(importlib.import_module(path.stem)).values()):
            if getattr(kind, "backend_name", None) == backend:
                for name in sorted(name for name in dir(kind) if name.startswith("test_")):
                    yield f"{path.stem}.{name}", functools.partial(run, kind, name)


def _run_test(kind: Any, name: str, file: str) -> None:
    test = kind(name)
    test.rank, test.file_name = int(os.environ["RANK"]), file
    getattr(test, name)()


def _raise_timeout(*_: object) -> None:
    raise TimeoutError(f"timed out after {LIMIT_S} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("words", nargs="*", metavar="WORD", help="part of a test's name")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--shared", type=Path, metavar="FOLDER", help="PyTorch's test/distributed")
    parser.add_argument("--as-rank", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.as_rank is None:
        return 1 if compare(args.ranks, args.shared, args.words) else 0
    outcomes: dict[str, str] = {}
    target = args.as_rank / f"outcome.{os.environ['RANK']}"
    for name, outcome in run_as_rank(args.as_rank, args.shared, args.words):
        outcomes[name] = outcome
        target.write_text(json.dumps(outcomes))
    os._exit(0)  # tests leave threads behind


if __name__ == "__main__":
    sys.exit(main())
