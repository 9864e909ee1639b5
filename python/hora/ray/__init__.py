"""Functions on ranks that are Ray's actors: ``hora.ray.run(train, num_proc=4)``.

For Ray Train, hora is a backend of ``torch.distributed``: ``TorchConfig(backend="hora")``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hora.errors import UsageError
from hora.integrations.cluster_task import ClusterTask, RendezvousHost, first_cause, assign_ranks_by_host

__all__ = ["RayExecutor", "run"]

_WISHES = {"PACK": "DEFAULT", "SPREAD": "SPREAD"}  # what Ray calls them for single actors


class _Rank:
    """An actor."""

    _meeting: RendezvousHost | None = None

    def address(self) -> str:
        """Of its node."""
        import ray

        return str(ray.util.get_node_ip_address())

    def host(self, key: str, hosts: Sequence[str]) -> Mapping[str, str]:
        """Has the ranks of the next call meet here; returns what they have to know."""
        if self._meeting:
            self._meeting.close()
        self._meeting = RendezvousHost(key, hosts)
        return self._meeting.variables

    def call(self, call: ClusterTask, rank: int, meeting: Mapping[str, str]) -> Any:
        """Returns the function's result on this rank."""
        return call.as_rank(rank, meeting)


class RayExecutor:
    """Keeps ``num_workers`` actors, which may be called again and again; a context manager.

    ``strategy`` says how the placement group spreads them: PACK on few nodes, SPREAD on many, or
    STRICT_PACK, STRICT_SPREAD.

    With ``min_workers`` the job is elastic: where ``hvd.elastic.run`` decorates what the function
    trains with, it outlives actors and nodes that are lost. The others go on as long as there are
    so many. Ray is asked for another actor at once, which joins them at a commit. Then there is no
    placement group; PACK and SPREAD are wishes.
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
        if min_workers is not None and strategy not in _WISHES:
            raise UsageError(f"strategy={strategy!r}: with min_workers it is PACK or SPREAD")
        self._bundles = [{"CPU": cpus_per_worker, "GPU": gpus_per_worker}] * num_workers
        self._strategy = strategy
        self._least = min_workers
        self._elastic: Any = None  # who has the actors then
        self._group: Any = None
        self._actors: list[Any] = []  # in rank order
        self._hosts: list[str] = []  # of theirs

    def start(self) -> None:
        """Blocks until Ray has room for all of them, or for ``min_workers``."""
        import ray
        from ray.util.placement_group import placement_group
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        from hora.ray.resources import wait_for_resources

        of_each = self._bundles[0]
        if self._least is not None:
            from hora.ray.elastic import ElasticWorkers

            options = {
                "num_cpus": of_each["CPU"], "num_gpus": of_each["GPU"],
                "scheduling_strategy": _WISHES[self._strategy],
            }  # fmt: skip
            self._elastic = ElasticWorkers(options, len(self._bundles), self._least)
            self._elastic.start()
            return
        self._group = placement_group(self._bundles, strategy=self._strategy)
        room = self._group.ready()
        wait_for_resources([room], 1, of_each, len(self._bundles), self._strategy)
        ray.get(room)
        actor = ray.remote(_Rank)
        actors = [
            actor.options(
                num_cpus=bundle["CPU"], num_gpus=bundle["GPU"],
                scheduling_strategy=PlacementGroupSchedulingStrategy(
                    self._group, placement_group_bundle_index=place
                ),
            ).remote()
            for place, bundle in enumerate(self._bundles)
        ]  # fmt: skip
        self._hosts = ray.get([one.address.remote() for one in actors])
        ranks = assign_ranks_by_host(self._hosts)
        self._actors = [actors[ranks.index(rank)] for rank in range(len(actors))]

    def run(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> list[Any]:
        """Calls the function on every rank, and returns the results; raises what a rank raises."""
        import ray

        if not (self._actors or self._elastic):
            raise UsageError("RayExecutor.run() needs actors: call start() first")
        call = ClusterTask.of(fn, args, kwargs or {}, len(self._bundles))
        if self._elastic:
            return list(self._elastic.run(call))
        meeting = ray.get(self._actors[0].host.remote(call.key, self._hosts))
        results, errors = [], []
        for result in [
            actor.call.remote(call, rank, meeting) for rank, actor in enumerate(self._actors)
        ]:
            try:
                results.append(ray.get(result))
            except ray.exceptions.RayError as error:
                errors.append(error)
        if errors:
            raise first_cause(errors)
        return results

    def shutdown(self) -> None:
        """Ends the actors."""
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
        except BaseException:  # Ctrl-C, while it waits for room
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
