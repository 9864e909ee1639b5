"""Source file access and problem reporting for check_layers.py and check_tidy.py."""

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

FOLDERS = ("include", "csrc", "python", "tests", "tools", "benchmarks", "examples")
SUFFIXES = (".h", ".cc", ".cu", ".py", ".pyi")
SKIPPED = {"third_party", "__pycache__", "build", "results"}
INSTALLED_HEADERS = Path("python/hora/include")  # `make develop` copies include/ there

# The files to check, relative to the repository root. None means all files.
Changed = set[Path] | None

INCLUDE = re.compile(r'^\s*#\s*include\s*[<"]([^>"]+)[>"]')
CPP_COMMENT_OR_LITERAL = re.compile(
    r"//[^\n]*"
    r"|/\*.*?\*/"
    r'|R"(?P<tag>[^(\s]*)\(.*?\)(?P=tag)"'
    r'|"(?:\\.|[^"\\\n])*"'
    r"|(?<![0-9A-Fa-f])'(?:\\.|[^'\\\n])+'",
    re.DOTALL,
)
PYTHON_COMMENT_OR_LITERAL = re.compile(
    r'"""(?:\\.|[^\\])*?"""'
    r'|"(?:\\.|[^"\\\n])*"'
    r"|'(?:\\.|[^'\\\n])*'"
    r"|#[^\n]*",
    re.DOTALL,
)


@dataclass(frozen=True, order=True)
class Problem:
    """A rule violation, printed as ``path:line: message``."""

    path: Path
    line: int
    message: str

    def __str__(self) -> str:
        """Returns the location format that editors recognize."""
        return f"{self.path}:{self.line}: {self.message}"


@dataclass
class SourceFile:
    """A source file, with its path relative to the repository root."""

    path: Path
    text: str
    lines: list[str] = field(init=False)

    def __post_init__(self) -> None:
        """Splits the text into lines once, for all rules."""
        self.lines = self.text.splitlines()

    @property
    def is_cpp(self) -> bool:
        return self.path.suffix in {".h", ".cc", ".cu"}

    @property
    def is_header(self) -> bool:
        return self.path.suffix == ".h"

    @cached_property
    def code(self) -> str:
        """The text with comments and literals blanked. Line numbers are preserved."""
        ignored = CPP_COMMENT_OR_LITERAL if self.is_cpp else PYTHON_COMMENT_OR_LITERAL
        return ignored.sub(_blank, self.text)

    def includes(self) -> Iterator[tuple[int, str]]:
        """Yields the line number and path of every #include."""
        for number, line in enumerate(self.lines, 1):
            if match := INCLUDE.match(line):
                yield number, match[1]

    def problem(self, line: int, message: str) -> Problem:
        return Problem(self.path, line, message)


def _blank(match: re.Match[str]) -> str:
    text = match[0]
    quote = '""' if text[0] in "\"'R" else ""
    return quote + "\n" * text.count("\n")


def read_tree(root: Path) -> list[SourceFile]:
    """Reads every source file below FOLDERS, in a stable order."""
    found = []
    for folder in FOLDERS:
        for path in sorted((root / folder).rglob("*")):
            relative = path.relative_to(root)
            is_skipped = SKIPPED & set(relative.parts) or relative.is_relative_to(INSTALLED_HEADERS)
            if path.suffix in SUFFIXES and path.is_file() and not is_skipped:
                found.append(SourceFile(relative, path.read_text(encoding="utf-8")))
    return found


def select(files: list[SourceFile], changed: Changed) -> list[SourceFile]:
    """Returns those of `files` that have changed."""
    return [file for file in files if changed is None or file.path in changed]


def run_check(name: str, check: Callable[[Path, Changed], tuple[int, Iterable[Problem]]]) -> int:
    """Runs `check` on the files in argv (default: the whole project) and returns the exit status.

    `check` returns the number of files that it checked and the problems, which are printed.
    """
    root = Path(__file__).resolve().parent.parent
    paths = [Path(argument).resolve() for argument in sys.argv[1:]]
    for path in paths:
        if not (path.is_file() and path.is_relative_to(root)):
            print(f"{name}: {path} is not a file in {root}. Pass files, or no argument for all")
            return 2
    file_count, found = check(root, {path.relative_to(root) for path in paths} or None)
    problems = sorted(found)
    for problem in problems:
        print(problem)
    verdict = f"{len(problems)} problem(s)" if problems else "clean"
    print(f"{name}: {file_count} files, {verdict}")
    return 1 if problems else 0
