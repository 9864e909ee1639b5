"""The mixin of the strategy "hora_data_parallel", for both of Lightning's packages.

Every rank loads whole batches and gets whole results. Lightning therefore behaves as in one
process, except that only rank 0 writes files and that the ranks make its decisions together.
"""

from __future__ import annotations

import functools
import importlib
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, ClassVar

import torch
from torch.optim import Optimizer

import hora.torch as hvd
from hora._internal import script_warnings
from hora.errors import UsageError
from hora.integrations.lightning_base import device_of_rank
from hora.torch import generators
from hora.torch.divided.layers import add_layers_of
from hora.torch.divided.module import DividedModule
from hora.torch.optimizer.backward.optimizer import BackwardReducingOptimizer
from hora.torch.parallel_loading.interface import ParallelLoader

NAME = "hora_data_parallel"


class DataParallelStrategy:
    """A mixin for ``ParallelStrategy``. Owns the wrappers of the optimizers during one ``fit``.

    The ``Trainer`` keeps the plain optimizers, because its callbacks identify an optimizer with
    that of a scheduler. The constructor calls ``init``. Only the trainer's thread may use it.
    """

    strategy_name = NAME
    is_distributed = False  # Lightning adds no DistributedSampler, and ignores sync_dist
    # Lightning and scripts scale batches, rates and counts by this number, which is that of the
    # ranks with different batches.
    world_size = 1
    _package: ClassVar[str]  # the name of Lightning's package
    _seed_worker: Callable[..., None]  # its pl_worker_init_function
    # Provided by Lightning's class.
    parallel_devices: list[torch.device]
    optimizers: list[Optimizer]
    model: Any
    lightning_module: Any
    precision_plugin: Any
    _layer_sync: object

    def __init__(self, **options: Any) -> None:
        hvd.init()
        super().__init__(**options)
        self._wrappers: dict[Optimizer, hvd.DistributedOptimizer] = {}
        # Lightning reads the rank from variables that mpirun does not set.
        self._lightning.utilities.rank_zero_only.rank = hvd.rank()
        _patch_loader_update(self._package)

    @property
    def _lightning(self) -> Any:
        return importlib.import_module(self._package)

    @property
    def _base(self) -> Any:
        return super()

    def __getstate__(self) -> dict[str, Any]:
        state: dict[str, Any] = self._base.__getstate__()
        return state | {"_wrappers": {}}

    # --- the ranks -------------------------------------------------------------------------------

    @property
    def global_rank(self) -> int:
        """This process's rank in the job."""
        return hvd.rank()

    @property
    def local_rank(self) -> int:
        """This process's rank on its host."""
        return hvd.local_rank()

    @property
    def node_rank(self) -> int:
        """The number of this process's host."""
        return hvd.cross_rank()

    @property
    def root_device(self) -> torch.device:
        """The device of this rank. Works even if ``Trainer`` has fewer devices than local ranks."""
        return device_of_rank(self.parallel_devices, self.local_rank)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        """The arguments with which a distributed sampler yields all samples."""
        return {"num_replicas": 1, "rank": 0}

    def barrier(self, name: str | None = None) -> None:
        """Blocks until all ranks have called it. Before ``setup``, copies rank 0's generators."""
        hvd.barrier()
        if name == "pre_setup":  # only some ranks have run prepare_data
            own = generators.GLOBAL_GENERATORS | generators.current_gpu_generator()
            generators.set_states(own, self.broadcast(generators.get_states(own)))

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns the object of rank ``src``. Collective."""
        return hvd.broadcast_object(obj, src)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Returns whether all ranks, or any rank, have passed True. Collective."""
        vote = torch.tensor(int(decision), device="cpu")
        return bool(hvd.allreduce(vote, op=hvd.Min if all else hvd.Max))

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Returns ``tensor``, which already covers the whole batch."""
        return tensor

    def all_gather(self, tensor: Any, group: Any = None, sync_grads: bool = False) -> Any:
        """Returns ``tensor``, which already covers the whole batch."""
        return tensor

    # --- the setup -------------------------------------------------------------------------------

    def connect(self, model: torch.nn.Module) -> None:
        """Accepts the ``LightningModule``, unless the script has divided it as a whole."""
        if isinstance(model, DividedModule):
            raise UsageError(
                f"{NAME}: the Trainer has got the result of data_parallel, but it calls methods "
                "such as training_step, which run undivided. Pass the LightningModule itself, and "
                "divide its network: self.network = hvd.data_parallel(network)"
            )
        self._base.connect(model)

    def setup_environment(self) -> None:
        """Checks the options of the ``Trainer``, and removes the writers of the other ranks."""
        self._base.setup_environment()
        lightning, trainer = self._lightning, self.lightning_module.trainer
        if hvd.size() == 1:
            if (count := len(self.parallel_devices)) > 1:
                script_warnings.warn(
                    f"{NAME}: the Trainer has {count} devices, but uses only one, because this "
                    f"strategy starts no processes. Run horarun -np {count}, or pass devices=1"
                )
            return
        if any(isinstance(x, lightning.callbacks.BatchSizeFinder) for x in trainer.callbacks):
            raise UsageError(
                f"{NAME}: the batch size finder cannot run on {hvd.size()} ranks, which may run "
                "out of memory at different sizes. Run it in one process, and set the batch size"
            )
        if not hvd.is_primary():
            writer = lightning.callbacks.BasePredictionWriter
            trainer.callbacks = [x for x in trainer.callbacks if not isinstance(x, writer)]
            trainer.profiler = lightning.profilers.PassThroughProfiler()

    def setup(self, trainer: Any) -> None:
        """Applies ``sync_batchnorm``, and keeps the metrics from adding the ranks' equal states."""
        if self._layer_sync is not None:
            hvd.convert_sync_batchnorm(self.model)
        add_layers_of(self.model)  # outside divided calls, all of them get whole batches
        metric = importlib.import_module("torchmetrics").Metric
        for each in self.model.modules():
            if isinstance(each, metric):
                each.distributed_available_fn = bool  # returns False, and can be pickled
        self._base.setup(trainer)

    def model_to_device(self) -> None:
        """Moves the module to this rank's device."""
        self.model.to(self.root_device)

    def process_dataloader(self, dataloader: Any) -> Any:
        """Gives the workers of all ranks the seeds of rank 0 under ``seed_everything``."""
        seeds_workers = int(os.environ.get("PL_SEED_WORKERS", "0"))
        if seeds_workers and getattr(dataloader, "worker_init_fn", False) is None:
            dataloader.worker_init_fn = functools.partial(self._seed_worker, rank=0)
        return dataloader

    def teardown(self) -> None:
        """Ends the averaging of the gradients."""
        self._wrappers = {}
        # ParallelStrategy would also remove the launcher's variable WORLD_SIZE.
        self._lightning.strategies.Strategy.teardown(self)

    # --- the optimizers --------------------------------------------------------------------------

    def setup_optimizers(self, trainer: Any) -> None:
        """Creates and wraps the optimizers, which copies the weights of rank 0. Collective."""
        self._base.setup_optimizers(trainer)
        self._wrap_optimizers()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Wraps the optimizers that a callback has added. Collective in that case."""
        self._wrap_optimizers()

    def _wrap_optimizers(self) -> None:
        # Lightning's placeholder for a missing optimizer has no parameters.
        current = [each for each in self.optimizers if each.param_groups]
        self._wrappers = {each: self._wrappers[each] for each in current if each in self._wrappers}
        for each in current:
            if isinstance(each, BackwardReducingOptimizer):  # it keeps the script's options
                self._wrappers[each] = each
            elif each not in self._wrappers and isinstance(each, Optimizer):
                self._wrappers[each] = hvd.wrap_optimizer(each, self.lightning_module)

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Returns a context whose backward passes do not communicate, unless a hook reads them."""
        with ExitStack() as stack:
            for wrapper in () if self._has_backward_hook() else self._wrappers.values():
                stack.enter_context(wrapper.no_sync())
            yield

    def _has_backward_hook(self) -> bool:
        lightning, module = self._lightning, self.lightning_module
        empty = (lightning.LightningModule.on_after_backward, lightning.Callback.on_after_backward)
        hooks = (each.on_after_backward for each in (module, *module.trainer.callbacks))
        return any(getattr(each, "__func__", each) not in empty for each in hooks)

    def optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        """Steps the wrapper of ``optimizer``. Collective."""
        accumulates = self.lightning_module.trainer.accumulate_grad_batches > 1
        if accumulates and type(optimizer).__module__.startswith("torch.optim."):
            # The wrapper would reduce the local sums before the closure, and then reduce again.
            # PyTorch's optimizers call the closure first, so it may as well precede the step.
            closure = _called_once_ahead(closure)
        wrapper = self._wrappers.get(optimizer, optimizer)
        with _hooks_getting(optimizer, self.precision_plugin):
            return self._base.optimizer_step(wrapper, closure, model, **kwargs)


@contextmanager
def _hooks_getting(optimizer: Optimizer, precision: Any) -> Iterator[None]:
    """Returns a context in which the hooks of a step get ``optimizer`` instead of its wrapper."""
    call_hooks = precision._after_closure
    precision._after_closure = lambda model, _wrapper: call_hooks(model, optimizer)
    try:
        yield
    finally:
        del precision._after_closure


@functools.cache
def _patch_loader_update(package: str) -> None:
    """Makes Lightning give a new sampler to the original of a ``parallel_loader``."""
    connector: Any = importlib.import_module(f"{package}.trainer.connectors.data_connector")
    original = connector._update_dataloader

    @functools.wraps(original)
    def update(dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(dataloader, ParallelLoader):
            return dataloader._with_original(original(dataloader._original, *args, **kwargs))
        return original(dataloader, *args, **kwargs)

    connector._update_dataloader = update


def _called_once_ahead(closure: Callable[[], Any]) -> Callable[[], Any]:
    """Calls ``closure``, and returns a function whose first call returns that result."""
    results = [closure()]
    return lambda: results.pop() if results else closure()
