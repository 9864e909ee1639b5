#!/usr/bin/env python3
"""Checks that every test has passed in at least one stage of CI.

The stages may have run separately. RECORDS has a folder for each, with the JSON files of
tests/python/support/suite/records.py and the JUnit files of ctest. After a stage has passed,
.ci/run writes the checksum of the sources to the file "passed" there.

Usage: tools/check_executed.py RECORDS CHECKSUM STAGE...   (in the root of the repository)
"""

import json
import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from xml.etree import ElementTree

ALLOWED_SKIPS = Path("tools/allowed_skips.txt")


def read_outcomes(stage: Path) -> Iterator[tuple[str, str]]:
    """Yields each recorded test with "passed", or with the reason why it did not pass."""
    for path in stage.glob("*.json"):
        yield from json.loads(path.read_text()).items()
    for path in stage.glob("*.xml"):
        for case in ElementTree.parse(path).iter("testcase"):
            status = case.attrib["status"]
            skip = re.search(r": Skipped\n(.+)", case.findtext("system-out", ""))
            yield case.attrib["name"], "passed" if status == "run" else skip[1] if skip else status


def incomplete_stages(stages: Sequence[Path], checksum: str) -> Iterator[str]:
    """Yields a message for each stage that has not passed on the current sources."""
    for stage in stages:
        if not (stage / "passed").exists():
            yield f"stage {stage.name} has not passed. Run: .ci/run {stage.name}"
        elif (stage / "passed").read_text().strip() != checksum:
            yield f"stage {stage.name} has passed on other sources. Run: .ci/run {stage.name}"


def unexecuted_tests(stages: Sequence[Path]) -> dict[str, set[str]]:
    """Returns the outcomes of the tests that never passed, and of the files never collected."""
    outcomes = defaultdict(set)
    for stage in stages:
        for test, outcome in read_outcomes(stage):
            outcomes[test].add(outcome)
    collected = {test.partition("::")[0] for test in outcomes if "::" in test}
    for path in Path("tests").rglob("test_*.py"):
        outcomes.setdefault(str(path), {"not collected"})
    return {
        test: found
        for test, found in sorted(outcomes.items())
        if "passed" not in found and test not in collected
    }


def main(records: str, checksum: str, *names: str) -> int:
    """Prints the problems, and returns the exit status."""
    stages = [Path(records, name) for name in names]
    allowed = re.findall(r"(?m)^[^#\s].*", ALLOWED_SKIPS.read_text())
    problems = []
    for test, outcomes in unexecuted_tests(stages).items():
        lines = [f"{test}: {outcome}" for outcome in sorted(outcomes)]
        if skips := [line for line in lines if any(re.search(each, line) for each in allowed)]:
            print(f"check_executed: allowed: {skips[0]}")
        else:
            problems.append(f"no stage has executed {test}: {'; '.join(sorted(outcomes))}")
    if problems:
        problems.append(f"run these tests in a stage, or name what they lack in {ALLOWED_SKIPS}")
    problems += incomplete_stages(stages, checksum)
    for problem in problems:
        print(f"check_executed: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if sys.argv[3:] else __doc__)
