"""Checks the code blocks of the README and the guides to training with mypy and pyright.

Each block of a guide continues the README's script, so ``model``, ``optimizer`` and ``loader``
have the types that its assignments give them. Pyright also checks consumer.py.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "python"))

from support.package import manual  # noqa: E402

# The manual and PyTorch's backward() have no annotations or type arguments. The first line
# allows both, because an option of mypy would invalidate the cache of its other runs.
IMPORTS = """\
# mypy: allow-untyped-calls, allow-untyped-defs, allow-any-generics
import copy, os, random, numpy, torch
from torch.utils.data import DataLoader
from manual_names import *
"""
GUIDES = [
    "docs/guides/training.md",
    "docs/guides/dividing-a-model.md",
    "docs/guides/balancing.md",
    "docs/guides/loading.md",
    "docs/guides/sharded-data.md",
    "docs/reference/wrap-loader.md",
]
# Maps a substring of a block to the statement that the block assumes.
ASSUMED = {
    "DataLoader(train_set": "train_set = make_dataset()",
    "in batches[": "batches = make_batches()",
}


def blocks_of(page: str) -> list[manual.Block]:
    blocks = [each for each in manual.BLOCKS if (each.page, each.language) == (page, "python")]
    assert blocks, f"{page} has no Python block"
    return [each for each in blocks if each.needs != "optuna"]  # `make lint` lacks that package


def write_scripts(folder: Path) -> None:
    """Writes one script per block. Its name has the page and the line of the block."""
    readme = blocks_of("README.md")
    for block in [*readme, *(each for page in GUIDES for each in blocks_of(page))]:
        lines = [IMPORTS] if block == readme[0] else [IMPORTS, readme[0].text]
        lines += [statement for marker, statement in ASSUMED.items() if marker in block.text]
        name = f"{Path(block.page).stem}_line_{block.line}.py"
        (folder / name).write_text("\n".join([*lines, block.text, ""]))
    shutil.copy(HERE / "manual_names.py", folder)


def main() -> int:
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        write_scripts(folder)
        mypy = ["mypy", "--no-error-summary", "--pretty"]  # strict, as pyproject.toml sets it
        results = [run([*mypy, *map(str, sorted(folder.glob("*.py")))])]
        shutil.copy(HERE / "consumer.py", folder)
        settings = {"extraPaths": [str(manual.ROOT / "python")]}
        (folder / "pyrightconfig.json").write_text(json.dumps(settings))
        results.append(run(["pyright", "--pythonpath", sys.executable, "--project", str(folder)]))
    return 0 if all(results) else 1


def run(command: list[str]) -> bool:
    """Runs a checker, and prints its output if it fails."""
    env = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # no search for a newer release
    result = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=manual.ROOT,
        env=env,
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )
    if result.returncode:
        print(f"{command[0]}:\n{result.stdout}{result.stderr}", file=sys.stderr)
    return result.returncode == 0


if __name__ == "__main__":
    sys.exit(main())
