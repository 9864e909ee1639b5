"""Suggestions for the mistyped options of the ``hora`` commands."""

from __future__ import annotations

import argparse

import pytest
from hora.cli.arguments import ArgumentParser
from hora.cli.main import main


@pytest.mark.parametrize(
    ("command", "suggestion"),
    [
        ("check --jsno", "--json"),
        ("status --wacth", "--watch"),
        ("env --varaibles", "--variables"),
        ("test --secnods 3", "--seconds"),
        ("test --bakend gloo", "--backend"),
        ("bench --pers", "--peers"),
        ("bench plot log --outptu=a.png", "--output"),
        ("timeline merge --hlep", "--help"),
        ("server --lisen :0", "--listen"),
        ("kubernetes --memroy 2Gi -np 2 --image a python", "--memory"),
        ("kubernetes -np 2 -image a python", "--image"),
    ],
)
def test_a_mistyped_option_gets_a_suggestion(
    command: str, suggestion: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(command.split())
    typed = next(word for word in command.split() if word[0] == "-" and word != "-np")
    expected = f"unknown option {typed.partition('=')[0]}: did you mean {suggestion}?"
    assert expected in capsys.readouterr().err


def test_a_mistyped_option_of_hora_itself(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--verison"]) == 2
    assert "did you mean --version?" in capsys.readouterr().err


@pytest.mark.parametrize("options", ["-n4", "-n -4", "--num 4", "--number=4", "-n 4 --"])
def test_valid_spellings_and_the_options_of_a_command_are_accepted(options: str) -> None:
    parser = ArgumentParser()
    parser.add_argument("-n", "--number", type=int)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    args = parser.parse_args([*options.split(), "train.py", "--lr", "1"])
    assert (abs(args.number), args.command[-3:]) == (4, ["train.py", "--lr", "1"])
