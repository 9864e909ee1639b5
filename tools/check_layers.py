#!/usr/bin/env python3
"""Checks that #include lines and Python imports respect the layers.

csrc/hora/CMakeLists.txt defines the C++ dependencies: a folder may include itself, its DEPENDS and
their dependencies. This script also validates that table (no stage depends on another stage, no
layer on a higher layer), rejects cycles between folders and subfolders, and restricts third-party
headers to certain folders. import-linter checks the Python imports against .importlinter,
python_imports.py the calls of import_module and the cycles between files, and
torch_private_names.py the uses of PyTorch's private names.

Usage: tools/check_layers.py [FILE...]   (checks these files and their cycles; default: all files)
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from python_imports import check_python_imports
from source_tree import Changed, Problem, SourceFile, read_tree, run_check, select
from torch_private_names import LIST, TRAINER_LIST, VERIFY_LIST, check_private_names

CONTRACTS = Path(".importlinter")
TABLE = Path("csrc/hora/CMakeLists.txt")
# A change to one of these files concerns all files.
RULE_FILES = {
    CONTRACTS,
    TABLE,
    LIST,
    TRAINER_LIST,
    VERIFY_LIST,
    Path("tools/check_layers.py"),
    Path("tools/python_imports.py"),
    Path("tools/torch_private_names.py"),
}
TABLE_LINE = re.compile(
    r"^hora_(?:library|python_module|torch_module)\((?:_\w+\s+)?(\w+)(?:\s+DEPENDS([\w\s]*))?\)"
)

# Lower layers first. Folders within a layer may depend on each other, except for the stages.
LAYERS = (
    {"base"},
    {"tensor", "division"},
    {"kernels", "wire", "net", "shm", "observe", "cuda"},
    {"queue", "negotiation", "control", "fusion", "collectives"}
    | {"compression", "membership", "autotune"},
    {"engine", "parameter_server"},
    {"api", "bindings", "torch_ops"},
)
STAGES = LAYERS[3]
LAYER_OF = {folder: layer for layer, folders in enumerate(LAYERS) for folder in folders}

# Third-party headers that only some folders may include: (pattern, folders, reason).
THIRD_PARTY = (
    (r"torch/(extension|torch)\.h$", (), "it costs 12 s and 1.4 GB per file; use the stable ABI"),
    (r"(torch|ATen|c10)/", ("torch_ops",), "the core uses TensorView only"),
    (r"(Python\.h|pybind11/)", ("bindings",), "the core is free of Python"),
    (r"(cuda\w*|nccl)\.h$", ("cuda", "collectives/nccl"), "the core is free of CUDA"),
    (r"gloo/", ("collectives/gloo",), "Gloo is a plugin"),
    (r"mpi\.h$", ("collectives/mpi",), "MPI is a plugin"),
    (r"openssl/", ("net",), "only net uses TLS"),
)


def read_table(root: Path) -> tuple[dict[str, set[str]], list[Problem]]:
    """Returns the DEPENDS of each folder, and the errors in the table itself."""
    table: dict[str, set[str]] = {}
    problems = []
    for number, line in enumerate((root / TABLE).read_text(encoding="utf-8").splitlines(), 1):
        match = TABLE_LINE.match(line)
        if not match:
            continue
        folder = match[1]
        depends = set((match[2] or "").split())
        if folder not in LAYER_OF:
            problems.append(Problem(TABLE, number, f"{folder} has no layer in check_layers.py"))
            continue
        for other in sorted(depends):
            if other not in table:
                message = f"{folder} depends on {other}, which no line above it declares"
            elif folder in STAGES and other in STAGES:
                message = f"stage {folder} depends on stage {other}; only engine composes stages"
            elif LAYER_OF[other] > LAYER_OF[folder]:
                message = f"{folder} depends on the higher layer {other}"
            else:
                continue
            problems.append(Problem(TABLE, number, message))
        table[folder] = depends
    return table, problems


def may_include(table: dict[str, set[str]], folder: str) -> set[str]:
    """Returns `folder` and its transitive dependencies."""
    reached = {folder}
    pending = [folder]
    while pending:
        new = table.get(pending.pop(), set()) - reached
        reached |= new
        pending += new
    return reached


def check_file(source: SourceFile, table: dict[str, set[str]]) -> Iterator[Problem]:
    """Yields a problem for each #include of one core file that violates the layers."""
    relative = source.path.relative_to("csrc/hora")
    folder = relative.parts[0]
    if folder not in table:
        yield source.problem(1, f"folder {folder} is missing in {TABLE}")
        return
    allowed = may_include(table, folder)
    for line, included in source.includes():
        parts = included.split("/")
        if parts[0] == "hora":
            is_public = len(parts) == 2
            if ("api" if is_public else parts[1]) not in allowed:
                names = ", ".join(sorted(allowed - {folder})) or "nothing"
                yield source.problem(line, f"{folder} includes {included}; it may use: {names}")
            continue
        if "/" not in included and '"' in source.lines[line - 1]:
            yield source.problem(line, f'"{included}": write the path from csrc/, "hora/…"')
        for pattern, folders, reason in THIRD_PARTY:
            if re.match(pattern, included) and not any(
                relative.is_relative_to(privileged) for privileged in folders
            ):
                yield source.problem(line, f"{folder} includes <{included}>: {reason}")
                break


