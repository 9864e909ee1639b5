"""``--config-file``: a YAML file in horovodrun's sections, or with the flags' own names.

    params: {fusion_threshold_mb: 64, cache_capacity: 2048}
    timeline: {filename: trace.json}
    start-timeout: 120

Everything becomes a flag, so that a value is checked in one place and its error is the flag's,
with the file and the line in front.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from hora._internal.text_decoding import UNKNOWN, read_text
from hora.config.parsers import did_you_mean
from hora.errors import UsageError
from hora.launch.options.flags import switch_argv

_PARAMS = (
    "fusion_threshold_mb", "cycle_time_ms", "cache_capacity", "hierarchical_allreduce",
    "hierarchical_allgather", "torus_allreduce",
)  # fmt: skip
_AUTOTUNE = (
    "enabled", "log_file", "warmup_samples", "steps_per_sample", "bayes_opt_max_samples",
    "gaussian_process_noise",
)  # fmt: skip
_LIBRARY = ("mpi_threads_disable", "num_nccl_streams", "thread_affinity", "gloo_timeout_seconds")
# Section → (what its keys' flags start with, its keys).
_SECTIONS: Mapping[str, tuple[str, tuple[str, ...]]] = {
    "params": ("--", _PARAMS),
    "autotune": ("--autotune-", _AUTOTUNE),
    "timeline": ("--timeline-", ("filename", "mark_cycles")),
    "stall_check": (
        "--stall-check-",
        ("enabled", "warning_time_seconds", "shutdown_time_seconds"),
    ),
    "library_options": ("--", _LIBRARY),
    "logging": ("--log-", ("level", "with_timestamp", "hide_timestamp")),
}
_CONTROLLERS = ("gloo", "mpi", "jsrun")
# Values with commas between them, which may be written as a list.
_COMMAS = ("--hosts", "--network-interfaces", "--network-interface", "--preload")
_NULL = "tag:yaml.org,2002:null"


class _ConfigError(Exception):
    """What is wrong at a place in the file."""

    def __init__(self, node: Any, message: str) -> None:
        super().__init__(message)
        self.line = node.start_mark.line + 1


def config_argv(
    path: str,
    options: Mapping[str, int],
    destinations: Mapping[str, str],
    check: Callable[[list[str]], object],
) -> list[str]:
    """Returns the file as command-line words.

    ``options`` holds every spelling and its number of values, ``destinations`` what those that have
    one value set, which only one key may do; ``check`` parses one flag's words and
    raises UsageError. Raises UsageError naming the file and the line.
    """
    yaml: Any = importlib.import_module("yaml")
    try:
        text = read_text(Path(path), with_unknown=True)
        root = yaml.compose(text, Loader=yaml.SafeLoader)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"--config-file {path}: {reason}") from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"{path}:{mark.line + 1}" if mark else path
        problem = str(getattr(error, "problem", error))
        raise UsageError(f"{where}: not YAML: {problem}{_advice(problem)}") from None
    words: list[str] = []
    seen: dict[str, str] = {}
    try:
        for flag, key, value in _flags(root, options):
            first = seen.setdefault(destinations.get(flag, flag), _text(key))
            if flag in destinations and first != _text(key):
                raise _ConfigError(key, f"{_text(key)} sets the same as {first}: keep one of them")
            flag_words = _with_value(flag, value, options)
            try:
                check(flag_words)
            except UsageError as error:
                raise _ConfigError(key, str(error)) from None
            words += flag_words
    except _ConfigError as error:
        raise UsageError(f"{path}:{error.line}: {error}") from None
    return words


def _advice(problem: str) -> str:
    """What people most often have typed where YAML finds such a problem."""
    if "'\\t'" in problem:
        return "; put spaces in place of tabs"
    if "mapping values" in problem:
        return "; is a line above a title? Put # before it"
    return ""


def _flags(root: Any, options: Mapping[str, int]) -> Iterator[tuple[str, Any, Any]]:
    """Every setting as (flag, key node, value node)."""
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
            raise _ConfigError(key, f"{name} is there twice")
        seen.add(bare)
    return list(node.value)


def _name(key: Any) -> str:
    """Of a setting; some editors begin a line with a capital letter."""
    name = _text(key)
    return name.lower() if name.isupper() or name.istitle() else name


def _is_empty(node: Any) -> bool:
    return bool(node.tag == _NULL) or node.value == ""


def _with_value(flag: str, value: Any, options: Mapping[str, int]) -> list[str]:
    """The words that give ``flag`` the value: text as it is written in the file."""
    if value is None:
        return [flag]
    if options[flag] == 0:
        try:
            return switch_argv(flag, _text(value), options)
        except ValueError as error:
            raise _ConfigError(value, f"{flag[2:]}: {error}") from None
    if type(value).__name__ == "SequenceNode":
        texts = [_text(item) for item in value.value]
        if flag in _COMMAS:
            return [f"{flag}={','.join(texts)}"]
        return [flag, *texts] if options[flag] > 1 else [f"{flag}={text}" for text in texts]
    return [f"{flag}={_text(value)}"]


def _text(node: Any) -> str:
    if not isinstance(node.value, str):
        raise _ConfigError(node, "expected a single value")
    if UNKNOWN in node.value:
        raise _ConfigError(node, f"{node.value!r} is in an unknown encoding: save the file as UTF-8")
    return node.value
