#!/usr/bin/env python3
"""Runs clang's thread safety analysis, which checks the annotations of csrc/hora/base/mutex.h.

Parses each translation unit of csrc and of the simulated GPU with the flags of a configured build,
whichever compiler that build uses. With ccache, only changed translation units take time.

Usage: tools/check_locks.py [BUILD]   (after `make install`; the default is build/release)
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# The objects whose sources are checked. nvcc compiles the files *.cu, which have no locks.
CHECKED = re.compile(
    r" -o (csrc/(?!\S*/checkheaders\.dir/)|\S*/(hora_simulated_device|fake_nccl)\.dir/)"
    r"\S*\.(cc|cxx)\.o "
)
FLAGS = ["-fsyntax-only", "-Wno-everything", "-Werror=thread-safety", "-ferror-limit=0"]


def find_clang() -> str | None:
    """Returns a clang++ of version 15 or newer, which libstdc++'s <source_location> needs."""
    for name in ["clang++", *(f"clang++-{version}" for version in range(21, 14, -1))]:
        if shutil.which(name):
            version = subprocess.check_output([name, "-dumpversion"], text=True)
            if int(version.split(".")[0]) >= 15:
                return name
    return None


def analyze(clang: str, entry: dict[str, str]) -> bool:
    """Prints the errors in an entry of compile_commands.json. Returns whether there are none."""
    _, *arguments = shlex.split(entry["command"])
    flags = [flag for flag in arguments[: arguments.index("-o")] if not flag.startswith("-W")]
    launcher = ["ccache"] if shutil.which("ccache") else []
    run = subprocess.run(
        [*launcher, clang, *flags, *FLAGS, entry["file"]],
        cwd=entry["directory"],
        env={**os.environ, "CCACHE_BASEDIR": str(ROOT), "CCACHE_NOHASHDIR": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    sys.stderr.write(run.stderr)
    return run.returncode == 0


def main(build: Path) -> int:
    """Returns 1 if the analysis finds an error."""
    clang = find_clang()
    if clang is None:
        sys.exit("check_locks: no clang++ 15 or newer is installed. On Debian, install clang-16")
    database = build / "compile_commands.json"
    entries = json.loads(database.read_text(encoding="utf-8"))
    checked = [entry for entry in entries if CHECKED.search(entry["command"])]
    if not checked:
        sys.exit(f"check_locks: {database} lists no source of csrc. Run `make install`")
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        failures = list(pool.map(partial(analyze, clang), checked)).count(False)
    print(f"check_locks: {failures} of {len(checked)} translation units have errors")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "build/release"))
