"""The functions of ``horovod.torch`` that Horovod's other framework modules share."""

from __future__ import annotations

import os
from typing import Any

from hora import runtime
from hora.horovod.shims import env
from hora.launch.options.horovod_variables import translate
from hora.membership.mpi_world import has_mpi_launcher

__all__ = ["init", "mpi_threads_supported"]


def init(*args: Any, **kwargs: Any) -> None:
    """Translates the HOROVOD_* variables and calls ``hora.init``.

    HORA_* variables take precedence. Raises UsageError for an invalid value.
    """
    # Apply the settings only during this call: the script may change HOROVOD_* before another init.
    with env(**translate(os.environ).settings):
        runtime.init(*args, **kwargs)


def mpi_threads_supported() -> bool:
    """Returns whether the script can use MPI beside hora, which needs an MPI launcher."""
    return has_mpi_launcher()
