"""The pod templates in the manifests of ``hora kubernetes``."""

from __future__ import annotations

from typing import Any


def pod_templates(job: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the pod templates of a Job, a PyTorchJob or an MPIJob."""
    spec = job["spec"]
    parts = spec.get("pytorchReplicaSpecs") or spec.get("mpiReplicaSpecs") or {"": spec}
    return [part["template"] for part in parts.values()]
