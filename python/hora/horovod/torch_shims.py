"""The ``init`` of ``horovod.torch``, which Horovod's other framework modules share."""

from __future__ import annotations

import os
from typing import Any

from hora import runtime
from hora.horovod.shims import env
from hora.launch.options.horovod_variables import translate

__all__ = ["init"]


def init(*args: Any, **kwargs: Any) -> None:
    """Translates the HOROVOD_* variables and calls ``hora.init``.

    HORA_* variables take precedence. Raises UsageError for an invalid value.
    """
    # Apply the settings only during this call: the script may change HOROVOD_* before another init.
    with env(**translate(os.environ).settings):
        runtime.init(*args, **kwargs)
