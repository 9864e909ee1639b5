"""Filters the known findings in third-party code out of compute-sanitizer's output.

    python tools/sanitizer_errors.py [--known tests/gpu/sanitizer_known.txt] OUTPUT…

Prints the remaining findings. Exits with status 1 if there are any, or if an output is incomplete.
The exit status of compute-sanitizer itself is not usable, because it counts the leaks of PyTorch
and NCCL too.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

__all__ = ["Verdict", "findings", "judge", "read_known"]

_LINE = re.compile(r"^=========(?: (?P<text>.*))?$")
# Not findings: headings and counts.
_SUMMARY = re.compile(r"^(COMPUTE-SANITIZER|(ERROR|LEAK|RACECHECK|SYNCCHECK)[ -]SUMMARY)")
_END = re.compile(r"^(ERROR|RACECHECK|SYNCCHECK) SUMMARY")
# A finding with hora in its backtrace is never treated as known.
_OWN = re.compile(r"\bhora::|\bhora_cuda\.so|\b_(core|torch_ops)[.\w-]*\.so|\bgpu_test\b")


@dataclass
class Verdict:
    """The ``remaining`` findings of one run and the number of ``known`` ones that were filtered.

    ``problem`` is the reason why the output is inconclusive, or empty.
    """

    remaining: list[str] = field(default_factory=list)
    known: int = 0
    problem: str = ""

    @property
    def is_clean(self) -> bool:
        return not self.remaining and not self.problem


def findings(output: str) -> list[str]:
    """Returns each finding with its indented lines, without the program's own output."""
    found: list[str] = []
    is_open = False
    for line in output.splitlines():
        match = _LINE.match(line)
        if match is None:
            continue  # the program's own output may be interleaved
        text = (match["text"] or "").rstrip()
        if not text:
            is_open = False
        elif text.startswith("    "):
            if is_open:
                found[-1] += "\n" + text
        else:
            is_open = not _SUMMARY.match(text)
            if is_open:
                found.append(text)
    return found


def judge(output: str, known: Iterable[re.Pattern[str]] = ()) -> Verdict:
    """Classifies the findings of one run as known or remaining."""
    patterns, verdict = list(known), Verdict()
    for finding in findings(output):
        if not _OWN.search(finding) and any(pattern.search(finding) for pattern in patterns):
            verdict.known += 1
        else:
            verdict.remaining.append(finding)
    marked = (match["text"] or "" for line in output.splitlines() if (match := _LINE.match(line)))
    if not any(_END.match(text) for text in marked):
        verdict.problem = "compute-sanitizer printed no summary: the run did not finish"
    return verdict


def read_known(path: Path) -> list[re.Pattern[str]]:
    """Reads one regular expression per line, to match against whole findings. Skips comments."""
    lines = (line.strip() for line in path.read_text(encoding="utf-8").splitlines())
    return [re.compile(line, re.DOTALL) for line in lines if line and not line.startswith("#")]


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--known", type=Path, metavar="F", help="patterns of known findings")
    parser.add_argument("outputs", nargs="+", type=Path, metavar="OUTPUT")
    args = parser.parse_args(argv)
    known, bad = read_known(args.known) if args.known else [], False
    for path in args.outputs:
        verdict = judge(path.read_text(encoding="utf-8", errors="replace"), known)
        for text in [*verdict.remaining, *filter(None, [verdict.problem])]:
            print(f"{path}: {text}")
        if verdict.known:
            print(f"{path}: ignored {verdict.known} known findings in third-party code")
        bad = bad or not verdict.is_clean
    return int(bad)


if __name__ == "__main__":
    sys.exit(main())
