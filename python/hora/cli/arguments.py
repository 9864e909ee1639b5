"""The argument parser of the ``hora`` commands."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from hora.config.parsers import did_you_mean

_OPTION = re.compile(r"--?[A-Za-z]\S*")


class ArgumentParser(argparse.ArgumentParser):
    """Rejects an unknown option with a suggestion, before that option causes other errors."""

    other_options: Collection[str] = ()  # options that the command passes on to another parser

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        """Parses the arguments, or exits with status 2."""
        argv = list(sys.argv[1:] if args is None else args)
        if name := self._first_unknown_option(argv):
            known = [*self._option_string_actions, *self.other_options]
            self.error(f"unknown option {name}{did_you_mean(name, known)}")
        return super().parse_known_args(argv, namespace)

    def fail(self, error: object) -> int:
        """Prints an error that is not a usage error, and returns the exit status 1."""
        print(f"{self.prog}: {error}", file=sys.stderr)
        return 1

    def _first_unknown_option(self, argv: Sequence[str]) -> str | None:
        # The arguments after the name of a command or subcommand belong to that command.
        has_command = any(a.nargs in (argparse.REMAINDER, argparse.PARSER) for a in self._actions)
        is_value = False
        for argument in argv:
            name, equals, _ = argument.partition("=")
            if argument == "--" or self._is_other_option(name):
                break
            if not _OPTION.fullmatch(name):
                if has_command and not is_value:
                    break
                is_value = False
            elif action := self._action_of(name):
                has_value = equals or (name[1] != "-" and name not in action.option_strings)
                is_value = action.nargs != 0 and not has_value
            else:
                return name
        return None

    def _is_other_option(self, name: str) -> bool:
        is_own = name in self._option_string_actions
        return not is_own and name.replace("_", "-") in self.other_options

    def _action_of(self, name: str) -> argparse.Action | None:
        """Returns the action of an option, which may be abbreviated or, as in -n4, have a value."""
        actions = self._option_string_actions
        if name in actions:
            return actions[name]
        if not name.startswith("--") and name[:2] in actions:
            return actions[name[:2]]
        abbreviated = (action for option, action in actions.items() if option.startswith(name))
        return next(abbreviated, None) if self.allow_abbrev else None
