"""The code blocks of the manual (docs/ and the README), grouped by their requirements."""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass, replace
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[4]
# Maps a substring of a Python block to what the block needs beyond an ordinary two-rank job.
_NEEDS = {
    "hora.tensorflow": "framework",
    "hora.keras": "framework",
    "import jax": "framework",
    "optuna.": "optuna",
    "L.Trainer(": "lightning",
    "hora.ray": "cluster",
    "hora.spark": "cluster",
    '"gpu_random"': "",  # the recipe for checkpoints also runs without a GPU
    "torch.cuda": "gpu",
    "= hvd.set_device": "gpu",
    "hora.run(": "job",
    "sys.exit": "job",
}
# Maps a command pattern to the environment it needs. Other commands run on the local host.
_ENVIRONMENTS = {
    r"^(conda|uv) ": "system",  # tools/test_systems.sh installs hora in these ways
    r"\bcmake\b|build/sum": "cpp",
    r"hora status": "running job",
    r"horovodrun": "horovodrun",
    r"hora bench(?! plot)|benchmarks/": "benchmark",
    r"\b(srun|salloc)\b|--slurm": "slurm",
    r"\b(mpirun|mpi)\b": "mpi",
    r"\bh1\b|hosts\.txt": "hosts",
}


@dataclass(frozen=True)
class Block:
    """A code block of a page."""

    page: str
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def needs(self) -> str:
        """The requirement of a Python block; "" means an ordinary two-rank job."""
        return next((need for marker, need in _NEEDS.items() if marker in self.text), "")

    def run(self, names: dict[str, object], text: str = "") -> None:
        """Executes the block, or ``text`` if given. Tracebacks show the page's line numbers."""
        program = "\n" * self.line + (text or self.text)
        exec(compile(program, str(ROOT / self.page), "exec"), names)


def _read(path: Path) -> list[Block]:
    page = str(path.relative_to(ROOT))
    found = []
    for token in MarkdownIt().parse(path.read_text()):
        if token.type in ("fence", "code_block"):  # a code_block is indented and has no language
            assert token.map
            found.append(Block(page, token.map[0] + 1, token.info, token.content))
    return found


def _diff_side(block: Block, sign: str) -> Block:
    """Returns the old ("-") or new ("+") side of a diff, as a Python or console block."""
    lines = [line[1:] for line in block.text.splitlines() if line[0] in (" ", sign)]
    try:
        ast.parse("\n".join(lines))
    except SyntaxError:
        return replace(block, language="console", text="".join(f"$ {line}\n" for line in lines))
    return replace(block, language="python", text="\n".join(lines))


# The pages that are written by hand. The blocks of the generated reference are signatures and help.
# The commands of docs/development build hora or run tests and benchmarks, so no test runs them.
PAGES = [
    path
    for path in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
    if path.parent != ROOT / "docs/development"
    and not re.match(r"# .*\n\n<!-- Written by tools/write_", path.read_text())
]
ALL = [block for path in PAGES for block in _read(path)]
_CHANGES = [block for block in ALL if block.language == "diff"]
# All blocks, with each diff replaced by its new side.
BLOCKS = [_diff_side(block, "+") if block in _CHANGES else block for block in ALL]
# The old side of each diff.
BEFORE = [_diff_side(block, "-") for block in _CHANGES]


def python(needs: str = "") -> list[Block]:
    """Returns the Python blocks with the given requirement."""
    return [block for block in BLOCKS if block.language == "python" and block.needs == needs]


def commands(env: str) -> dict[str, list[str]]:
    """Returns the commands that need the given environment, by page and without duplicates.

    Local commands in a block with multi-host commands are setup steps, and count as "hosts".
    """
    seen: set[str] = set()
    found: dict[str, list[str]] = {}
    for block in BLOCKS:
        if block.language != "console":
            continue
        lines = [line.removeprefix("$ ") for line in block.text.splitlines() if line]
        envs = [_env(line) for line in lines]
        for line, own in zip(lines, envs, strict=True):
            command = re.sub(r"\s+#.*", "", line)
            if env == (own or ("hosts" if "hosts" in envs else "")) and command not in seen:
                seen.add(command)
                found.setdefault(block.page, []).append(command)
    return found


def _env(command: str) -> str:
    return next((env for regex, env in _ENVIRONMENTS.items() if re.search(regex, command)), "")


def files(page: str) -> dict[str, str]:
    """Returns the configuration files that a page shows, by the name in their first line."""
    blocks = [one for one in BLOCKS if one.page == page and one.language in ("ini", "yaml")]
    return {one.text.split()[1]: one.text for one in blocks}
