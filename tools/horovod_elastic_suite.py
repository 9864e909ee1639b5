"""Runs Horovod's elastic training tests against hora.

    git clone https://github.com/horovod/horovod
    pip install mock
    python tools/horovod_elastic_suite.py ./horovod

The tests run from the checkout, including those that Horovod skips. They call internals of
Horovod's launcher, which this file replaces with wrappers around horarun. They treat "localhost"
and "127.0.0.1" as two hosts, so the second runs in its own PID namespace, which needs root.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType
from typing import Any

_LIMIT_S = 300  # per job
_FAILED = "Horovod detected that one or more processes exited with non-zero status"
_TOO_MANY = "Horovod was shutdown because number of resets during elastic job exceeded limit: {}"
_OTHER_HOST = "other@127.0.0.1"
_SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
shift 2
exec unshare --pid --fork --kill-child --mount-proc sh -c "$*"
"""
# Runs on each rank before the test script, which polls for messages from Horovod's driver.
_RANK = """
import runpy, sys, time
from hora.membership import detect
from hora.torch.elastic import State

class Messages:
    def empty(self):
        while not detect.session.has_waiting_workers():
            time.sleep(0.05)

State._host_messages = Messages()
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def main() -> int:
    """Runs both test files and returns pytest's exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("checkout", type=Path, help="a checkout of Horovod")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="passed to pytest")
    arguments = parser.parse_args()
    tests = arguments.checkout.resolve() / "test"
    files = [tests / "single/test_torch_elastic.py", tests / "integration/test_elastic_torch.py"]
    if missing := [str(file) for file in files if not file.is_file()]:
        parser.error(f"{arguments.checkout} is not a checkout of Horovod: it has no {missing[0]}")
    with tempfile.TemporaryDirectory() as folder:
        ssh = Path(folder, "ssh")
        ssh.write_text(_SSH)
        ssh.chmod(0o755)
        own = [str(Path(__file__).parent), str(tests / "utils")]
        path = os.pathsep.join([*own, *filter(None, [os.environ.get("PYTHONPATH")])])
        environment = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": path,
            "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}",
        }
        command = [
            *(sys.executable, "-m", "hora.horovod", "-m", "pytest", "-q", "-rA"),
            *("-p", "no:cacheprovider", "-p", Path(__file__).stem, "-k", arguments.k),
            *map(str, files),
        ]
        return subprocess.run(command, env=environment, check=False).returncode


# --- as a plugin of pytest -----------------------------------------------------------------------


def pytest_configure() -> None:
    """Installs stubs for the Horovod launcher modules that the tests import."""
    _stub_module("horovod.runner.common")
    _stub_module("horovod.runner.common.util")
    _stub_module("horovod.runner.common.util.config_parser", set_env_from_args=lambda *_: None)
    _stub_module("horovod.runner.elastic")
    _stub_module("horovod.runner.elastic.constants", RESET_LIMIT_EXCEEDED_MESSAGE=_TOO_MANY)
    _stub_module(
        "horovod.runner.elastic.driver", ELASTIC_TIMEOUT_SECS=600, DISCOVER_HOSTS_FREQUENCY_SECS=1
    )
    _stub_module("horovod.runner.gloo_run", _get_min_start_hosts=None)
    _stub_module(
        "horovod.runner.launch", parse_args=lambda: sys.argv[1:], _run_elastic=_run_elastic
    )


def pytest_pycollect_makeitem(name: str, obj: Any) -> None:
    """Removes the overrides with which the PyTorch test class skips tests."""
    if name != "ElasticTorchTests":
        return
    run = obj._run  # one test passes num_proc under the name np
    obj._run = lambda self, *args, np=2, **kwargs: run(self, *args, **{"num_proc": np} | kwargs)
    for test in [test for test in vars(obj) if test.startswith("test_")]:
        delattr(obj, test)


def _stub_module(name: str, **content: Any) -> None:
    module = sys.modules[name] = ModuleType(name)
    vars(module).update(content, __path__=[])
    package, _, last = name.rpartition(".")
    setattr(__import__(package, fromlist=["*"]), last, module)


def _run_elastic(argv: list[str]) -> None:
    from horovod.runner.elastic import driver

    at = argv.index("python")
    options = [arg.replace("127.0.0.1", _OTHER_HOST) for arg in argv[:at]]
    if "--host-discovery-script" in options:
        script = Path(options[options.index("--host-discovery-script") + 1])
        script.write_text(script.read_text().replace("127.0.0.1", _OTHER_HOST))
    else:
        options += ["--max-np", "4"]  # Horovod treats -np as the minimum here
    done = subprocess.run(
        [
            *(sys.executable, "-m", "hora.launch", "--horovod", "--network-interfaces", "lo"),
            *("--elastic-timeout", str(driver.ELASTIC_TIMEOUT_SECS), "--host-failures", "1"),
            *(*options, sys.executable, "-c", _RANK, *argv[at + 1 :]),
        ],
        stderr=subprocess.PIPE,
        text=True,
        timeout=_LIMIT_S,
        check=False,
    )
    print(done.stderr)
    if "--reset-limit" in done.stderr:
        raise RuntimeError(_TOO_MANY.format(options[options.index("--reset-limit") + 1]))
    if done.returncode:
        raise RuntimeError(_FAILED)


if __name__ == "__main__":
    sys.exit(main())
