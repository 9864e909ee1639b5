"""Detects whether the handles of actors have outlived their Ray job."""

from __future__ import annotations

import ray


class Connection:
    """The Ray job to which this process is connected when the object is created."""

    def __init__(self) -> None:
        context = ray.get_runtime_context()
        self._job = context.get_job_id()
        self._node = context.get_node_id()

    def is_open(self) -> bool:
        """Returns False after ``ray.shutdown()``, which has killed the job's actors.

        Ray then rejects their handles, or starts a new cluster for a call that uses one.
        """
        if not ray.is_initialized():
            return False
        context = ray.get_runtime_context()
        # Each cluster numbers its jobs from 1, but the ID of a node is unique.
        return context.get_job_id() == self._job and (
            context.get_node_id() == self._node
            or any(node["NodeID"] == self._node for node in ray.nodes())
        )
