"""The HORA_* variables that are set: values without sense, and what misspelt names should be."""

from __future__ import annotations

from collections.abc import Mapping

from hora.cli.check.components import Finding
from hora.config.env_vars import VARIABLES, suggest_variable
from hora.probes.plugins import is_usable

__all__ = ["setting_findings"]

_DISPENSABLE = ("HORA_AUTOTUNE_LOG",)  # without the file, a job only warns


def setting_findings(environ: Mapping[str, str]) -> list[Finding]:
    """One for each HORA_* variable that says something.

    A value without sense fails, an unknown name only warns.
    """
    given = {name: value.strip() for name, value in environ.items() if name.startswith("HORA_")}
    return [_finding(name, value) for name, value in sorted(given.items()) if value]


def _finding(name: str, value: str) -> Finding:
    if name not in VARIABLES:
        what = f"{value!r}: hora has no such variable{suggest_variable(name)}"
        return Finding(name, name, "warning", what, f"unset {name}")
    advice = f"correct it, or unset {name}"
    try:
        value = VARIABLES[name].read(value)
    except ValueError as error:
        return Finding(name, name, "failed", str(error), advice)
    try:
        value = VARIABLES[name].check_on_host(value)
    except ValueError as error:
        state = "warning" if name in _DISPENSABLE else "failed"
        return Finding(name, name, state, str(error), advice)
    if name == "HORA_BACKEND" and not _has_backend(value):
        state = "failed" if value.startswith("flat-") else "warning"  # one host needs no other
        what = f"{value}: its plugin cannot be used here"
        return Finding(name, name, state, what, "install what 'Built' names, or unset HORA_BACKEND")
    return Finding(name, name, "ok", value)


def _has_backend(value: str) -> bool:
    library = value.removeprefix("flat-")
    return library == "tcp" or is_usable(library)
