"""The manual: every block can be tested, and the generated reference is current and complete."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys

import pytest
from support.package import manual

# Python runs in parallel/package/test_manual.py, or in {integration,ecosystem}/test_manual*.py if
# it has other requirements. Commands and C++ run in integration/.
LANGUAGES = {"python", "console", "diff", "ini", "yaml", "text", "cpp", "cmake"}
COMMANDS = ("$ ", "horarun ", "hora ", "python ", "pip ", "make ", "import ", "torchrun ")


def test_every_block_can_be_tested():
    for block in manual.ALL:
        assert block.language in LANGUAGES, f"{block}: declare a language, such as ```python"
        if block.language == "console":
            lines = filter(None, block.text.splitlines())
            assert all(line.startswith("$ ") for line in lines), f"{block}: a line lacks '$ '"
        if block.language == "text":
            assert not block.text.startswith(COMMANDS), f"{block}: put commands in a console block"


def test_examples_page_links_every_example():
    page = (manual.ROOT / "docs/guides/examples.md").read_text()
    programs = [path.name for path in (manual.ROOT / "examples").iterdir() if path.is_file()]
    assert len(programs) >= 16
    assert [name for name in programs if f"(../../examples/{name})" not in page] == []


def test_generated_reference_is_current():
    pytest.importorskip("griffe", reason="griffelib needs Python 3.11")
    command = [sys.executable, manual.ROOT / "tools/write_reference.py", "--check"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}run: python tools/write_reference.py"


@pytest.mark.parametrize("package", ["hora", "hora.data", "hora.torch", "hora.torch.elastic"])
def test_reference_shows_every_function_and_class(package):
    text = "".join(path.read_text() for path in (manual.ROOT / "docs/reference").glob("*.md"))
    shown = set(re.findall(r"^### `hora[\w.]*\.(\w+)`$", text, re.M))
    module = importlib.import_module(package)
    values = [getattr(module, name) for name in module.__all__]
    assert {value.__name__ for value in values if callable(value)} - shown == set()
