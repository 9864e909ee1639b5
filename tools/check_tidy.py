#!/usr/bin/env python3
"""Checks size limits, names and coding conventions.

Each rule is a function that yields the problems of one file or of the whole tree. The C++ rules use
text heuristics, not a parser.

Usage: tools/check_tidy.py [FILE...]   (the rules for one file apply to these files; default: all)
"""

import ast
import re
import sys
from collections.abc import Callable, Iterator
from fnmatch import fnmatch
from pathlib import Path

from page_references import check_links
from source_tree import Changed, Problem, SourceFile, read_tree, run_check, select

MAX_COLUMNS = 100
MAX_FUNCTION_LINES = 70
MAX_STRUCT_FIELDS = 12
MAX_README_LINES = 150

TESTED_ELSEWHERE = Path("tools/tested_elsewhere.txt")
LOGIC = re.compile(r"\b(?:if|for|while)\s*\(")

FORBIDDEN_WORDS = {"util", "utils", "common", "helper", "helpers", "manager", "managers"}
WORD = re.compile(r"[A-Z]?[a-z0-9]+|[A-Z]+(?![a-z])")

# These rely on the indentation of clang-format.
STRUCT = re.compile(
    r"(?ms)^(?P<indent> *)struct (?P<name>[\w:]+)[^;\n]*\{ *$(?=(?P<body>.*?)^(?P=indent)\})"
)
FIELD = r"(?!(?:using|static|friend|enum|class|struct)\b)\w[^(\n]*?(?:;|\w\{| =)"

WALL_CLOCK = re.compile(r"\btime\.time(_ns)?\(|\bsystem_clock\b|\bCLOCK_REALTIME\b")
UNBOUNDED_WAIT = re.compile(
    r"\bpoll\([^;]*,\s*-1\s*\)"
    r"|\bepoll_p?wait\([^;]*,\s*-1\s*[,)]"
    r"|\bFUTEX_WAIT\w*\s*,[^,;]+,\s*(nullptr|NULL|0)\s*[,)]"
)

THREAD_START = re.compile(r"\bstd::(j?thread( \w+)?[({]|async\()|\bpthread_create\(")

# The functions and modules that read stack frames, bytecode or the garbage collector's objects.
INSPECTION = re.compile(
    r"sys\.(_getframe|_current_frames)"
    r"|inspect\.(currentframe|stack|getouterframes)"
    r"|traceback\.(walk_stack|extract_stack)"
    r"|gc\.(get_objects|get_referents|get_referrers)"
    r"|(dis|opcode)(\.\w+)?"
)
# The files of python/hora that may use them, each with its test in tests/python.
INSPECTING_FILES = {
    # These match PyTorch's code or objects. The test has the marker torch_version.
    "_internal/stack_trace.py": "unit/distributed/test_callers.py",
    "torch_patches/callers.py": "unit/distributed/test_callers.py",
    "torch/elastic/state/loader_passes.py": "unit/distributed/test_callers.py",
    "torch/elastic/state/unfinished_passes.py": "unit/distributed/test_callers.py",
    "torch/operations/loss_scales.py": "parallel/optimizer/test_wrap_optimizer.py",
    "torch/optimizer/reducer/usage_errors.py": "unit/distributed/test_callers.py",
    # These depend on Python or on the script, and match no name in PyTorch's frames.
    "_internal/script_warnings.py": "unit/package/test_script_warnings.py",
    "cli/verify/worker/computation.py": "unit/cli/test_verify_worker.py",
    "cli/verify/worker/seeds.py": "integration/cli/test_verify.py",
    "membership/mpi_world.py": "integration/horovod_api/test_mpi4py.py",
    "cli/verify/worker/session.py": "integration/cli/test_verify_data_parallel.py",
    "core/exit_hooks.py": "integration/distributed/test_distributed.py",
    "core/failure_tracker.py": "unit/package/test_failure_tracker.py",
    "elastic/retry_loop.py": "integration/elastic/test_elastic_stages.py",
    "elastic/stages/signature.py": "unit/elastic/test_stage_records.py",
    "recovery/attributes.py": "unit/recovery/test_trainer_identity.py",
    "recovery/script_position.py": "unit/recovery/test_trainer_identity.py",
    "recovery/transformers_trainer.py": "ecosystem/test_trainer_restarts.py",
    "torch/algorithms/sharded/retired_storages.py": "parallel/algorithms/test_sharded_update.py",
    "torch/divided/gradients/leaf_matching.py": "parallel/divided/test_divided_gradients.py",
    "torch/optimizer/aliases.py": "parallel/optimizer/test_partial_step.py",
}

