"""The goals and the result table of ``make bench-algorithms``."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[3] / "benchmarks" / "algorithms"


@pytest.fixture
def goals(monkeypatch):
    monkeypatch.syspath_prepend(str(FOLDER))
    import algorithm_goals

    return algorithm_goals


def test_script_of_every_goal_exists(goals):
    for goal in goals.GOALS:
        assert (FOLDER / goal.run[0]).is_file()


def test_table_reports_met_missed_and_unmeasured_goals(goals, monkeypatch, capsys, tmp_path):
    script = tmp_path / "measure.py"
    script.write_text(
        "import pathlib, sys\n"
        'pathlib.Path(sys.argv[-1]).write_text(\'{"plain_s": 6, "coded_s": 2}\')\n'
    )
    run, failing = (str(script),), (str(tmp_path / "missing.py"),)
    monkeypatch.setattr(
        goals,
        "GOALS",
        (
            goals.Goal("X1", "three times", run, 3, goals.ratio("plain_s", "coded_s")),
            goals.Goal("X1", "four times", run, 4, goals.ratio("plain_s", "coded_s")),
            goals.Goal("X2", "broken", failing, 1, goals.ratio("plain_s", "coded_s")),
        ),
    )
    monkeypatch.setattr(sys, "argv", ["algorithm_goals.py"])
    assert goals.main() == 1
    _, three, four, broken = capsys.readouterr().out.splitlines()
    assert three.split()[-3:] == ["3", "3.00", "met"]
    assert four.split()[-3:] == ["4", "3.00", "missed"]
    assert broken.endswith("not measured")

    monkeypatch.setattr(sys, "argv", ["algorithm_goals.py", "X3"])
    with pytest.raises(SystemExit):
        goals.main()
    assert "unknown row X3; valid rows: X1, X2" in capsys.readouterr().err
