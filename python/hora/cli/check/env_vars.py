"""Checks the HORA_* environment variables for invalid values and misspelled names."""

from __future__ import annotations

from collections.abc import Mapping

from hora.cli.check.components import Finding
from hora.config.env_vars import VARIABLES, suggest_variable
from hora.errors import HoraError
from hora.probes.plugins import is_usable

_NON_FATAL = ("HORA_AUTOTUNE_LOG",)  # If the file cannot be written, a job only warns.


def setting_findings(environ: Mapping[str, str]) -> list[Finding]:
    """Checks each non-empty HORA_* variable. An invalid value fails; an unknown name warns."""
    variables = {name: value.strip() for name, value in environ.items() if name.startswith("HORA_")}
    return [_finding(name, value) for name, value in sorted(variables.items()) if value]


def _finding(name: str, value: str) -> Finding:
    if name not in VARIABLES:
        detail = f"{value!r}: unknown variable{suggest_variable(name)}"
        return Finding(name, name, "warning", detail, f"unset {name}")
    try:
        value = VARIABLES[name].check_on_host(VARIABLES[name].read(value))
    except (ValueError, HoraError) as error:
        state = "warning" if name in _NON_FATAL else "failed"
        return Finding(name, name, state, str(error), f"correct it, or unset {name}")
    library = value.removeprefix("flat-")
    if name == "HORA_BACKEND" and library != "tcp" and not is_usable(library):
        # A single-host job needs the plugin only for the flat-* backends.
        state = "failed" if value.startswith("flat-") else "warning"
        detail = f"{value}: its plugin cannot be used here"
        return Finding(
            name, name, state, detail, "install the plugin (see 'Built'), or unset HORA_BACKEND"
        )
    return Finding(name, name, "ok", value)
