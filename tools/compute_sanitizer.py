"""Runs compute-sanitizer, and fails on any finding except the known ones in third-party code.

    python tools/compute_sanitizer.py OPTION... PROGRAM ARGUMENT...

The exit status of compute-sanitizer cannot decide that, because it would also count the leaks of
PyTorch and NCCL.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

KNOWN = Path(__file__).resolve().parent.parent / "tests/gpu/sanitizer_known.txt"

_LINE = re.compile(r"^=========(?: (?P<text>.*))?$")
# Not findings: headings and counts.
_SUMMARY = re.compile(r"^(COMPUTE-SANITIZER|(ERROR|LEAK|RACECHECK|SYNCCHECK)[ -]SUMMARY)")
_END = re.compile(r"^========= (ERROR|RACECHECK|SYNCCHECK) SUMMARY", re.MULTILINE)
_UNSUPPORTED = re.compile(r"^========= .*Device not supported", re.MULTILINE)
# A finding with hora in its backtrace is never treated as known.
_OWN = re.compile(r"\bhora::|\bhora_cuda\.so|\b_(core|torch_ops)[.\w-]*\.so|\bgpu_test\b")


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


def errors(output: str) -> list[str]:
    """Returns the findings that are not known, and an error if the output is incomplete."""
    lines = (line.strip() for line in KNOWN.read_text(encoding="utf-8").splitlines())
    known = [re.compile(line, re.DOTALL) for line in lines if line and not line.startswith("#")]
    remaining = [
        finding
        for finding in findings(output)
        if _OWN.search(finding) or not any(pattern.search(finding) for pattern in known)
    ]
    return remaining + ([] if _END.search(output) else ["no summary: the run did not finish"])


def main(arguments: list[str]) -> int:
    toolkits = [os.environ.get("CUDA_HOME"), os.environ.get("CUDA_PATH"), "/usr/local/cuda"]
    path = ":".join([os.environ["PATH"], *(f"{home}/bin" for home in toolkits if home)])
    if not (program := shutil.which("compute-sanitizer", path=path)):
        print("compute_sanitizer: skipped: not found (it is part of the CUDA Toolkit)")
        return 0
    result = subprocess.run(
        [program, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        check=False,
    )
    print(result.stdout)
    if _UNSUPPORTED.search(result.stdout):
        print("compute_sanitizer: skipped: it does not support this device")
        return 0
    found = errors(result.stdout)
    for error in found:
        print(f"compute_sanitizer: error: {error}")
    return int(bool(found or result.returncode))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
