"""The state of a Lightning training beyond its checkpoint, and its restoration within an epoch.

From 2.5 on, Lightning skips ``on_train_epoch_start`` in an epoch that it resumes. hora runs the
hook for the objects that it creates. In every release, hora loads the commit again after the hook,
so that no other effect occurs twice.
"""

from __future__ import annotations

import contextlib
import importlib
import warnings
from collections.abc import Iterator
from typing import Any

from torch.nn.utils import prune

from hora.elastic import references
from hora.recovery.attribute_state import AttributeState, Owner
from hora.torch.optimizer.nested_optimizers import preserving_identity

_PRUNED = ("_orig", "_mask")
_CONNECTOR_FIELDS = (
    "_callback_metrics", "_logged_metrics", "_progress_bar_metrics", "_first_loop_iter",
    "_current_fx",
)  # fmt: skip


class TrainingState:
    """Saves and loads the state of one ``fit``, except for its data. Not thread-safe."""

    def __init__(self, trainer: Any, lightning: Any) -> None:
        self._trainer = trainer
        self._lightning = lightning
        self._module = trainer.lightning_module
        self._connector = trainer._checkpoint_connector
        self.attributes = AttributeState(self._module, self._owners())

    def _callbacks(self, *names: str) -> list[Any]:
        kinds = tuple(getattr(self._lightning.callbacks, name, ()) for name in names)
        return [item for item in self._trainer.callbacks if isinstance(item, kinds)]

    def _owners(self) -> dict[str, Owner]:
        lightning = self._lightning
        ignored = vars(lightning.LightningModule()).keys() - {"training"} | {"_hparams", "forward"}
        owners = {type(self._module).__name__: Owner(self._module, ignored=ignored)}
        if (data := self._trainer.datamodule) is not None:
            owners[type(data).__name__] = Owner(data, has_own_state=True)
        # These callbacks only display progress, or hold times that are invalid on another host.
        skipped = self._callbacks("Timer", "ThroughputMonitor", "ProgressBar", "ModelSummary")
        spikes = self._callbacks("SpikeDetection")
        for index, item in enumerate(self._trainer.callbacks):
            kind = type(item)
            if item not in skipped:
                has_state = kind.state_dict is not lightning.Callback.state_dict
                name = f"{kind.__name__}[{index}]" if kind.__name__ in owners else kind.__name__
                owners[name] = Owner(item, has_state and item not in spikes, {"_last_time_checked"})
        return owners

    @property
    def has_finder(self) -> bool:
        """Whether a callback tunes the training in ``on_fit_start``, from the initial weights."""
        return bool(self._callbacks("LearningRateFinder", "BatchSizeFinder"))

    def dump_checkpoint(self) -> dict[str, Any]:
        """Returns Lightning's checkpoint, with the weights that callbacks have replaced in it."""
        checkpoint: dict[str, Any] = self._connector.dump_checkpoint(False)
        for callback in self._callbacks("SpikeDetection"):  # it cannot load its own state
            checkpoint["callbacks"].pop(callback.state_key, None)
        checkpoint["hora_weights"] = {
            name: value
            for name, value in self._module.state_dict().items()
            if name in checkpoint["state_dict"] or name.endswith(_PRUNED)
        }
        return checkpoint

    def dump(self) -> dict[str, Any]:
        """Returns this rank's other state."""
        trainer = self._trainer
        names = {item: name for name, item in self._module.named_parameters()}
        results = None
        shared = {id(item): name for name, item in self._shared().items()}
        with contextlib.suppress(Exception):  # a metric may refer to a process group
            logged = dict(trainer.fit_loop.epoch_loop._results)
            results = references.dumps(logged, lambda item: shared.get(id(item)))
        return {
            "attributes": self.attributes.dump(trainer.optimizers),
            # With manual optimization, some optimizers may be in the middle of an accumulation.
            "gradients": {
                name: item.grad
                for item, name in names.items()
                if item.grad is not None and not self._module.automatic_optimization
            },
            # With manual optimization, DDP broadcasts the buffers only in its first forward pass.
            "syncs_buffers": getattr(trainer.strategy.model, "require_forward_param_sync", None),
            "groups": [
                [[names.get(item) for item in group["params"]] for group in each.param_groups]
                for each in trainer.optimizers
            ],
            "kinds": self._optimizer_kinds(),
            "accumulate_grad_batches": trainer.accumulate_grad_batches,
            "should_stop": trainer.should_stop,
            "ckpt_path": self._connector._ckpt_path,
            # The public properties may compute the averages of the epoch, which is a collective.
            "metrics": {n: getattr(trainer._logger_connector, n) for n in _CONNECTOR_FIELDS},
            "results": results,
        }

    def _shared(self) -> dict[str, Any]:
        return {"the strategy": self._trainer.strategy, **dict(self._module.named_modules())}

    def _optimizer_kinds(self) -> list[str]:
        schedulers = [config.scheduler for config in self._trainer.lr_scheduler_configs]
        return [type(item).__name__ for item in (*self._trainer.optimizers, *schedulers)]

    def load_early(self, checkpoint: dict[str, Any]) -> None:
        """Loads the model, the datamodule and the callbacks, before the model is complete."""
        with self._loading(checkpoint):
            self._connector.restore_model()
            self._connector.restore_datamodule()
            self._connector.restore_callbacks()

    @contextlib.contextmanager
    def _loading(self, checkpoint: dict[str, Any]) -> Iterator[None]:
        strict, self._module._strict_loading = self._module._strict_loading, False
        self._connector._loaded_checkpoint = checkpoint
        try:
            yield
        finally:
            self._connector._loaded_checkpoint = {}
            self._module._strict_loading = strict

    @contextlib.contextmanager
    def starting_epoch(self, saved: dict[str, Any]) -> Iterator[None]:
        """Provides what ``on_train_epoch_start`` may read in the resumed epoch."""
        self.attributes.load(saved["attributes"], only_missing=True)
        metrics = saved["metrics"]["_callback_metrics"]
        self._trainer._logger_connector._callback_metrics.update(metrics)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The provided params to be frozen already exist")
            yield

    def start_epoch(self, saved: dict[str, Any]) -> None:
        """Runs ``on_train_epoch_start`` for the resumed epoch."""
        call = importlib.import_module(f"{self._lightning.__name__}.trainer.call")
        with self.starting_epoch(saved):
            call._call_callback_hooks(self._trainer, "on_train_epoch_start")
            call._call_lightning_module_hook(self._trainer, "on_train_epoch_start")

    def load(self, checkpoint: dict[str, Any], saved: dict[str, Any]) -> list[str]:
        """Loads everything after the epoch's hooks. Returns the reasons why that is not exact."""
        trainer = self._trainer
        self.load_early(checkpoint)
        reasons = self._load_weights(checkpoint["hora_weights"])
        reasons += self._load_optimizers(checkpoint, saved)
        reasons += self.attributes.load(saved["attributes"])
        for name, parameter in self._module.named_parameters():
            parameter.grad = saved["gradients"].get(name)
        if saved["syncs_buffers"] is not None:
            trainer.strategy.model.require_forward_param_sync = saved["syncs_buffers"]
        trainer.accumulate_grad_batches = saved["accumulate_grad_batches"]
        trainer.should_stop = saved["should_stop"]
        self._connector._ckpt_path = saved["ckpt_path"]
        vars(trainer._logger_connector).update(saved["metrics"])
        try:
            results = references.loads(saved["results"], self._shared().__getitem__)
            trainer.fit_loop.epoch_loop._results.update(results)
        except Exception:
            reasons.append(
                "the averages of training metrics, which a scheduler or callback may monitor, lack "
                "the epoch's earlier batches. Log only metrics that can be pickled"
            )
        for callback in self._callbacks("ModelPruning"):
            if callback._use_lottery_ticket_hypothesis:  # on a CPU, it trains its own copy too
                name = type(callback).__name__
                reasons.append(
                    f"{name} does not save the weights of its lottery ticket. Set "
                    "use_lottery_ticket_hypothesis=False"
                )
        return reasons

    def _load_weights(self, weights: dict[str, Any]) -> list[str]:
        for key in weights.keys() - self._module.state_dict().keys():
            if key.endswith("_mask") and f"{key.removesuffix('_mask')}_orig" in weights:
                path, _, name = key.removesuffix("_mask").rpartition(".")
                module = self._module.get_submodule(path)
                prune.identity(module, name)  # type: ignore[no-untyped-call]
        lost = self._module.load_state_dict(weights, strict=False).unexpected_keys
        return [
            f"the model lacks {name}, which the training had added. Create it in the constructor"
            for name in lost[:1]
        ]

    def _load_optimizers(self, checkpoint: dict[str, Any], saved: dict[str, Any]) -> list[str]:
        """Also restores the parameter groups that earlier epochs have added."""
        parameters = dict(self._module.named_parameters())
        for optimizer, groups in zip(self._trainer.optimizers, saved["groups"], strict=False):
            is_known = all(name in parameters for names in groups for name in names)
            if is_known and len(groups) > len(optimizer.param_groups):
                optimizer.param_groups = []
                for names in groups:
                    optimizer.add_param_group({"params": [parameters[name] for name in names]})
        with self._loading(checkpoint), preserving_identity(*self._trainer.optimizers):
            self._connector.restore_optimizers_and_schedulers()
        lost = set(saved["kinds"]) - set(self._optimizer_kinds())
        return [
            f"the trainer lacks the {name} that an earlier epoch had set. Create it in "
            "configure_optimizers"
            for name in lost
        ]
