"""The ``hora`` command and its subcommands."""

from hora.cli.main import main

__all__ = ["main"]
