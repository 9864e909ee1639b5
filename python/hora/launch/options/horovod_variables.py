"""HOROVOD_* variables in terms of HORA_*: the table, and how it is applied."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hora.config.env_vars import horovod_parser
from hora.config.horovod_env_vars import COUNTERPARTS
from hora.config.parsers import STALL_CHECKS_DISABLED, ValueParser, switch
from hora.errors import UsageError

# Where Horovod's results differ from hora's on purpose, its scripts get Horovod's.
HOROVOD_DEFAULTS: Mapping[str, str] = {
    "HORA_JOIN_DIVIDES_BY_SIZE": "1",
    "HORA_STALL_ABORT_SECONDS": "0",  # a rank may work alone for as long as it likes
}

# What these ask for is always so: sets can be made at any time, log lines carry no time. The rest
# is set by the launcher, for its ranks.
PLACE = ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE", "CROSS_RANK", "CROSS_SIZE", "HOSTNAME")
FULFILLED = ("DYNAMIC_PROCESS_SETS", "LOG_HIDE_TIME", *PLACE)

# Read when Horovod is compiled, and by nothing that runs.
_BUILD = (
    "WITH_", "WITHOUT_", "GPU", "CUDA_HOME", "ROCM_HOME", "NCCL_HOME", "NCCL_INCLUDE", "NCCL_LIB",
    "NCCL_LINK", "NVTX_INCLUDE", "BUILD_", "CMAKE", "DEBUG", "SKIP_COMPILE", "LOCAL_VERSION",
    "ALLOW_MIXED_GPU_IMPL",
)  # fmt: skip
_PREFIX = "HOROVOD_"

# On PYTHONPATH, it makes ``import horovod`` mean hora.
ALIAS_FOLDER = Path(__file__).parents[2] / "horovod" / "path"


@dataclass(frozen=True)
class Translation:
    """``settings`` to add to the environment; ``unmatched`` variables that mean nothing here."""

    settings: dict[str, str]
    unmatched: list[str]


def translate(environ: Mapping[str, str]) -> Translation:
    """Reads every HOROVOD_* variable that is set and not empty; a HORA_* one that is set wins.

    Raises UsageError naming the variable and its value when that means nothing.
    """
    found = dict(HOROVOD_DEFAULTS)
    unmatched = []
    for name in sorted(environ):
        key = name.removeprefix(_PREFIX)
        if key == name or not environ[name].strip():
            continue
        if key in COUNTERPARTS:
            found[COUNTERPARTS[key]] = _value(name, environ[name], horovod_parser(key))
        elif key == "STALL_CHECK_DISABLE":
            continue  # below, because it wins over the times
        elif key not in FULFILLED and not key.startswith(_BUILD):
            unmatched.append(name)
    off = f"{_PREFIX}STALL_CHECK_DISABLE"
    if environ.get(off, "").strip() and _value(off, environ[off], switch) == "1":
        found.update(STALL_CHECKS_DISABLED)
    return Translation({k: v for k, v in found.items() if not environ.get(k)}, unmatched)


def _value(name: str, word: str, read: ValueParser) -> str:
    try:
        return read(word)
    except ValueError as error:
        raise UsageError(f"{name}: {error}") from None
