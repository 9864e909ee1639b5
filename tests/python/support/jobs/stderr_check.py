"""A pytest plugin that fails a test if a job succeeds but reports a problem on stderr.

A problem is a traceback, an "Exception ignored" line, or a warning of hora. A test lists those that
it expects as regular expressions, which are searched in the warning or in the exception's line:

    @pytest.mark.allow_stderr("ValueError: planned", "exceeds the memory limit")

Tests start jobs through many launchers, and most of them collect the output with
``Popen.communicate``, directly or through ``subprocess.run``. The plugin therefore checks there.
Code that collects it in another way calls ``check_stderr``.
"""

from __future__ import annotations

import ast
import functools
import importlib.util
import re
import subprocess
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

# For a job in which a rank or a task dies. Timing and the framework decide what the others raise.
ANY_TRACEBACK = r"^([\w<>]+\.)*_?[A-Z]\w*(:|$)|^Traceback "

# A warning that only reports a delay is always allowed, because a busy machine can cause it.
_DELAYS = (
    r"has waited [\d.]+ s",
    r"has tried for [\d.]+ s",
    r"waiting for .* to reach hvd\.elastic\.run",
    r"is still waiting for the job's store",
    r"still trying to connect to",
    r"for \d+ s, and keeps trying",
    r"it is stopped, overloaded or unreachable",
    r"has been silent for",
    r"responds again",
    r"could not measure the racks of the hosts, which may be busy",
)
_TRACEBACK = "Traceback (most recent call last):"
# After its ranks have ended, torchrun logs this and a traceback if the store's agent exits first.
_EXIT_BARRIER = "Error waiting on exit barrier"
_EXCEPTION = re.compile(r"(?:[\w<>]+\.)*_?[A-Z]\w*(?::|$)")
_ALWAYS_A_PROBLEM = re.compile(r"Exception ignored|\bhora(?:\[rank \d+\])? warning: ")
_PYTHON_WARNING = re.compile(r":\d+: \w*Warning: ")
_NOTE = re.compile(r"\bhora: ")
_PHRASE = re.compile(r"(?=.{20})\s*(\S+ +){3}")  # shorter text also occurs in other libraries

_problems: list[str] = []  # of the running test


def find_problems(stderr: str) -> list[str]:
    """Returns one line for each problem, except for the warnings about delays."""
    lines = stderr.splitlines()
    problems = []
    for index, line in enumerate(lines):
        if line.endswith(_TRACEBACK):
            if index > 0 and _EXIT_BARRIER in lines[index - 1]:
                continue
            problems.append(_exception_line(line.removesuffix(_TRACEBACK), lines[index + 1 :]))
        elif _is_problem(line) and not _matches(_DELAYS, line):
            problems.append(line)
    return problems


def check_stderr(exit_code: int, stderr: str | bytes | None) -> None:
    """Records the problems of a job that has succeeded. The test fails when it ends."""
    if exit_code == 0 and stderr:
        text = stderr if isinstance(stderr, str) else stderr.decode(errors="replace")
        _problems.extend(find_problems(text))


def _exception_line(prefix: str, following: Sequence[str]) -> str:
    """Returns the last line of a traceback. ``prefix`` identifies the lines of its rank."""
    prefix = re.sub(r"^[\d-]+ [\d:.]+ ", "", prefix)  # each line has another timestamp
    own = (line.partition(prefix)[2] if prefix else line for line in following)
    return next(filter(_EXCEPTION.match, own), _TRACEBACK)


def _is_problem(line: str) -> bool:
    if _ALWAYS_A_PROBLEM.search(line):
        return True
    # Python attributes hora's warnings to the script, so only their text tells them from PyTorch's.
    if _PYTHON_WARNING.search(line):
        return any(phrase in line for phrase, _ in _phrases())
    # Notes such as "hora: restarting" and warnings have the same prefix.
    if _NOTE.search(line):
        return any(phrase in line for phrase, is_warning in _phrases() if is_warning)
    return False


def _matches(patterns: Sequence[str], line: str) -> bool:
    return any(re.search(pattern, line) for pattern in patterns)


@functools.cache
def _phrases() -> set[tuple[str, bool]]:
    """Returns the text in hora's sources, and whether a name around it contains "warn"."""
    package = Path(importlib.util.find_spec("hora").origin).parent
    return {
        phrase
        for path in package.rglob("*.py")
        for phrase in _phrases_in(ast.parse(path.read_bytes()), "warn" in path.stem)
    }


def _phrases_in(node: ast.AST, is_warning: bool) -> Iterator[tuple[str, bool]]:
    match node:
        case ast.Constant(str(text)) if _PHRASE.match(text):
            yield text, is_warning
        case ast.Call(ast.Attribute(attr="filterwarnings")):  # quotes another library
            return
        case ast.FunctionDef():
            is_warning |= "warn" in node.name
        case ast.Call(ast.Name(name) | ast.Attribute(ast.Name(name) | ast.Attribute(attr=name))):
            is_warning |= "warn" in name
    for child in ast.iter_child_nodes(node):
        yield from _phrases_in(child, is_warning)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "allow_stderr(*patterns): what a successful job may report")
    communicate = subprocess.Popen.communicate

    @functools.wraps(communicate)
    def communicate_and_check(process: subprocess.Popen[Any], *args: Any, **kwargs: Any) -> Any:
        stdout, stderr = communicate(process, *args, **kwargs)
        # Without a pipe of its own, stderr may be a part of stdout.
        check_stderr(process.returncode, stdout if process.stderr is None else stderr)
        return stdout, stderr

    patch = pytest.MonkeyPatch()
    patch.setattr(subprocess.Popen, "communicate", communicate_and_check)
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, pytest.TestReport]:
    """Fails the test for the problems of its fixtures' jobs and its own jobs, all at once."""
    report = yield
    if report.when == "setup":
        return report
    allowed = [pattern for mark in item.iter_markers("allow_stderr") for pattern in mark.args]
    unexpected = [line for line in dict.fromkeys(_problems) if not _matches(allowed, line)]
    _problems.clear()
    if unexpected:
        text = "\n".join(f"unexpected on stderr: {line}" for line in unexpected)
        text += "\nA job has succeeded with this output. Correct it, or use the marker allow_stderr"
        if report.failed:
            report.sections.append(("Problems on stderr", text))
        else:
            report.outcome, report.longrepr = "failed", text
    return report
