"""The executors: reusable groups of Ray actors, with hora's and with Horovod's arguments."""

from __future__ import annotations

import dataclasses
import inspect
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from typing_extensions import Self

from hora.errors import UsageError
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.hash_seed import hash_seed_setting
from hora.membership.size_options import SizeOptions
from hora.ray.discovery import RayHostDiscovery
from hora.ray.job_spec import ActorSpec, Settings
from hora.ray.ray_logger import logging_to
from hora.ray_spark.cluster_task import job_variables

if TYPE_CHECKING:  # The groups import Ray, which must not be needed to import this module.
    from hora.ray.connection import Connection
    from hora.ray.elastic_group import ElasticGroup
    from hora.ray.fixed_group import FixedGroup

__all__ = ["ElasticRayExecutor", "RayExecutor"]

_Callbacks = Sequence[Callable[[Any], object]] | None


class RayExecutor:
    """A reusable group of ``num_workers`` actors. It can be used as a context manager.

    ``strategy`` is the strategy of the placement group: PACK (few nodes), SPREAD (many nodes),
    STRICT_PACK or STRICT_SPREAD. hora shuts down after each call, unless there is an executable.

    ``min_workers`` makes the job elastic. Training inside ``hvd.elastic.run`` then survives the
    loss of actors and nodes, and continues while ``min_workers`` actors are left. A replacement is
    requested at once and joins at a commit. An elastic job has no placement group, so PACK and
    SPREAD are only preferences.

    With the result of ``create_settings`` as the first argument, the constructor takes Horovod's
    arguments and returns a ``HorovodRayExecutor``.
    """

    _spec: ActorSpec
    _group: FixedGroup | ElasticGroup
    _size_options = SizeOptions("min_workers", "num_workers")
    _connection: Connection | None = None  # the Ray job of the actors, if there are any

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
        if min_workers is not None and strategy not in ("PACK", "SPREAD"):
            raise UsageError(f"strategy={strategy!r}: with min_workers it must be PACK or SPREAD")
        self._spec = ActorSpec(cpus=cpus_per_worker, gpus=gpus_per_worker, strategy=strategy)
        if min_workers is None:
            from hora.ray.fixed_group import FixedGroup

            self._group = FixedGroup(num_workers)
        else:
            from hora.ray.elastic_group import ElasticGroup

            limits = ElasticSpec(min_workers, max_size=num_workers, options=self._size_options)
            self._group = ElasticGroup(limits, lambda: {None: num_workers})

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Selects the class by the arguments."""
        has_settings = "settings" in kwargs or any(isinstance(arg, Settings) for arg in args[:1])
        return object.__new__(HorovodRayExecutor if has_settings and cls is RayExecutor else cls)

    __new__.__wrapped__ = __init__  # type: ignore[attr-defined]  # for the signature in help()

    @staticmethod
    def create_settings(
        timeout_s: float = 30,
        ssh_identity_file: str | None = None,
        ssh_str: str | None = None,
        placement_group_timeout_s: float = 100,
        nics: str | Iterable[str] | None = None,
    ) -> Settings:
        """Returns the settings for Horovod's form of the constructor.

        Args:
            timeout_s: The timeout of the rendezvous in ``hvd.init()``.
            ssh_identity_file: Ignored, because Ray starts the processes.
            ssh_str: Ignored, because Ray starts the processes.
            placement_group_timeout_s: The time that ``start`` waits for resources.
            nics: The network interfaces that the ranks may use.
        """
        return Settings(timeout_s, placement_group_timeout_s, nics)

    def start(
        self,
        executable_cls: Callable[..., Any] | None = None,
        executable_args: Sequence[Any] | None = None,
        executable_kwargs: Mapping[str, Any] | None = None,
        extra_env_vars: Mapping[str, object] | None = None,
    ) -> None:
        """Blocks until Ray has scheduled all actors, or ``min_workers`` of them.

        Each actor sets ``extra_env_vars`` and then creates its *executable*, the instance of
        ``executable_cls`` that ``execute`` passes to functions. In an elastic job, each call of
        ``execute`` creates a new executable.
        """
        import ray

        from hora.ray.connection import Connection

        env = self._spec.env | {name: str(value) for name, value in (extra_env_vars or {}).items()}
        inherited = ray.get_runtime_context().runtime_env.get("env_vars", {})
        env |= self._size_options.variables()
        env |= hash_seed_setting({**os.environ, **inherited, **env})
        spec = dataclasses.replace(self._spec, env=env)
        make_executable = None
        if executable_cls:
            make_executable = partial(
                executable_cls, *executable_args or (), **executable_kwargs or {}
            )
        self.shutdown()
        self._connection = Connection()
        try:
            self._group.start(spec, make_executable)
        except BaseException:  # also Ctrl-C during the wait for resources
            self.shutdown()
            raise

    def run(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any] | None = (),
        kwargs: Mapping[str, Any] | None = None,
        callbacks: _Callbacks = None,
    ) -> list[Any]:
        """Calls the function on every rank and returns the results, or raises the root cause.

        Each of ``callbacks`` receives the values that ranks pass to ``ray_logger.log``.
        """
        return self.execute(lambda _: fn(*args or (), **kwargs or {}), callbacks)

    def execute(self, fn: Callable[[Any], Any], callbacks: _Callbacks = None) -> list[Any]:
        """Like ``run``, but calls ``fn(executable)``."""
        self._check_started()
        with logging_to(callbacks, fn) as function:
            return self._group.execute(function)

    def execute_single(self, fn: Callable[[Any], Any]) -> Any:
        """Returns the result of ``fn(executable)`` on rank 0. Not available in an elastic job."""
        return self._require_fixed_group("execute_single").execute(fn, 1)[0]

    def run_remote(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
    ) -> list[Any]:
        """Like ``run``, but returns ObjectRefs at once. Not available in an elastic job."""
        group = self._require_fixed_group("run_remote")
        return group.submit(lambda _: fn(*args or (), **kwargs or {}))

    def shutdown(self) -> None:
        """Kills the actors. If hora is still initialized there, they get 5 s to shut it down."""
        connection, self._connection = self._connection, None
        if connection and connection.is_open():
            self._group.kill_actors()
        self._group.forget_actors()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def _check_started(self) -> None:
        if not (self._connection and self._connection.is_open()):
            raise UsageError(f"{type(self).__name__} has no actors: call start() first")

    def _require_fixed_group(self, method: str) -> FixedGroup:
        from hora.ray.fixed_group import FixedGroup

        self._check_started()
        if not isinstance(self._group, FixedGroup):
            raise UsageError(
                f"{method}() is not available in an elastic job; use run() or execute()"
            )
        return self._group


class HorovodRayExecutor(RayExecutor):
    """``RayExecutor`` with Horovod's arguments. hora stays initialized between successful calls.

    Args:
        settings: The result of ``RayExecutor.create_settings``.
        num_workers: The number of ranks, packed onto few nodes.
        num_hosts: The number of nodes, instead of ``num_workers``.
        num_workers_per_host: The number of ranks on each of ``num_hosts`` nodes.
        cpus_per_worker: The CPUs that each actor reserves.
        use_gpu: Whether each actor reserves GPUs. An actor sees all GPUs of the job on its node.
        gpus_per_worker: The GPUs that each actor reserves; 1 by default.
        use_current_placement_group: Whether to use the caller's placement group, if it has one.
        min_workers: Makes the job elastic, with as many ranks as fit on the cluster's nodes.
        max_workers: The largest size of an elastic job; unlimited by default.
        reset_limit: The number of membership changes after which an elastic job fails.
        cooldown_range: Ignored. A slot stays empty after three early failures in a row.
        elastic_timeout: The seconds that ranks wait while fewer than ``min_workers`` are left.
        override_discovery: If False, ``settings.discovery`` finds the nodes.
        num_slots: The older name of ``num_workers_per_host``.
        cpus_per_slot: The older name of ``cpus_per_worker``.
        gpus_per_slot: The older name of ``gpus_per_worker``.
    """

    _size_options = SizeOptions("min_workers", "max_workers")

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        settings: Settings,
        num_workers: int | None = None,
        num_hosts: int | None = None,
        num_workers_per_host: int = 1,
        cpus_per_worker: int = 1,
        use_gpu: bool = False,
        gpus_per_worker: int | None = None,
        use_current_placement_group: bool = True,
        min_workers: int | None = None,
        max_workers: int | None = None,
        reset_limit: int | None = None,
        cooldown_range: Sequence[int] | None = None,
        elastic_timeout: float = 600,
        override_discovery: bool = True,
        *,
        num_slots: int | None = None,
        cpus_per_slot: int | None = None,
        gpus_per_slot: int | None = None,
    ) -> None:
        num_workers_per_host = num_slots or num_workers_per_host
        cpus_per_worker = cpus_per_worker if cpus_per_slot is None else cpus_per_slot
        gpus_per_worker = gpus_per_worker if gpus_per_slot is None else gpus_per_slot
        sizes = {"num_workers": num_workers, "num_hosts": num_hosts, "min_workers": min_workers}
        given = {name: size for name, size in sizes.items() if size is not None}
        if len(given) != 1 or min(given.values()) < 1:
            raise UsageError(f"pass one of {', '.join(sizes)} as a positive number; got {given}")
        if max_workers is not None and not (min_workers and min_workers <= max_workers):
            raise UsageError(f"max_workers={max_workers} needs a min_workers that is no larger")
        if gpus_per_worker is not None and bool(gpus_per_worker) != use_gpu:
            raise UsageError(
                f"use_gpu={use_gpu} contradicts a request for {gpus_per_worker} GPUs per worker; "
                "pass use_gpu=True with a positive number, or neither"
            )
        gpus = gpus_per_worker or int(use_gpu)
        env = job_variables(
            env=None,
            nics=settings.nics,
            start_timeout_s=settings.timeout_s,
            elastic_timeout_s=min_workers and elastic_timeout,
            verbose=settings.verbose,
        )
        self.settings = settings
        self._spec = ActorSpec(
            cpus=cpus_per_worker,
            gpus=gpus,
            strategy="STRICT_SPREAD" if num_hosts else "PACK",
            sees_node_gpus=use_gpu,
            timeout_s=elastic_timeout if min_workers else settings.placement_group_timeout_s,
            env=env,
        )
        if min_workers is None:
            from hora.ray.fixed_group import FixedGroup

            per_bundle = num_workers_per_host if num_hosts else 1
            size = (num_hosts or num_workers or 0) * per_bundle
            self._group = FixedGroup(size, per_bundle, use_current_placement_group)
            self._group.keeps_session = True
            return
        if override_discovery:
            settings.discovery = RayHostDiscovery(use_gpu, cpus_per_worker, gpus)
        elif settings.discovery is None:
            raise UsageError("override_discovery=False needs settings.discovery")
        from hora.ray.elastic_group import ElasticGroup

        limits = ElasticSpec(
            min_workers, reset_limit, max_size=max_workers, options=self._size_options
        )
        self._group = ElasticGroup(limits, settings.discovery.find_available_hosts_and_slots)


class ElasticRayExecutor(HorovodRayExecutor):
    """Horovod's older interface for an elastic job, which takes its limits from ``settings``.

    A *slot* is a worker, and ``env_vars`` are environment variables of each actor.
    """

    _size_options = SizeOptions("min_num_proc", "max_num_proc")

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        settings: Settings,
        use_gpu: bool = False,
        cpus_per_slot: int = 1,
        gpus_per_slot: int | None = None,
        env_vars: Mapping[str, object] | None = None,
        override_discovery: bool = True,
    ) -> None:
        super().__init__(
            settings,
            cpus_per_worker=cpus_per_slot,
            use_gpu=use_gpu,
            gpus_per_worker=gpus_per_slot,
            min_workers=settings.min_num_proc,
            max_workers=settings.max_num_proc,
            reset_limit=settings.reset_limit,
            elastic_timeout=settings.elastic_timeout,
            override_discovery=override_discovery,
        )
        self._spec.env.update(job_variables(env_vars, None, None))

    @staticmethod
    def create_settings(  # type: ignore[override]  # noqa: PLR0917 - Horovod's signature
        min_num_proc: int = 1,
        max_num_proc: int | None = None,
        reset_limit: int | None = None,
        elastic_timeout: float = 600,
        timeout_s: float = 30,
        ssh_identity_file: str | None = None,
        nics: str | Iterable[str] | None = None,
        min_np: int | None = None,
        max_np: int | None = None,
        *,
        verbose: int = 1,
    ) -> Settings:
        """Returns the settings. See ``HorovodRayExecutor`` and ``RayExecutor.create_settings``.

        ``min_np`` and ``max_np`` are older names of ``min_num_proc`` and ``max_num_proc``. With
        ``verbose=2``, the ranks log at level ``info``.
        """
        return Settings(
            timeout_s,
            nics=nics,
            verbose=verbose,
            min_num_proc=min_np or min_num_proc,
            max_num_proc=max_np or max_num_proc,
            reset_limit=reset_limit,
            elastic_timeout=elastic_timeout,
        )

    def run(
        self,
        fn: Callable[..., Any] | None = None,
        args: Sequence[Any] | None = (),
        kwargs: Mapping[str, Any] | None = None,
        callbacks: _Callbacks = None,
        *,
        worker_fn: Callable[[], Any] | None = None,
    ) -> list[Any]:
        """Like ``RayExecutor.run``, but also accepts Horovod's ``run(worker_fn, callbacks)``.

        If the function needs no arguments, a list of callables in place of ``args`` is taken as
        ``callbacks``.
        """
        function = fn or worker_fn
        if function is None:
            raise UsageError("ElasticRayExecutor.run: no function is given. Pass worker_fn")
        if args and not callbacks and all(map(callable, args)) and _needs_no_arguments(function):
            args, callbacks = (), args
        return super().run(function, args, kwargs, callbacks)


def _needs_no_arguments(function: Callable[..., Any]) -> bool:
    try:
        inspect.signature(function).bind()
    except (TypeError, ValueError):  # ValueError: a built-in function without a signature
        return False
    return True
