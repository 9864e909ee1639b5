#!/usr/bin/env python3
"""Generates the reference: the API pages, the command page, and the files of write_variables.py.

It reads the sources in python/ and needs no build. With --check, it writes nothing, prints the
files that are out of date, and exits with status 1 if there are any.

Usage: tools/write_reference.py [--check]
"""

import sys
from pathlib import Path

import reference_api
import reference_commands
import write_variables
from write_variables import ROOT

TEMPLATE = "# {}\n\n<!-- Written by tools/write_reference.py from {}. -->\n\n{}\n"


def files() -> dict[Path, str]:
    """Returns the text of each generated file."""
    folder = ROOT / "docs" / "reference"
    commands = TEMPLATE.format("Commands", "the argument parsers", reference_commands.page())
    api = {
        folder / f"{stem}.md": TEMPLATE.format(title, "the docstrings", text)
        for stem, (title, text) in reference_api.pages(ROOT / "python").items()
    }
    return write_variables.files() | api | {folder / "commands.md": commands}


if __name__ == "__main__":
    sys.exit(write_variables.update(files(), check="--check" in sys.argv))
