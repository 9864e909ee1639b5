"""Tests that each rule of check_layers.py and check_tidy.py flags exactly its violations."""

import shutil
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "tools"))

import check_layers  # noqa: E402
import check_tidy  # noqa: E402

pytestmark = pytest.mark.torch_independent

TABLE = """\
hora_library(base)
hora_library(tensor      DEPENDS base)
hora_library(wire        DEPENDS base tensor)
hora_library(queue       DEPENDS base wire)
hora_library(fusion      DEPENDS base wire)
hora_library(engine      DEPENDS queue fusion)
hora_python_module(_core bindings DEPENDS engine)
"""


def write(root: Path, files: dict[str, str]) -> Path:
    """Writes `files` below `root` and returns `root`."""
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    return root


def layers(root: Path, files: dict[str, str], table: str = TABLE) -> list[str]:
    """Returns the messages of check_layers for a tree of core files."""
    core = {f"csrc/hora/{name}": text for name, text in files.items()}
    write(root, {"csrc/hora/CMakeLists.txt": table, **core})
    return [str(problem) for problem in check_layers.check(root)[1]]


def tidy(root: Path, files: dict[str, str]) -> list[str]:
    """Returns the messages of check_tidy for a tree, except those about unused headers."""
    problems = check_tidy.check(write(root, files))[1]
    return [str(p) for p in problems if "nothing includes" not in p.message]


@pytest.mark.parametrize(
    ("file", "include"),
    [
        ("queue/tensor_queue.cc", '"hora/queue/tensor_queue.h"'),
        ("queue/tensor_queue.cc", '"hora/wire/request.h"'),
        ("queue/tensor_queue.cc", '"hora/tensor/shape.h"'),  # through wire
        ("engine/engine.cc", '"hora/fusion/fusion_plan.h"'),
        ("bindings/module.cc", "<pybind11/pybind11.h>"),
        ("base/status.cc", "<vector>"),
        ("base/status.cc", "<fmt/format.h>"),
    ],
)
def test_layers_allow(tmp_path: Path, file: str, include: str) -> None:
    assert layers(tmp_path, {file: f"#include {include}\n"}) == []


@pytest.mark.parametrize(
    ("file", "include", "expected"),
    [
        ("queue/tensor_queue.cc", '"hora/fusion/fusion_plan.h"', "queue includes hora/fusion"),
        ("base/status.h", '"hora/tensor/shape.h"', "base includes hora/tensor"),
        ("tensor/shape.h", '"hora/engine/engine.h"', "tensor includes hora/engine"),
        ("queue/handle.h", "<Python.h>", "free of Python"),
        ("engine/engine.h", "<pybind11/pybind11.h>", "free of Python"),
        ("bindings/module.cc", "<torch/extension.h>", "1.4 GB"),
        ("wire/codec.cc", "<ATen/core/Tensor.h>", "TensorView only"),
        ("engine/engine.cc", "<cuda_runtime.h>", "free of CUDA"),
        ("queue/handle.h", '"tensor_queue.h"', "write the path from csrc/"),
        ("newcomer/x.h", '"hora/base/status.h"', "newcomer is missing"),
    ],
)
def test_layers_reject(tmp_path: Path, file: str, include: str, expected: str) -> None:
    (message,) = layers(tmp_path, {file: f"// first line\n#include {include}\n"})
    assert expected in message
    assert message.startswith(f"csrc/hora/{file}:")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            "hora_library(negotiation DEPENDS base queue)",
            "stage negotiation depends on stage queue",
        ),
        ("hora_library(kernels DEPENDS base engine)", "kernels depends on the higher layer"),
        ("hora_library(kernels DEPENDS shm)", "no line above it declares"),
        ("hora_library(misc DEPENDS base)", "misc has no layer"),
    ],
)
def test_layers_reject_a_table_against_the_design(tmp_path: Path, line: str, expected: str) -> None:
    (message,) = layers(tmp_path, {}, TABLE + line + "\n")
    assert expected in message