FileRule = Callable[[SourceFile], Iterator[Problem]]


def line_length(source: SourceFile) -> Iterator[Problem]:
    """Limits the line length, so that two files fit side by side."""
    for number, line in enumerate(source.lines, 1):
        if len(line) > MAX_COLUMNS:
            yield source.problem(number, f"{len(line)} columns, at most {MAX_COLUMNS}")


def function_size(source: SourceFile) -> Iterator[Problem]:
    """Limits a Python function to one screen, not counting its docstring. clang-tidy checks C++."""
    for node in () if source.is_cpp else ast.walk(ast.parse(source.text)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            count = (node.end_lineno or 0) - node.lineno + 1 - _docstring_lines(node)
            if count > MAX_FUNCTION_LINES:
                message = f"function {node.name} has {count} lines, at most {MAX_FUNCTION_LINES}"
                yield source.problem(node.lineno, message)


def _docstring_lines(node: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    if ast.get_docstring(node) is None:
        return 0
    return (node.body[0].end_lineno or 0) - node.body[0].lineno + 1


def struct_size(source: SourceFile) -> Iterator[Problem]:
    """Limits the number of fields in a C++ struct."""
    if not source.is_cpp:
        return
    code = re.sub(r"alignas\(\S+\) ", "", source.code)
    for struct in STRUCT.finditer(code):
        count = len(re.findall(rf"(?m)^{struct['indent']}  {FIELD}", struct["body"]))
        if count > MAX_STRUCT_FIELDS:
            line = code.count("\n", 0, struct.start()) + 1
            message = f"{count} fields, at most {MAX_STRUCT_FIELDS}: group them"
            yield source.problem(line, f"struct {struct['name']} has {message}")


def names(source: SourceFile) -> Iterator[Problem]:
    """Rejects file and class names with generic words such as "util"."""
    defined = [(1, "file", source.path.stem)]
    pattern = r"^\s*(?:class|struct)\s+(\w+)" + ("" if source.is_cpp else r"\s*[(:]")
    for number, line in enumerate(source.code.splitlines(), 1):
        if match := re.match(pattern, line):
            defined.append((number, "class", match[1]))
    for number, kind, name in defined:
        for word in FORBIDDEN_WORDS & {w.lower() for w in WORD.findall(name)}:
            yield source.problem(number, f'{kind} {name}: "{word}" does not say what it is for')


def header_conventions(source: SourceFile) -> Iterator[Problem]:
    """Requires #pragma once in headers, and rejects using-directives there."""
    if not source.is_header:
        return
    if not re.search(r"^#pragma once$", source.text, re.MULTILINE):
        yield source.problem(1, "header without #pragma once")
    for number, line in enumerate(source.code.splitlines(), 1):
        if re.search(r"\busing\s+namespace\b", line):
            yield source.problem(number, "using namespace in a header")


def monotonic_time(source: SourceFile) -> Iterator[Problem]:
    """Rejects the wall clock, which can jump. Timelines are exempt because they record dates."""
    if "timeline" in source.path.stem:
        return
    for number, line in enumerate(source.code.splitlines(), 1):
        if match := WALL_CLOCK.search(line):
            yield source.problem(number, f"{match[0]}: use a monotonic clock")


def bounded_waits(source: SourceFile) -> Iterator[Problem]:
    """Rejects waits without a timeout, which hang the job when a peer is lost."""
    if not source.is_cpp:
        return
    for match in UNBOUNDED_WAIT.finditer(source.code):
        line = source.code.count("\n", 0, match.start()) + 1
        yield source.problem(line, "wait without a deadline: give it a timeout")


def service_threads(source: SourceFile) -> Iterator[Problem]:
    """Rejects threads of the core that would receive the program's signals."""
    if source.path.parts[0] != "csrc" or source.path.name == "service_thread.h":
        return
    for number, line in enumerate(source.code.splitlines(), 1):
        if THREAD_START.search(line):
            yield source.problem(number, "thread that blocks no signals: use StartServiceThread")


FILE_RULES: tuple[FileRule, ...] = (
    line_length,
    function_size,
    struct_size,
    names,
    header_conventions,
    monotonic_time,
    bounded_waits,
    service_threads,
)


def dead_headers(sources: list[SourceFile]) -> Iterator[Problem]:
    """Reports headers that no file includes."""
    included = {path for source in sources for _, path in source.includes()}
    for source in sources:
        if source.is_header and source.path.parts[0] == "csrc":
            relative = source.path.relative_to("csrc").as_posix()
            if relative not in included:
                yield source.problem(1, f"nothing includes {relative}")


def untested_sources(root: Path, sources: list[SourceFile]) -> Iterator[Problem]:
    """Requires a test of the same name, or a TESTED_ELSEWHERE entry, for C++ sources with logic."""
    listed = root / TESTED_ELSEWHERE
    lines = listed.read_text(encoding="utf-8").splitlines() if listed.exists() else []
    elsewhere = {n: line.split() for n, line in enumerate(lines, 1) if line and line[0] != "#"}
    used = set()
    for source in sources:
        is_core = source.path.is_relative_to("csrc/hora") and source.path.suffix == ".cc"
        if not is_core or not LOGIC.search(source.code):
            continue
        relative = source.path.relative_to("csrc/hora")
        folder = root / "tests/cpp" / relative.parts[0]
        names = (relative.stem, "_".join((*relative.parts[1:-1], relative.stem)))
        if any((folder / f"{name}_test.cc").exists() for name in names):
            continue
        matching = {n for n, fields in elsewhere.items() if fnmatch(relative.as_posix(), fields[0])}
        used |= matching
        if not matching:
            message = f"no {folder.relative_to(root)}/{relative.stem}_test.cc: write it"
            yield source.problem(1, f"{message}, or list its test in {TESTED_ELSEWHERE}")
    for number, (pattern, test, *_) in elsewhere.items():
        if number not in used:
            yield Problem(TESTED_ELSEWHERE, number, f"{pattern} matches no untested source")
        elif not (root / "tests" / test).exists():
            yield Problem(TESTED_ELSEWHERE, number, f"tests/{test} does not exist")


def confined_inspection(root: Path, sources: list[SourceFile]) -> Iterator[Problem]:
    """Rejects INSPECTION outside of INSPECTING_FILES, and outdated entries of that list."""
    for source in sources:
        if source.is_cpp or source.path.parts[0] != "python":
            continue
        uses = [(line, name) for line, name in _used_names(source) if INSPECTION.fullmatch(name)]
        test = INSPECTING_FILES.get(source.path.as_posix().removeprefix("python/hora/"))
        if test is None:
            advice = "use torch_patches/callers.py, or list the file in INSPECTING_FILES"
            yield from (source.problem(line, f"{name}: {advice}") for line, name in uses)
        elif not uses:
            yield source.problem(1, "the file inspects nothing: remove it from INSPECTING_FILES")
        elif not (root / "tests/python" / test).exists():
            yield source.problem(1, f"its test tests/python/{test} does not exist")


def _used_names(source: SourceFile) -> Iterator[tuple[int, str]]:
    """Yields the line and the dotted name of each import, and of each attribute of a module."""
    nodes = list(ast.walk(ast.parse(source.text)))
    modules = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            modules.update({alias.asname or alias.name: alias.name for alias in node.names})
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name(name), attribute) if name in modules:
                yield node.lineno, f"{modules[name]}.{attribute}"


def readme_size(root: Path) -> Iterator[Problem]:
    """Limits the length of the README; details belong in docs/."""
    readme = root / "README.md"
    count = len(readme.read_text(encoding="utf-8").splitlines()) if readme.exists() else 0
    if count > MAX_README_LINES:
        message = f"{count} lines, at most {MAX_README_LINES}"
        yield Problem(Path("README.md"), MAX_README_LINES + 1, message)


def source_map(root: Path) -> Iterator[Problem]:
    """Requires every core folder on the map of the source, between csrc/hora and python/hora."""
    page = Path("docs/architecture.md")
    if not (root / page).exists():
        return
    text = (root / page).read_text(encoding="utf-8")
    listed = text.partition("csrc/hora")[2].partition("python/hora")[0]
    for folder in sorted((root / "csrc/hora").glob("*")):
        if folder.is_dir() and not re.search(rf"\b{folder.name}\b", listed):
            yield Problem(page, 1, f"csrc/hora/{folder.name} is not listed")


def check(root: Path, changed: Changed = None) -> tuple[int, list[Problem]]:
    """Applies every rule to `root`. Returns the number of checked files and the problems."""
    if changed and Path("tools/check_tidy.py") in changed:
        changed = None  # A new rule concerns all files.
    sources = read_tree(root)
    selected = select(sources, changed)
    problems = [p for source in selected for rule in FILE_RULES for p in rule(source)]
    problems += dead_headers(sources)
    problems += untested_sources(root, sources)
    problems += confined_inspection(root, selected)
    problems += readme_size(root)
    problems += source_map(root)
    problems += check_links(root)
    return len(selected), problems


if __name__ == "__main__":
    sys.exit(run_check("check_tidy", check))
