#!/usr/bin/env python3
"""Checks that every test has passed in at least one stage of CI.

The stages may have run separately. RECORDS has a folder for each, with the JSON files of
tests/python/support/suite/records.py and the JUnit files of ctest. tools/stage_inputs.py records
there on which inputs the stage has passed.

Usage: tools/check_executed.py RECORDS STAGE...   (in the root of the repository)
"""

import json
import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from xml.etree import ElementTree

from stage_inputs import read_record, reason_to_run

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


def incomplete_stages(stages: Sequence[Path]) -> Iterator[str]:
    """Yields a message for each stage that has not passed on its current inputs."""
    for stage in stages:
        if reason := reason_to_run(stage.parent, stage.name):
            yield f"stage {stage.name} must run, because {reason}. Run: .ci/run {stage.name}"


def current_outcomes(stages: Sequence[Path]) -> Iterator[tuple[str, str]]:
    """Yields the outcomes of all stages, except those of tests that were renamed or removed.

    A stage may have run on earlier sources. One of its tests no longer exists if a later stage has
    collected the test's file from other sources, and no later stage has found the test.
    """
    later: dict[str, dict[str, set[str]]] = defaultdict(dict)  # the tests, by file and by sources
    existing = filter(Path.exists, stages)
    for stage in sorted(existing, key=lambda each: each.stat().st_mtime_ns, reverse=True):
        sources, _ = read_record(stage)
        for test, outcome in read_outcomes(stage):
            file, _, name = test.partition("::")
            if file.endswith(".py") and not Path(file).exists():
                continue
            if name:
                found = later[file]
                if found.keys() - {sources} and not any(test in each for each in found.values()):
                    continue
                found.setdefault(sources, set()).add(test)
            yield test, outcome


def unexecuted_tests(stages: Sequence[Path]) -> dict[str, set[str]]:
    """Returns the outcomes of the tests that never passed, and of the files never collected."""
    outcomes = defaultdict(set)
    for test, outcome in current_outcomes(stages):
        outcomes[test].add(outcome)
    collected = {test.partition("::")[0] for test in outcomes if "::" in test}
    for path in Path("tests").rglob("test_*.py"):
        outcomes.setdefault(str(path), {"not collected"})
    return {
        test: found
        for test, found in sorted(outcomes.items())
        if "passed" not in found and test not in collected
    }


def main(records: str, *names: str) -> int:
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
    problems += incomplete_stages(stages)
    for problem in problems:
        print(f"check_executed: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if sys.argv[2:] else __doc__)
