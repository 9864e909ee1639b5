"""Host discovery for elastic Ray jobs: the nodes of the cluster, and the ranks that fit on each."""

from __future__ import annotations

import random
import time

from hora.errors import UsageError

__all__ = ["RayHostDiscovery", "TestDiscovery"]


class RayHostDiscovery:
    """Offers all live nodes of the cluster. A slot is the capacity for one rank.

    ``cpus_per_worker`` and ``gpus_per_worker`` are the names in Horovod's ``elastic_v2``.
    """

    def __init__(
        self,
        use_gpu: bool = False,
        cpus_per_slot: float = 1,
        gpus_per_slot: float = 1,
        *,
        cpus_per_worker: float | None = None,
        gpus_per_worker: float | None = None,
    ) -> None:
        cpus = cpus_per_slot if cpus_per_worker is None else cpus_per_worker
        gpus = gpus_per_slot if gpus_per_worker is None else gpus_per_worker
        self._needs = {"CPU": cpus, "GPU": gpus if use_gpu else 0}
        if not any(self._needs.values()):
            raise UsageError("host discovery needs a positive number of CPUs or GPUs per worker")

    def find_available_hosts_and_slots(self) -> dict[str, int]:
        """Returns the number of slots by node address. Nodes without a slot are left out."""
        import ray

        hosts: dict[str, int] = {}
        for node in ray.nodes():
            has = node["Resources"]
            slots = min(int(has.get(name, 0) // need) for name, need in self._needs.items() if need)
            if node["Alive"] and slots:
                address = node["NodeManagerAddress"]
                hosts[address] = hosts.get(address, 0) + slots
        return hosts


class TestDiscovery(RayHostDiscovery):
    """Hides or restores a random node every ``change_frequency_s``, to test an elastic script.

    The number of nodes moves between ``min_hosts`` and ``max_hosts``. No node is really stopped, so
    Horovod's ``_graceful=False`` is rejected.
    """

    __test__ = False  # keeps pytest from collecting this class

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        min_hosts: int,
        max_hosts: int,
        change_frequency_s: float,
        use_gpu: bool = False,
        cpus_per_slot: float = 1,
        gpus_per_slot: float = 1,
        verbose: bool = True,
        _graceful: bool = True,
        **per_worker: float | None,
    ) -> None:
        if not _graceful:
            raise UsageError(
                "TestDiscovery does not stop nodes; run 'ray kill-random-node' instead"
            )
        super().__init__(use_gpu, cpus_per_slot, gpus_per_slot, **per_worker)
        self._min_hosts = min_hosts
        self._max_hosts = max_hosts
        self._interval_s = change_frequency_s
        self._next_change = time.monotonic() + change_frequency_s
        self._verbose = verbose
        self._hidden: set[str] = set()

    def find_available_hosts_and_slots(self) -> dict[str, int]:
        """Returns the slots of the nodes that are not hidden."""
        hosts = super().find_available_hosts_and_slots()
        self._hidden &= set(hosts)
        if time.monotonic() >= self._next_change:
            self._next_change = time.monotonic() + self._interval_s
            visible = set(hosts) - self._hidden
            choices = sorted(visible) if len(visible) > self._min_hosts else []
            choices += sorted(self._hidden) if len(visible) < self._max_hosts else []
            self._hidden ^= set(random.sample(choices, min(1, len(choices))))
            if self._verbose:
                print(f"TestDiscovery: hidden nodes: {sorted(self._hidden)}")
        return {host: slots for host, slots in hosts.items() if host not in self._hidden}
