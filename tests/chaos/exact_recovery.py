#!/usr/bin/env python3
"""Checks that a training which is killed at a random point ends like an uninterrupted one.

A seed selects a training script (see recipes.py) and the kills: of one rank, of all ranks, or of
the whole job, which is then started again from its disk checkpoint. A script may have several
stages. Every rank's state after each stage must be bitwise identical to a run without kills.

Usage: tests/chaos/exact_recovery.py [--cases 300] [--seed FIRST]
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "python"))

from recipes import Kill, Recipe, random_kills, random_recipe
from support.jobs.launched import run_forked

CASES_PER_RECIPE = 3  # consecutive seeds share the uninterrupted run
_PROGRESS_INTERVAL = 10  # cases
_RANK_SCRIPT = str(Path(__file__).with_name("recipe_rank.py"))


class RecoveryChecker:
    """Runs trainings on the fork server. Its methods raise AssertionError for a wrong result."""

    def __init__(self) -> None:
        self._references: dict[Recipe, list[dict[str, Any]]] = {}

    def calls(self, recipe: Recipe) -> dict[str, int]:
        """Returns the number of function calls in each phase of the uninterrupted run."""
        return self._reference(recipe)[0]["calls"]

    def random_case(self, seed: int) -> tuple[Recipe, list[Kill]]:
        recipe = random_recipe(seed // CASES_PER_RECIPE)
        return recipe, random_kills(seed, recipe.size, self.calls(recipe))

    def check(self, recipe: Recipe, kills: Sequence[Kill]) -> None:
        """Compares the final state of each rank with that of the uninterrupted run."""
        results, output = self._train(recipe, kills)
        for rank, reference in enumerate(self._reference(recipe)):
            expected, actual = reference["state"], results[rank]["state"]
            different = [key for key in expected | actual if expected.get(key) != actual.get(key)]
            details = "\n".join(
                f"{key}: {actual.get(key)}, not {expected.get(key)}"
                for key in different[:3] + different[3:][-3:]
            )
            summary = f"{len(different)} entries of rank {rank} differ"
            assert not different, f"{recipe}\n{kills}\n{output}{summary}:\n{details}"

    def _reference(self, recipe: Recipe) -> list[dict[str, Any]]:
        if recipe not in self._references:
            self._references[recipe] = self._train(recipe, [])[0]
        return self._references[recipe]

    def _train(self, recipe: Recipe, kills: Sequence[Kill]) -> tuple[list[dict[str, Any]], str]:
        """Returns the result of each rank and the job's output."""
        options = ["-np", str(recipe.size), "--min-np", str(recipe.size)]
        if recipe.uses_tcp:
            options += ["--backend", "flat-tcp"]
        if recipe.algorithm == "parameter_server":
            options += ["--servers", "1"]
        if recipe.algorithm == "ddp_replace_gloo":
            options.append("--replace-gloo")
        with tempfile.TemporaryDirectory(prefix="hora-recovery-") as name:
            folder = Path(name)
            script = [_RANK_SCRIPT, name, json.dumps(recipe), json.dumps(kills)]
            job = run_forked(options, script, check=False)
            output = job.output
            # A job that loses all ranks before its first commit has nothing to resume from.
            ends_job = any(
                kill.victims == "job" or (kill.victims, kill.phase) == ("all", "startup")
                for kill in kills
            )
            if ends_job and job.exit_code != 0:
                job = run_forked(options, script, check=False)
                output += job.output
            context = f"{recipe} {kills}\n{output}"
            assert job.exit_code == 0, f"{context}\nexit code {job.exit_code}"
            assert len(list(folder.glob("killed.*"))) == len(kills), f"{context}\na kill was missed"
            if all(kill.victims == "one" for kill in kills):
                started = sorted(map(int, (folder / "processes").read_text().split()))
                expected = sorted([*range(recipe.size), *(kill.slot for kill in kills)])
                assert started == expected, f"{context}\nprocesses were started in slots {started}"
            files = [folder / f"result.{rank}" for rank in range(recipe.size)]
            return [json.loads(file.read_text()) for file in files], output


def main() -> int:
    """Runs the cases. Returns 1 if any failed."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--cases", type=int, default=300)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 30))
    args = parser.parse_args()
    print(f"exact recovery: {args.cases} cases from seed {args.seed}", flush=True)
    passed: Counter[str] = Counter()
    checker = RecoveryChecker()
    for done, seed in enumerate(range(args.seed, args.seed + args.cases)):
        if done and done % _PROGRESS_INTERVAL == 0:
            print(f"exact recovery: {passed.total()} of {done} so far", flush=True)
        try:
            recipe, kills = checker.random_case(seed)
            checker.check(recipe, kills)
        except AssertionError as error:
            print(f"exact recovery: FAILED: --cases 1 --seed {seed}\n{error}\n", flush=True)
        else:
            passed[f"{kills[-1].victims} in {kills[-1].phase.split()[0]}"] += 1
    print(*(f"{count:5} kills of {kind}" for kind, count in sorted(passed.items())), sep="\n")
    print(f"exact recovery: {passed.total()} of {args.cases} cases are bitwise identical")
    return int(passed.total() < args.cases)


if __name__ == "__main__":
    sys.exit(main())
