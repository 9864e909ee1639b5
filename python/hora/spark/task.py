"""Information about the Spark task in which a rank runs."""

from __future__ import annotations

__all__ = ["get_available_devices"]


def get_available_devices() -> list[str]:
    """Returns the addresses of the GPUs that Spark has assigned to this task, if any."""
    from pyspark import TaskContext

    context = TaskContext.get()
    gpus = context.resources().get("gpu") if context else None
    return list(gpus.addresses) if gpus else []
