"""``--config-file``: a YAML file with horovodrun's sections, or with flag names as keys.

    params: {fusion_threshold_mb: 64, cache_capacity: 2048}
    timeline: {filename: trace.json}
    start-timeout: 120
    env: {SEED: 1}

Every entry is converted to a flag, so that values are validated in one place. An error is the
flag's error, prefixed with the file name and the line number.
"""

from __future__ import annotations

import importlib
import os
import unicodedata
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from hora._internal.text_decoding import UNKNOWN, read_text
from hora.config.parsers import did_you_mean
from hora.errors import UsageError
from hora.launch.options.flags import switch_argv
from hora.launch.options.parser import OptionParser

_PARAMS = (
    "fusion_threshold_mb", "cycle_time_ms", "cache_capacity", "hierarchical_allreduce",
    "hierarchical_allgather", "torus_allreduce",
)  # fmt: skip
_AUTOTUNE = (
    "enabled", "log_file", "warmup_samples", "steps_per_sample", "bayes_opt_max_samples",
    "gaussian_process_noise",
)  # fmt: skip
_LIBRARY = ("mpi_threads_disable", "num_nccl_streams", "thread_affinity", "gloo_timeout_seconds")
# Maps each section to the prefix of its flags and to its keys.
_SECTIONS: Mapping[str, tuple[str, tuple[str, ...]]] = {
    "params": ("--", _PARAMS),
    "autotune": ("--autotune-", _AUTOTUNE),
    "timeline": ("--timeline-", ("filename", "mark_cycles")),
    "stall_check": ("--stall-check-", ("enabled", "warning_time_seconds", "shutdown_time_seconds")),
    "library_options": ("--", _LIBRARY),
    "logging": ("--log-", ("level", "with_timestamp", "hide_timestamp")),
}
_CONTROLLERS = ("gloo", "mpi", "jsrun")
# Flags with comma-separated values, which the file may give as a list.
_LIST_FLAGS = (
    "--hosts", "--network-interfaces", "--network-interface", "--preload", "--stdout-ranks",
)  # fmt: skip
_NULL = "tag:yaml.org,2002:null"


class _ConfigError(Exception):
    """An error at one line of the file."""

    def __init__(self, node: Any, message: str) -> None:
        super().__init__(message)
        self.line = node.start_mark.line + 1


def config_argv(path: str, parser: OptionParser) -> list[str]:
    """Returns the file's entries as command-line arguments.

    Only one key may set a single-valued option. Raises UsageError with the file name and the line.
    """
    yaml: Any = importlib.import_module("yaml")
    try:
        text = read_text(Path(path), with_unknown=True)
        root = yaml.compose(text, Loader=yaml.SafeLoader)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"--config-file {path}: {reason}") from None
    except RecursionError:
        raise UsageError(
            f"--config-file {path}: the file is nested too deeply; a setting has at most two levels"
        ) from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        location = f"{path}:{mark.line + 1}" if mark else path
        description = str(getattr(error, "problem", error))
        # The parser may notice a missing space only in a later line.
        hint = _invisible_character(text, range(1, mark.line + 2)) if mark else ""
        raise UsageError(
            f"{location}: not YAML: {description}{hint or _hint(description)}"
        ) from None
    options = parser.options()
    destinations = parser.destinations()
    argv: list[str] = []
    seen: dict[str, str] = {}
    try:
        for flag, key, value in _flags(root, options):
            first = seen.setdefault(destinations.get(flag, flag), _text(key))
            if flag in destinations and first != _text(key):
                raise _ConfigError(key, f"{_text(key)} sets the same as {first}: keep one of them")
            flag_argv = [_as_argument(each) for each in _flag_argv(flag, value, options)]
            try:
                parser.parse_args(flag_argv)
            except UsageError as error:
                raise _ConfigError(key, str(error)) from None
            argv += flag_argv
    except _ConfigError as error:
        hint = _invisible_character(text, range(error.line, error.line + 1))
        raise UsageError(f"{path}:{error.line}: {error}{hint}") from None
    return argv


def _hint(description: str) -> str:
    """Returns the likely fix for a PyYAML error. Matches text, as PyYAML has no error codes."""
    if "'\\t'" in description:
        return "; put spaces in place of tabs"
    if "mapping values" in description:
        return "; if a line above is a title, put # before it"
    return ""


def _invisible_character(text: str, numbers: range) -> str:
    """Returns a hint if these lines have an unusual space outside a comment, else ""."""
    for number, line in enumerate(text.split("\n"), 1):
        for character in line.partition("#")[0] if number in numbers else "":
            if character != " " and unicodedata.category(character) in ("Zs", "Cf"):
                return (
                    f"; line {number} has the character U+{ord(character):04X} "
                    f"({unicodedata.name(character).lower()}), as copied text may. Replace it with "
                    "an ordinary space"
                )
    return ""


