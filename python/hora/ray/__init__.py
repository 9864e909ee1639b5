"""Runs a function on ranks that are Ray actors: ``hora.ray.run(train, num_proc=4)``.

With Ray Train, use hora as a ``torch.distributed`` backend: ``TorchConfig(backend="hora")``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hora.errors import UsageError
from hora.integrations.cluster_task import ClusterTask, RendezvousHost, assign_ranks_by_host
from hora.membership.root_cause import classify_error, root_cause

__all__ = ["RayExecutor", "run"]

# The scheduling strategy of a single actor that corresponds to each placement group strategy.
_ACTOR_STRATEGIES = {"PACK": "DEFAULT", "SPREAD": "SPREAD"}


class _RankActor:
    """An actor that runs one rank of a job of fixed size."""

    _rendezvous: RendezvousHost | None = None

    def address(self) -> str:
        """Returns the address of the actor's node."""
        import ray

        return str(ray.util.get_node_ip_address())

    def open_rendezvous(self, key: str, hosts: Sequence[str]) -> Mapping[str, str]:
        """Hosts the rendezvous of the next call. Returns the variables for the ranks."""
        if self._rendezvous:
            self._rendezvous.close()
        self._rendezvous = RendezvousHost(key, hosts)
        return self._rendezvous.variables

    def call(self, task: ClusterTask, rank: int, variables: Mapping[str, str]) -> Any:
        """Runs the task's function and returns its result."""
        return task.run_as_rank(rank, variables)


class RayExecutor:
    """A reusable group of ``num_workers`` actors. It can be used as a context manager.

    ``strategy`` is the strategy of the placement group: PACK (few nodes), SPREAD (many nodes),
    STRICT_PACK or STRICT_SPREAD.

    ``min_workers`` makes the job elastic. Training inside ``hvd.elastic.run`` then survives the
    loss of actors and nodes, and continues while ``min_workers`` actors are left. A replacement is
    requested at once and joins at a commit. An elastic job has no placement group, so PACK and
    SPREAD are only preferences.
    """

    def __init__(
        self,
        num_workers: int,
        *,
        min_workers: int | None = None,
        cpus_per_worker: int = 1,
        gpus_per_worker: int = 0,
        strategy: str = "PACK",
    ) -> None:
        if min_workers is not None and not 1 <= min_workers <= num_workers:
            raise UsageError(f"min_workers={min_workers} is not a number from 1 to {num_workers}")
        if min_workers is not None and strategy not in _ACTOR_STRATEGIES:
            raise UsageError(f"strategy={strategy!r}: with min_workers it must be PACK or SPREAD")
        self._bundles = [{"CPU": cpus_per_worker, "GPU": gpus_per_worker}] * num_workers
        self._strategy = strategy
        self._min_workers = min_workers
        self._elastic: Any = None  # owns the actors of an elastic job
        self._group: Any = None
        self._actors: list[Any] = []  # in rank order
        self._hosts: list[str] = []  # the address of each actor's node

    def start(self) -> None:
        """Blocks until Ray has scheduled all actors, or ``min_workers`` of them."""
        import ray
        from ray.util.placement_group import placement_group
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        from hora.ray.resources import wait_for_resources

        per_rank = self._bundles[0]
        if self._min_workers is not None:
            from hora.ray.elastic import ElasticWorkers

            options = {
                "num_cpus": per_rank["CPU"], "num_gpus": per_rank["GPU"],
                "scheduling_strategy": _ACTOR_STRATEGIES[self._strategy],
            }  # fmt: skip
            self._elastic = ElasticWorkers(options, len(self._bundles), self._min_workers)
            self._elastic.start()
            return
        self._group = placement_group(self._bundles, strategy=self._strategy)
        ready = self._group.ready()
        wait_for_resources([ready], 1, per_rank, len(self._bundles), self._strategy)
        ray.get(ready)
        actor_class = ray.remote(_RankActor)
        actors = [
            actor_class.options(
                num_cpus=bundle["CPU"], num_gpus=bundle["GPU"],
                scheduling_strategy=PlacementGroupSchedulingStrategy(
                    self._group, placement_group_bundle_index=index
                ),
            ).remote()
            for index, bundle in enumerate(self._bundles)
        ]  # fmt: skip
        self._hosts = ray.get([actor.address.remote() for actor in actors])
        ranks = assign_ranks_by_host(self._hosts)
        self._actors = [actors[ranks.index(rank)] for rank in range(len(actors))]

    def run(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> list[Any]:
        """Calls the function on every rank and returns the results, or raises the root cause."""
        import ray

        if not (self._actors or self._elastic):
            raise UsageError("RayExecutor.run() needs actors: call start() first")
        task = ClusterTask.create(fn, args, kwargs or {}, len(self._bundles))
        if self._elastic:
            return list(self._elastic.run(task))
        variables = ray.get(self._actors[0].open_rendezvous.remote(task.key, self._hosts))
        refs = [actor.call.remote(task, rank, variables) for rank, actor in enumerate(self._actors)]
        results, failures = [], {}
        for rank, ref in enumerate(refs):
            try:
                results.append(ray.get(ref))
            except ray.exceptions.RayError as error:
                failures[error] = classify_error(error, rank)
        if failures:
            raise root_cause(failures)
        return results

    def shutdown(self) -> None:
        """Kills the actors."""
        import ray
        from ray.util.placement_group import remove_placement_group

        if self._elastic:
            self._elastic.shutdown()
        for actor in self._actors:
            ray.kill(actor)
        self._actors = []
        if self._group is not None:
            remove_placement_group(self._group)
            self._group = None

    def __enter__(self) -> RayExecutor:
        try:
            self.start()
        except BaseException:  # for example Ctrl-C during the wait for resources
            self.shutdown()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()


def run(
    fn: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_proc: int = 1,
    **options: Any,
) -> list[Any]:
    """Calls the function once on each of ``num_proc`` ranks; options are ``RayExecutor``'s."""
    with RayExecutor(num_proc, **options) as executor:
        return executor.run(fn, args, kwargs)
