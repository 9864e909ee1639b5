"""Renders the command reference from the argument parsers of `horarun` and `hora`."""

import argparse
import contextlib
import importlib
import re
import sys
from collections.abc import Iterator
from unittest import mock

# The commands that have subcommands.
NESTED_COMMANDS = {"bench": ["bench", "bench plot"], "timeline": ["timeline merge"]}
# The groups of options that follow this one are its subsections.
ADVANCED_GROUP = "advanced options"
# The description of this group names the ignored options, which have their own section here.
HOROVOD_GROUP = "Horovod's options"


def page() -> str:
    """Returns the text of the page."""
    with mock_engine():
        return "\n\n".join(part for each in commands() for part in _command(each) if part)


def mock_engine() -> contextlib.AbstractContextManager[object]:
    """Replaces the engine with a mock, so that the parsers can be imported without a build."""
    return mock.patch.dict(sys.modules, {"hora._core": mock.MagicMock()})


def commands() -> list[str]:
    """Returns the commands of `hora`, such as "run" and "timeline merge"."""
    names = importlib.import_module("hora.cli.main")._COMMANDS
    return [each for name in names for each in NESTED_COMMANDS.get(name, [name])]


def parser_of(command: str) -> argparse.ArgumentParser:
    """Returns the parser that prints the complete help of `hora COMMAND`."""
    flag = "--help-all" if command == "run" else "--help"
    with (
        mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help,
        contextlib.suppress(SystemExit),
    ):
        importlib.import_module("hora.cli").main([*command.split(), flag])
    return print_help.call_args.args[0]


def _command(command: str) -> Iterator[str]:
    # format_help() is not used, because its output depends on Python's version and the terminal.
    parser = parser_of(command)
    yield "## `horarun`, `hora run`" if command == "run" else f"## `hora {command}`"
    if parser.usage:
        yield f"```text\n{parser.usage % {'prog': parser.prog}}\n```"
    yield _text(parser.description)
    heading = "###"
    for group in parser._action_groups:
        actions = [each for each in group._group_actions if _is_listed(each)]
        is_default_group = group in (parser._positionals, parser._optionals)
        if (actions or group.description) and not is_default_group:
            yield f"{heading} {group.title[0].upper()}{group.title[1:]}"
            if group.title != HOROVOD_GROUP:
                yield _text(group.description)
        if group.title == ADVANCED_GROUP:
            heading = "####"
        yield "\n".join(_option(parser, action) for action in actions)
    if command == "run":
        yield from _ignored_flags()
        yield "### Environment, output and exit status"
    yield _text(parser.epilog)


def _is_listed(action: argparse.Action) -> bool:
    return action.help not in (None, argparse.SUPPRESS) and "--help" not in action.option_strings


def _option(parser: argparse.ArgumentParser, action: argparse.Action) -> str:
    choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else None
    value = "" if action.nargs == 0 else action.metavar or choices or action.dest.upper()
    spelling = f"{', '.join(action.option_strings)} {value}".strip()
    lines = (action.help % {**vars(action), "prog": parser.prog}).splitlines()
    if len(lines) > 1:  # one line for each choice
        lines = ["`{}`: {}".format(*line.split(maxsplit=1)) for line in lines]
    return f"- `{spelling}`: {_escaped('; '.join(lines))}"


def _ignored_flags() -> Iterator[str]:
    flags = importlib.import_module("hora.launch.options.flags").IGNORED_FLAGS
    yield "#### Ignored options of Horovod"
    yield "\n".join(f"- `{', '.join(each.flags)}`: {_escaped(each.reason)}" for each in flags)


def _text(text: str | None) -> str:
    """Returns a description as Markdown. A paragraph with indented lines keeps its layout."""
    return "\n\n".join(
        f"```text\n{paragraph}\n```" if re.search("^ ", paragraph, re.M) else _escaped(paragraph)
        for paragraph in (text or "").strip().split("\n\n")
    )


def _escaped(text: str) -> str:
    text = re.sub(r"\[(HORA_\w+)\]", r"[`\1`]", text)
    return text.replace("<", "&lt;").replace("*", r"\*")