def test_import_linter_reports_layers_cycles_and_unlisted_folders(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "python/hora", tmp_path / "python/hora")
    shutil.copy(ROOT / ".importlinter", tmp_path)
    files = {
        "launch/new.py": "def f():\n    from hora import runtime\n",
        "probes/new.py": "if TYPE_CHECKING:\n    from hora import runtime\n",
        "cli/a/__init__.py": "",
        "cli/a/low.py": "",
        "cli/a/high.py": "import hora.cli.b\n",
        "cli/b/__init__.py": "import hora.cli.a.low\n",
        "newcomer/__init__.py": "",
    }
    write(tmp_path / "python/hora", files)
    (problem,) = check_layers.check_imports(tmp_path)
    assert "hora.launch is not allowed to import hora.runtime" in problem.message
    assert "hora.probes is not allowed to import hora.runtime" in problem.message
    assert "No cycles are allowed in hora.cli." in problem.message
    assert "- hora.newcomer" in problem.message


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"runtime.py": "import_module('hora.launch.a')", "launch/a.py": ""}, []),
        ({"runtime.py": "", "launch/a.py": "importlib.import_module('hora.runtime')"},
         ["hora.launch.a imports hora.runtime, which is not in a lower layer"]),
        ({"core/a.py": "", "launch/a.py": "import_module('hora.core.a')"},
         ["hora.launch.a imports hora.core.a, which is not in a lower layer"]),
        ({"core/a.py": "def f(): import_module('hora.core.b')",
          "core/b.py": "from hora.core import a"},
         [f"the import of hora.core.{name} is in a cycle" for name in "ab"]),
        ({"core/a.py": "if TYPE_CHECKING: import hora.core.b", "core/b.py": "import hora.core.a"},
         [f"the import of hora.core.{name} is in a cycle" for name in "ab"]),
        ({"__init__.py": "if TYPE_CHECKING: import hora.runtime", "_core.pyi": "",
          "runtime.py": "from hora import _core"}, []),
        ({"torch/distributed/design.py": "import_module('hora.legacy_c10d.backend')",
          "legacy_c10d/backend.py": "from hora.torch.distributed.design import design"},
         [f"the import of hora.{name} is in a cycle"
          for name in ("legacy_c10d.backend", "torch.distributed.design")]),
    ],
)  # fmt: skip
def test_import_module_counts_for_layers_and_cycles(tmp_path: Path, files, expected) -> None:
    write(tmp_path / "python/hora", files)
    sources = check_layers.read_tree(tmp_path)
    problems = check_layers.check_python_imports(ROOT / ".importlinter", sources)
    assert sorted(problem.message for problem in problems) == expected


def struct_of(fields: int) -> str:
    declarations = "".join(f"  int field_{i} = 0;\n" for i in range(fields))
    return f"struct Wide {{\n{declarations}  int Sum() const {{ return 0; }}\n}};\n"


def python_function_of(lines: int, docstring: int = 0) -> str:
    doc = '    """Say.\n' + "    more\n" * (docstring - 2) + '    """\n' if docstring else ""
    return "def long():\n" + doc + "    step()\n" * (lines - 1)


ACCEPTED = {
    "long header": ("csrc/hora/base/a.h", "#pragma once\n" * 1000),
    "long source": ("csrc/hora/base/a.cc", "\n" * 1000),
    "long test": ("tests/cpp/base/a_test.cc", "\n" * 1000),
    "line of 100 columns": ("python/hora/a.py", "# " + "é" * 98 + "\n"),
    "Python function of 70 lines": ("python/hora/a.py", python_function_of(70, docstring=20)),
    "struct of 12 fields": ("csrc/hora/base/a.h", "#pragma once\n" + struct_of(12)),
    "word inside a word": ("csrc/hora/base/commonplace.cc", "class Utility {};\n"),
    "forbidden word in a comment": ("csrc/hora/base/a.cc", "// class Helper is gone\n"),
    "using namespace in a source": ("csrc/hora/base/a.cc", "using namespace std::literals;\n"),
    "monotonic clock": ("python/hora/a.py", "import time\nnow = time.monotonic()\n"),
    "wall clock in the timeline": ("csrc/hora/observe/timeline.cc", "system_clock::now();\n"),
    "wall clock in a comment": ("csrc/hora/base/a.cc", "// not system_clock\n"),
    "wall clock in a string": ("python/hora/a.py", "words = 'time.time()'  # time.time()\n"),
    "stack frame in a test": ("tests/a.py", "import sys\nsys._getframe()\n"),
    "poll with a timeout": ("csrc/hora/base/a.cc", "int n = poll(fds, 1, timeout_ms);\n"),
    "futex with a timeout": ("csrc/hora/base/a.cc", "Futex(word, FUTEX_WAIT, old, &timeout);\n"),
}