def _flags(root: Any, options: Mapping[str, int]) -> Iterator[tuple[str, Any, Any]]:
    """Yields (flag, key node, value node) for every setting."""
    for key, value in _pairs(root):
        name = _name(key)
        section = name.replace("-", "_")
        if section in _SECTIONS and (_is_empty(value) or type(value).__name__ == "MappingNode"):
            yield from _section(section, value)
        elif section in _SECTIONS and f"--{name}" not in options:
            keys = ", ".join(_SECTIONS[section][1])
            raise _ConfigError(key, f"{name} is a section with the keys {keys}")
        elif name == "controller":
            kind = _text(value).lower()
            if kind not in _CONTROLLERS:
                kinds = ", ".join(_CONTROLLERS)
                raise _ConfigError(key, f"controller: {kind!r} is not one of {kinds}")
            yield f"--{kind}", key, None
        else:
            bare = name.replace("_", "-")
            flag = next((f for f in (f"--{bare}", f"-{bare}") if f in options), None)
            if flag == "--config-file":
                raise _ConfigError(key, "a configuration file cannot name another one")
            if flag is None:
                known = [*_SECTIONS, "controller", *(option.lstrip("-") for option in options)]
                raise _ConfigError(key, f"unknown key {name}{did_you_mean(name, known)}")
            if not _is_empty(value):
                yield flag, key, value


def _section(section: str, node: Any) -> Iterator[tuple[str, Any, Any]]:
    prefix, keys = _SECTIONS[section]
    for key, value in _pairs(node):
        name = _name(key).replace("-", "_")
        if name not in keys:
            hint = did_you_mean(name, keys) or f" (it has {', '.join(keys)})"
            raise _ConfigError(key, f"{section} has no key {name}{hint}")
        name = name.replace("_", "-")
        if not _is_empty(value):
            yield (prefix[:-1] if name == "enabled" else prefix + name), key, value


def _pairs(node: Any) -> list[tuple[Any, Any]]:
    if node is None or _is_empty(node):
        return []
    if type(node).__name__ != "MappingNode":
        raise _ConfigError(node, "expected lines of the form 'key: value'")
    seen: set[str] = set()
    for key, _ in node.value:
        name = _text(key)
        if (bare := name.replace("_", "-")) in seen:
            raise _ConfigError(key, f"duplicate key {name}")
        seen.add(bare)
    return list(node.value)


def _name(key: Any) -> str:
    """Returns the name of a key, undoing the capitalization that some editors apply."""
    name = _text(key)
    return name.lower() if name.isupper() or name.istitle() else name


def _is_empty(node: Any) -> bool:
    return bool(node.tag == _NULL) or node.value == ""


def _flag_argv(flag: str, value: Any, options: Mapping[str, int]) -> list[str]:
    """Returns the arguments that set ``flag`` to the value, as it is written in the file."""
    if value is None:
        return [flag]
    if options[flag] == 0:
        try:
            return switch_argv(flag, _text(value), options)
        except ValueError as error:
            raise _ConfigError(value, f"{flag[2:]}: {error}") from None
    if type(value).__name__ == "SequenceNode":
        texts = [_text(item) for item in value.value]
        if flag in _LIST_FLAGS:
            return [f"{flag}={','.join(texts)}"]
        return [flag, *texts] if options[flag] > 1 else [f"{flag}={text}" for text in texts]
    if type(value).__name__ == "MappingNode" and flag in ("-x", "--env"):
        return [f"{flag}={_assignment(*pair)}" for pair in value.value]
    return [f"{flag}={_text(value)}"]


def _assignment(key: Any, value: Any) -> str:
    """Returns NAME=VALUE for an entry of ``env``, or only NAME if it has no value."""
    if "=" in (name := _text(key)) or any(map(str.isspace, name)):
        raise _ConfigError(key, f"env: invalid name {name!r}; write NAME: VALUE")
    return name if value.tag == _NULL else f"{name}={_text(value)}"


def _as_argument(text: str) -> str:
    """Returns ``text`` as if it had been passed in UTF-8, if the locale cannot encode it."""
    try:
        os.fsencode(text)
    except UnicodeEncodeError:
        return os.fsdecode(text.encode(errors="surrogatepass"))
    return text


def _text(node: Any) -> str:
    if not isinstance(node.value, str):
        raise _ConfigError(node, "expected a single value")
    if UNKNOWN in node.value:
        raise _ConfigError(
            node, f"{node.value!r} is in an unknown encoding: save the file as UTF-8"
        )
    return node.value
