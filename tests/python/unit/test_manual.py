"""Every block of the manual declares its language, so that a test runs it."""

from __future__ import annotations

import manual
import pytest

# Python runs in parallel/test_parallel_manual.py, or in {integration,ecosystem}/test_manual*.py if
# it has other requirements. Commands and C++ run in integration/.
LANGUAGES = {"python", "console", "diff", "ini", "yaml", "text", "cpp", "cmake"}
COMMANDS = ("$ ", "horarun ", "hora ", "python ", "pip ", "make ", "import ", "torchrun ")


@pytest.mark.parametrize("block", manual.ALL, ids=str)
def test_block(block):
    assert block.language in LANGUAGES, "use a fenced block with a language, such as ```python"
    if block.language == "console":
        assert all(line.startswith("$ ") for line in block.text.splitlines() if line)
    if block.language == "text":
        assert not block.text.startswith(COMMANDS), "commands in a text block are not tested"


def test_examples_page_links_every_example():
    page = (manual.ROOT / "docs/guides/examples.md").read_text()
    programs = [path.name for path in (manual.ROOT / "examples").iterdir() if path.is_file()]
    assert len(programs) >= 16
    assert [name for name in programs if f"(../../examples/{name})" not in page] == []
