"""Spare processes: a spare that replaces a rank must behave like a newly started process."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import hora
import pytest
from support.jobs import launched
from support.jobs.bare import BARE

pytestmark = pytest.mark.extended

# A module that creates one file for each process that imports it.
MARK = """
import os
from pathlib import Path
FOLDER = Path(__file__).parent
(FOLDER / f"imported.{os.getpid()}").touch()
"""

KILLED = f"""
import sys
sys.path += [{str(Path(hora.__file__).parents[1])!r}, "@folder"]
sys.path.append({str(Path(__file__).parents[2])!r})
was_ready = "mark" in sys.modules
{BARE}
{Path(__file__).with_name("replaced_rank_program.py").read_text()}
"""
# Prints everything that a process can observe about its start, except values that always differ.
PRINT_PROCESS_STATE = """
import json, re
varying = {"HORA_BOOTSTRAP_FD", "HORA_MEMORY_FD", "HORA_STAGE_LOG_FD", "HORA_SPARES", "MASTER_PORT"}
main = {name: repr(value) for name, value in globals().items() if name[:2] == "__"}
main.pop("__builtins__")
links = [f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")]
print(json.dumps({
    "argv": [sys.argv, sys.orig_argv, sys.path, str(sys.flags), os.getcwd()],
    "main": re.sub(" at 0x[0-9a-f]+", "", str(main)),
    "is main": sys.modules["__main__"].__dict__ is globals(),
    "sitecustomize": str(sys.modules.get("sitecustomize")),
    "environ": {name: value for name, value in os.environ.items() if name not in varying},
    "signals": [str(signal.getsignal(number)) for number in range(1, 32)],
    "leads": [os.getsid(0) == os.getpid(), os.getpgid(0) == os.getpid()],
    "files": sorted(os.readlink(one).split(":")[0] for one in links if os.path.exists(one)),
    "input": sys.stdin.read(),
}))
print("was ready:", was_ready, file=sys.stderr)
raise RuntimeError("planned")
"""


def run_job(folder: Path, spares: int, *argv: str) -> launched.JobResult:
    """Runs one rank with ``mark`` importable."""
    (folder / "mark.py").write_text(MARK)
    for mark in folder.glob("imported.*"):
        mark.unlink()
    options = ("--min-np", "1", "--spares", str(spares), "--preload", "mark")
    paths = [str(folder), *filter(None, [os.environ.get("PYTHONPATH")])]
    env = {"PYTHONPATH": os.pathsep.join(paths), "PYTHONHASHSEED": "1"}  # equal in all jobs
    with launched.start(
        "--no-prefix", "-np", 1, *options, *argv, env=env, stdin=subprocess.PIPE
    ) as job:
        return job.finish(b"typed")


@pytest.mark.parametrize("how", ["script", "module", "text"])
def test_a_spare_runs_the_command_as_a_new_process_does(tmp_path, how):
    program = tmp_path / "program.py"
    program.write_text(KILLED + PRINT_PROCESS_STATE)
    argv = {
        "script": [str(program)],
        "module": ["-m", "program"],
        "text": ["-c", KILLED + PRINT_PROCESS_STATE],
    }
    found = []
    for spares in (0, 1):
        code, out, err = run_job(tmp_path, spares, sys.executable, "-X", "dev", *argv[how], "word")
        assert code == 1, err
        assert f"was ready: {spares == 1}\n" in err
        traceback = err[err.index("Traceback") : err.index("planned")]
        found.append((json.loads(out), traceback))
    assert found[0] == found[1]
    assert found[0][0]["input"] == "typed"


def test_dead_spare_is_replaced_by_a_new_process(tmp_path):
    code, _, err = run_job(tmp_path, 1, sys.executable, "-c", KILLED + PRINT_PROCESS_STATE, "spare")
    assert code == 1, err
    assert "was ready: False\n" in err


@pytest.mark.parametrize(
    "argv",
    [
        ["sh", "-c", '"$0" -c "$1" none; exit $?'],
        ["sh", "-c", 'exec "$0" -c "$1" none'],
        [sys.executable, "-I", "-c", "import sys; exec(sys.argv[2])"],
    ],
)
def test_only_a_plain_python_has_spares(tmp_path, argv):
    """Any other program would run one extra time, without a rank."""
    text = f"open({str(tmp_path / 'starts')!r}, 'a').write('.')\n{KILLED}"
    text = text.replace("@folder", str(tmp_path)).replace(
        'os.environ["HORA_SPARES"] != "0"', "False"
    )
    assert run_job(tmp_path, 1, *argv, sys.executable, text)[0] == 0
    assert (tmp_path / "starts").read_text() == ".."
