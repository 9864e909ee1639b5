"""Translation of HOROVOD_* environment variables to HORA_* variables."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hora.config.env_vars import horovod_parser
from hora.config.horovod_env_vars import COUNTERPARTS
from hora.config.parsers import STALL_CHECKS_DISABLED, switch
from hora.errors import UsageError, reraising

# Defaults that restore Horovod's behavior where hora deliberately differs.
HOROVOD_DEFAULTS: Mapping[str, str] = {
    "HORA_GPU_ASYNC_COMPLETION": "0",
    "HORA_JOIN_DIVIDES_BY_SIZE": "1",
    "HORA_STALL_ABORT_SECONDS": "0",  # a rank may work without its peers for any length of time
}

# The launcher sets the topology variables (PLACE). The other two variables in FULFILLED request
# hora's fixed behavior: process sets can be added at any time, and log lines have no timestamp.
PLACE = ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE", "CROSS_RANK", "CROSS_SIZE", "HOSTNAME")
FULFILLED = ("DYNAMIC_PROCESS_SETS", "LOG_HIDE_TIME", *PLACE)

# Prefixes of the variables that Horovod reads only at build time.
_BUILD = (
    "WITH_", "WITHOUT_", "GPU", "CUDA_HOME", "ROCM_HOME", "NCCL_HOME", "NCCL_INCLUDE", "NCCL_LIB",
    "NCCL_LINK", "NVTX_INCLUDE", "BUILD_", "CMAKE", "DEBUG", "SKIP_COMPILE", "LOCAL_VERSION",
    "ALLOW_MIXED_GPU_IMPL",
)  # fmt: skip
_PREFIX = "HOROVOD_"

# With this directory on PYTHONPATH, ``import horovod`` imports hora.
ALIAS_FOLDER = Path(__file__).parents[2] / "horovod" / "path"


def python_path_with_alias(environ: Mapping[str, str]) -> str:
    """Returns the PYTHONPATH with which ``import horovod`` imports hora in a child process."""
    return os.pathsep.join(filter(None, [str(ALIAS_FOLDER), environ.get("PYTHONPATH")]))


def enable_alias() -> None:
    """Makes ``import horovod`` import hora in this process, even if Horovod is installed."""
    if sys.path[:1] != [str(ALIAS_FOLDER)]:
        sys.path.insert(0, str(ALIAS_FOLDER))


@dataclass(frozen=True)
class Translation:
    """The ``settings`` to add to the environment, and the variables without a counterpart."""

    settings: dict[str, str]
    unmatched: list[str]


def translate(environ: Mapping[str, str]) -> Translation:
    """Translates every non-empty HOROVOD_* variable. A HORA_* variable that is set has priority.

    Raises UsageError with the variable's name and value if the value is invalid.
    """
    settings = dict(HOROVOD_DEFAULTS)
    unmatched = []
    for name in sorted(environ):
        key = name.removeprefix(_PREFIX)
        if key == name or not environ[name].strip():
            continue
        if key in COUNTERPARTS:
            with reraising(ValueError, UsageError, f"{name}: "):
                settings[COUNTERPARTS[key]] = horovod_parser(key)(environ[name])
        elif key == "STALL_CHECK_DISABLE":
            continue  # handled below, because it overrides the timeouts
        elif key not in FULFILLED and not key.startswith(_BUILD):
            unmatched.append(name)
    off = f"{_PREFIX}STALL_CHECK_DISABLE"
    with reraising(ValueError, UsageError, f"{off}: "):
        if environ.get(off, "").strip() and switch(environ[off]) == "1":
            settings.update(STALL_CHECKS_DISABLED)
    return Translation({k: v for k, v in settings.items() if not environ.get(k)}, unmatched)


def horovod_settings(environ: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Returns the HORA_* settings of ``--horovod``, and any warnings. Raises UsageError."""
    translation = translate(environ)
    names = ", ".join(translation.unmatched)
    warning = f"these variables of Horovod have no effect in hora: {names}"
    return translation.settings, [warning] if names else []
