#!/usr/bin/env python3
"""Write docs/variables.md: every HORA_* variable, from the table that the commands use.

The options of a build come from the CMake files. With --check nothing is written; the exit code is
1 when the page is stale.

Usage: tools/write_variables.py [--check]
"""

import re
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "python"))

from hora.config.env_vars import TOPICS, Variable  # noqa: E402

PAGE = ROOT / "docs" / "variables.md"
OPTION = re.compile(r'^option\((HORA_\w+) "([^"]*)" "?([^")]*)"?\)', re.MULTILINE)
CACHED = re.compile(r'^set\((HORA_\w+) "?([^" ]*)"? CACHE \w+ "([^"]*)"\)', re.MULTILINE)
INTRODUCTION = """\
# Variables

<!-- Written by tools/write_variables.py from python/hora/config/env_vars.py and the CMake files. -->

`horarun` and `hvd.init()` read these variables of the environment. `hora env --variables` prints
them, and `hora check` judges those that are set. `horarun` has a flag for many of them
([Running a job](guides/running.md#options)); a flag wins over its variable. Write sizes in bytes:
`HORA_WINDOW_BYTES=524288`. An empty variable counts as unset. Spaces around a value and the case of
a word do not matter; `yes`, `true` and `on` mean 1, `no`, `false` and `off` mean 0. Flags and
configuration files take the same values. What makes no sense is refused, also where nothing would
read it.
"""
BUILDING = """\
## When hora is built

These are options of CMake: `cmake -DNAME=VALUE`, or
`pip install . --config-settings=cmake.define.NAME=VALUE`.

| option | default | meaning |
|---|---|---|
"""


def row(cells: Iterable[str]) -> str:
    """One line of a table."""
    return f"| {' | '.join(cells)} |\n"


def table(variables: Iterable[Variable]) -> str:
    """One topic's variables."""
    head = "| variable | default | values | meaning |\n|---|---|---|---|\n"
    return head + "".join(
        row((f"`{one.name}`", one.default, one.values, one.meaning)) for one in variables
    )


def options(root: Path) -> str:
    """The rows of what `cmake -D` may set, in the order of the files."""
    rows = []
    for path in (root / "CMakeLists.txt", *sorted((root / "cmake").glob("*.cmake"))):
        text = path.read_text(encoding="utf-8")
        rows += [(name, default, what) for name, what, default in OPTION.findall(text)]
        rows += CACHED.findall(text)
    return "".join(
        row((f"`{name}`", DEFAULTS.get(default, default), what)) for name, default, what in rows
    )


# What CMake works out.
DEFAULTS = {
    "": "none",
    "${SKBUILD}": "ON under pip",
    "${PROJECT_IS_TOP_LEVEL}": "ON",
    "${together}": "ON in release builds",
}


def page(root: Path = ROOT) -> str:
    """The whole page."""
    topics = [f"## {topic}\n\n{table(variables)}" for topic, variables in TOPICS.items()]
    return "\n".join([INTRODUCTION, *topics, BUILDING + options(root)])


def main(words: list[str]) -> int:
    if "--check" in words:
        return int(not PAGE.exists() or PAGE.read_text(encoding="utf-8") != page())
    PAGE.write_text(page(), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
