"""Tells a program that asks for hora why the installed PyTorch does not support it.

Reason: hora learns this during ``import torch``, which must not fail, and which also runs in
launchers and data loader workers. These patches use only public names.
PyTorch versions: those before 2.11, and those that lack a name in ``private_names``.
"""

from __future__ import annotations

import functools
import os
import re
import sys
from typing import Any

from hora.config.env_vars import REPLACE_GLOO, get_value
from hora.errors import UsageError
from hora.torch_patches.gloo_switch import log_once


@functools.cache
def warn_on_first_gloo_group(reason: str) -> None:
    """Makes rank 0 print one warning when it creates a Gloo group despite ``HORA_REPLACE_GLOO``."""
    dist: Any = sys.modules["torch.distributed"]
    if not dist.is_gloo_available():
        return
    initialize = dist.ProcessGroupGloo.__init__

    def initialize_and_warn(self: Any, *args: Any, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        rank = dist.get_rank() if dist.is_initialized() else self.rank()
        if rank == 0 and asks_to_replace_gloo():
            log_once(f"all process groups stay on Gloo because {reason}")

    dist.ProcessGroupGloo.__init__ = initialize_and_warn


def asks_to_replace_gloo() -> bool:
    """Returns whether ``HORA_REPLACE_GLOO`` is on."""
    return get_value(REPLACE_GLOO, os.environ) == "1"


@functools.cache
def reject_backend_name(reason: str) -> None:
    """Makes the backend name "hora" raise ``UsageError``, after its registration has failed."""
    backends: Any = sys.modules["torch.distributed"].Backend
    parse = backends.__new__

    @functools.wraps(parse)
    def parse_unless_hora(cls: type, name: Any, *args: Any, **kwargs: Any) -> Any:
        if "hora" in re.split("[:,]", str(name).lower()):
            raise UsageError(reason)
        return parse(cls, name, *args, **kwargs)

    backends.__new__ = staticmethod(parse_unless_hora)
