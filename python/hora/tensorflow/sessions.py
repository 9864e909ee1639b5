"""The parts of Horovod's API that exist only for TensorFlow 1 sessions. Each raises an error."""

from __future__ import annotations

from typing import NoReturn

from hora.frameworks.tensorflow.errors import session_error

__all__ = ["BroadcastGlobalVariablesHook", "broadcast_global_variables"]


def broadcast_global_variables(root_rank: int) -> NoReturn:
    """Raises ``UsageError``. Use ``broadcast_variables``."""
    raise session_error(f"broadcast_global_variables({root_rank})")


class BroadcastGlobalVariablesHook:
    """Raises ``UsageError`` when it is created. Use ``broadcast_variables``."""

    def __init__(self, root_rank: int, device: str = "") -> None:
        del device
        raise session_error(f"BroadcastGlobalVariablesHook({root_rank})")