REJECTED = {
    "line of 101 columns": ("python/hora/a.py", "#" * 101 + "\n", "101 columns"),
    "Python function of 71 lines": ("tools/a.py", python_function_of(71), "function long has 71"),
    "struct of 13 fields": (
        "csrc/hora/base/a.h",
        "#pragma once\n" + struct_of(13),
        "struct Wide has 13 fields",
    ),
    "file called helpers": ("python/hora/test_helpers.py", "", '"helpers" does not say'),
    "C++ class called manager": ("csrc/hora/base/a.cc", "class TensorManager {};\n", '"manager"'),
    "Python class called manager": (
        "python/hora/a.py",
        "class RankManager:\n    pass\n",
        '"manager"',
    ),
    "header without a guard": ("csrc/hora/base/a.h", "int x();\n", "without #pragma once"),
    "using namespace in a header": (
        "csrc/hora/base/a.h",
        "#pragma once\nusing namespace std;\n",
        "a.h:2: using namespace",
    ),
    "wall clock in Python": ("python/hora/a.py", "start = time.time()\n", "monotonic clock"),
    "wall clock in C++": ("csrc/hora/base/a.cc", "auto t = system_clock::now();\n", "monotonic"),
    "clock_gettime of dates": ("csrc/hora/base/a.cc", "Get(CLOCK_REALTIME);\n", "monotonic"),
    "poll for ever": ("csrc/hora/base/a.cc", "poll(fds.data(), 1, -1);\n", "without a deadline"),
    "futex for ever": (
        "csrc/hora/base/a.cc",
        "\nsyscall(SYS_futex, w, FUTEX_WAIT_PRIVATE, old, nullptr, nullptr, 0);\n",
        "a.cc:2: wait without a deadline",
    ),
    "plain thread": ("csrc/hora/base/a.cc", "std::thread(Run).detach();\n", "StartServiceThread"),
    "stack frame": ("python/hora/a.py", "import sys\nsys._getframe()\n", "2: sys._getframe: use"),
    "frames of threads": ("python/hora/a.py", "from sys import _current_frames\n", "callers.py"),
    "bytecode": ("python/hora/a.py", "import dis\n", "1: dis: use"),
    "all objects": ("python/hora/a.py", "import gc as g\ng.get_objects()\n", "gc.get_objects: use"),
    "listed file that inspects nothing": ("python/hora/core/exit_hooks.py", "", "remove it from"),
    "listed file without a test": ("python/hora/core/exit_hooks.py", "import dis\n", "not exist"),
    "README of 151 lines": ("README.md", "line\n" * 151, "151 lines, at most 150"),
}


@pytest.mark.parametrize("case", ACCEPTED)
def test_tidy_accepts(tmp_path: Path, case: str) -> None:
    file, text = ACCEPTED[case]
    assert tidy(tmp_path, {file: text}) == []


@pytest.mark.parametrize("case", REJECTED)
def test_tidy_rejects(tmp_path: Path, case: str) -> None:
    file, text, expected = REJECTED[case]
    (message,) = tidy(tmp_path, {file: text})
    assert expected in message
    assert message.startswith(file)


def test_tidy_finds_headers_that_nothing_includes(tmp_path: Path) -> None:
    files = {
        "csrc/hora/base/used.h": "#pragma once\n",
        "csrc/hora/base/dead.h": "#pragma once\n",
        "csrc/hora/base/user.cc": '#include "hora/base/used.h"\n',
    }
    (problem,) = check_tidy.check(write(tmp_path, files))[1]
    assert str(problem) == "csrc/hora/base/dead.h:1: nothing includes hora/base/dead.h"


def test_tidy_asks_for_a_test_of_each_source_with_logic(tmp_path: Path) -> None:
    logic = "void Go(bool far) {\n  if (far) Run();\n}\n"
    files = {
        "csrc/hora/base/table.cc": "int kTable[] = {1};\n",
        "csrc/hora/base/tested.cc": logic,
        "csrc/hora/collectives/tcp/ring.cc": logic,
        "csrc/hora/queue/part.cc": logic,
        "tests/cpp/base/tested_test.cc": "",
        "tests/cpp/collectives/tcp_ring_test.cc": "",
        "tests/cpp/queue/whole_test.cc": "",
    }
    (message,) = tidy(tmp_path, files)
    assert message.startswith("csrc/hora/queue/part.cc:1: no tests/cpp/queue/part_test.cc")
    listed = "# why\nqueue/part.cc cpp/queue/whole_test.cc a part of it\n"
    assert tidy(tmp_path, {"tools/tested_elsewhere.txt": listed}) == []
    stale = listed + "queue/gone.cc cpp/queue/whole_test.cc gone\n"
    (message,) = tidy(tmp_path, {"tools/tested_elsewhere.txt": stale})
    assert "queue/gone.cc matches no untested source" in message