def check_public_header(source: SourceFile) -> Iterator[Problem]:
    """Yields a problem for each #include that a program cannot resolve with an installed hora."""
    for line, included in source.includes():
        is_libtorch = source.path.stem == "torch" and re.match(r"(torch|ATen|c10)/", included)
        if not is_libtorch and not re.fullmatch(r"\w+|hora/\w+\.h", included):
            yield source.problem(line, f"{included} is neither a standard nor a public header")


def check_cycles(core: list[SourceFile]) -> Iterator[Problem]:
    """Yields one #include for each dependency between folders or subfolders that is in a cycle."""
    graph: dict[str, set[str]] = {}
    includes: dict[tuple[str, str], Problem] = {}
    for source in core:
        folder = source.path.parent.relative_to("csrc").as_posix()
        for line, included in source.includes():
            other = included.rpartition("/")[0]
            if included.startswith("hora/") and other != folder:
                graph.setdefault(folder, set()).add(other)
                message = f"{folder} includes {included}, but {other} depends on {folder}"
                includes.setdefault((folder, other), source.problem(line, message))
    for (folder, other), problem in includes.items():
        if folder in may_include(graph, other):
            yield problem


def check_imports(root: Path) -> Iterator[Problem]:
    """Yields import-linter's report if the Python sources break a contract."""
    if (root / CONTRACTS).exists():
        program = "from importlinter.cli import lint_imports_command as main; main()"
        result = subprocess.run(
            [sys.executable, "-c", program, "--no-cache"],
            cwd=root,
            env=os.environ | {"PYTHONPATH": "python"},
            text=True,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        if result.returncode:
            yield Problem(CONTRACTS, 1, f"import-linter failed:\n{result.stdout}")


def check(root: Path, changed: Changed = None) -> tuple[int, list[Problem]]:
    """Checks csrc/hora and python/hora. Returns the number of checked files and the problems."""
    if changed and changed & RULE_FILES:
        changed = None
    table, problems = read_table(root)
    files = read_tree(root)
    core = [f for f in files if f.path.is_relative_to("csrc/hora")]
    for source in select(core, changed):
        problems += check_file(source, table)
    problems += check_cycles(core)
    for source in select(files, changed):
        if source.path.is_relative_to("include"):
            problems += check_public_header(source)
    package = [f for f in files if f.path.is_relative_to("python/hora")]
    if changed is None or select(package, changed):
        problems += check_imports(root)
        problems += check_python_imports(root / CONTRACTS, package, changed)
        problems += check_private_names(root, package, changed)
    return len(select(core + package, changed)), problems


if __name__ == "__main__":
    sys.exit(run_check("check_layers", check))
