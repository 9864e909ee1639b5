"""The variables that remote ranks get as defaults: a host that sets one itself keeps its value.

They are the settings of frameworks and, with ``--horovod``, all that horovodrun passes on. A value
may be a secret, so it never appears in a command line or a message.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, MutableMapping

from hora._internal.message_text import escape
from hora.launch.ranks.environment import forwarded_environment, without_outer_launcher
from hora.membership.store import ADVERTISE_ADDRESS, RACK

_IGNORED_BY_HOROVOD = re.compile(r"BASH_FUNC_|OLDPWD|.*CUDA_VISIBLE_DEVICES|_HOROVOD_SECRET_KEY")
# These variables describe the launcher's host or login session, and would be wrong elsewhere.
_OF_THIS_HOST = re.compile(
    rf"{ADVERTISE_ADDRESS}|{RACK}|SLURM_TOPOLOGY_ADDR(_PATTERN)?|SLURMD_NODENAME|HOSTNAME|HOST"
    r"|SSH_(CLIENT|CONNECTION|TTY|AUTH_SOCK|AGENT_PID)|XDG_(RUNTIME_DIR|SESSION_\w+)"
    r"|DBUS_SESSION_BUS_ADDRESS|DISPLAY|PWD|SHLVL|_"
)
_FRAMEWORK_PREFIXES = ("KERAS_", "JAX_", "XLA_", "TF_")
_OF_ONE_TASK = re.compile(
    r"TF_CONFIG|JAX_(PROCESS_ID|LOCAL_DEVICE_IDS|\w+_VISIBLE_DEVICES|(SLICE|PARTITION)_INDEX"
    r"|COORDINATOR_BIND_ADDRESS)"
)
# Terraform shares TensorFlow's prefix, and keeps credentials in these variables.
_OF_TERRAFORM = re.compile(r"TF_(VAR|TOKEN|API|HTTP|CLI|CLOUD)_")
# Every login or job step sets these variables, so a different value needs no warning.
_SET_BY_SESSION = re.compile(r"HOME|USER|LOGNAME|SHELL|MAIL|TERM|LS_COLORS|(SLURMD?|SRUN)_\w+")
# Open MPI's -x overrides the value of a remote host, so a default is sent under another name.
_DEFAULT_PREFIX = "_HORA_DEFAULT_"


def exported_variables(
    environ: Mapping[str, str], settings: Mapping[str, str], horovod: bool
) -> dict[str, str]:
    """Returns the defaults in ``environ`` that are neither ``settings`` nor always forwarded."""
    forwarded = forwarded_environment(environ)
    return {
        name: value
        for name, value in without_outer_launcher(environ).items()
        if (horovod or _is_framework_setting(name))
        and name not in forwarded
        and name not in settings
        and not _IGNORED_BY_HOROVOD.match(name)
        and not _OF_THIS_HOST.fullmatch(name)
    }


def _is_framework_setting(name: str) -> bool:
    is_excluded = _OF_ONE_TASK.fullmatch(name) or _OF_TERRAFORM.match(name)
    return name.startswith(_FRAMEWORK_PREFIXES) and not is_excluded


def describe_conflicts(exported: Mapping[str, str], own: Mapping[str, str]) -> list[str]:
    """Returns a warning if a host's ``own`` environment overrides an ``exported`` value."""
    names = sorted(
        name
        for name, value in exported.items()
        if own.get(name, value) != value and not _SET_BY_SESSION.fullmatch(name)
    )
    if not names:
        return []
    return [
        f"the ranks there keep their host's own value of {escape(', '.join(names))}, which differs "
        "from horarun's. To use horarun's value, pass -x NAME"
    ]


def encode_defaults(exported: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that carry ``exported`` through mpirun to ``take_defaults``."""
    return {_DEFAULT_PREFIX + name: value for name, value in exported.items()}


def take_defaults(environ: MutableMapping[str, str]) -> dict[str, str]:
    """Removes the result of ``encode_defaults`` from ``environ``, and returns its argument."""
    names = [name for name in environ if name.startswith(_DEFAULT_PREFIX)]
    return {name.removeprefix(_DEFAULT_PREFIX): environ.pop(name) for name in names}