@pytest.mark.parametrize("check", [check_layers.check, check_tidy.check])
@pytest.mark.extended
def test_the_checks_read_the_project_itself(check) -> None:
    count, _ = check(ROOT)
    assert count > 0


def test_headers_that_make_develop_installs_are_not_read(tmp_path: Path) -> None:
    write(tmp_path, {"python/hora/include/hora/a.h": "", "include/hora/a.h": ""})
    assert [str(file.path) for file in check_layers.read_tree(tmp_path)] == ["include/hora/a.h"]


def problem_files(check, root: Path, *changed: str) -> set[str]:
    """Returns the files in which `check` finds a problem if it is given the changed files."""
    return {str(problem.path) for problem in check(root, set(map(Path, changed)))[1]}


def test_check_tidy_applies_the_file_rules_to_the_changed_files(tmp_path: Path) -> None:
    long_line = "#" * 101
    write(tmp_path, {"tools/a.py": long_line, "tools/b.py": long_line})
    assert problem_files(check_tidy.check, tmp_path, "tools/a.py") == {"tools/a.py"}
    assert len(problem_files(check_tidy.check, tmp_path, "tools/check_tidy.py")) == 2


def test_check_layers_checks_the_changed_files_and_their_cycles(tmp_path: Path) -> None:
    upward = '#include "hora/engine/engine.h"\n'
    table = "csrc/hora/CMakeLists.txt"
    core = {"csrc/hora/base/a.cc": upward, "csrc/hora/base/b.cc": upward}
    cycle = {"python/hora/a.py": "import hora.b", "python/hora/b.py": "import hora.a"}
    write(tmp_path, {table: TABLE, "python/hora/c.py": "", **core, **cycle})
    check = check_layers.check
    assert problem_files(check, tmp_path, "csrc/hora/base/a.cc") == {"csrc/hora/base/a.cc"}
    assert problem_files(check, tmp_path, "python/hora/a.py") == set(cycle)
    assert problem_files(check, tmp_path, "python/hora/c.py") == set()
    assert problem_files(check, tmp_path, table) == {*core, *cycle}


def test_broken_links_are_reported(tmp_path: Path) -> None:
    pages = {
        "README.md": "[a](docs/a.md#two-words) `[x](y)` [web](https://example.org)\n\n[b](b.md)\n",
        "docs/a.md": "## Two words!\n[up](../README.md) [it](#two-words) [no](#three)\n",
        "docs/b.md": "",
    }
    assert tidy(tmp_path, pages) == [
        "README.md:3: b.md: there is no such file",
        "docs/a.md:2: #three: there is no such heading",
        "docs/b.md:1: no other page links here",
    ]


def test_every_folder_of_the_core_is_listed(tmp_path: Path) -> None:
    files = {
        "README.md": "[map](docs/architecture.md)\n",
        "docs/architecture.md": "csrc/hora/ base\npython/hora/ net\n",
        "csrc/hora/base/a.cc": "",
        "csrc/hora/net/a.cc": "",
    }
    assert tidy(tmp_path, files) == ["docs/architecture.md:1: csrc/hora/net is not listed"]


def test_public_headers_include_only_standard_and_public_headers(tmp_path: Path) -> None:
    allowed = '#include <vector>\n#include "hora/status.h"\n'
    headers = {
        "include/hora/torch.h": allowed + "#include <ATen/core/Tensor.h>\n#include <fmt/core.h>\n",
        "include/hora/buffer.h": '#include "hora/base/status.h"\n#include <ATen/core/Tensor.h>\n',
    }
    found = layers(write(tmp_path, headers), {"engine/engine.cc": allowed})
    assert [problem.split(": ")[0] for problem in found] == [
        "csrc/hora/engine/engine.cc:2",
        "include/hora/buffer.h:1",
        "include/hora/buffer.h:2",
        "include/hora/torch.h:4",
    ]


def test_cycles_between_subfolders_are_reported(tmp_path: Path) -> None:
    files = {
        "engine/a.h": '#include "hora/engine/lanes/b.h"\n#include "hora/base/status.h"\n',
        "engine/lanes/b.h": '#include "hora/engine/lanes/d.h"\n#include "hora/engine/sets/c.h"\n',
    }
    assert layers(tmp_path, files) == []
    found = layers(tmp_path, {"engine/sets/c.h": '#include "hora/engine/a.h"\n'})
    assert len(found) == 3
    assert found[2].endswith("hora/engine/a.h, but hora/engine depends on hora/engine/sets")
