"""Saving and loading of optimizers and their schedulers in an elastic state."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

import torch

from hora import runtime
from hora.errors import UsageError
from hora.membership.size_options import size_options
from hora.process_sets import ProcessSet
from hora.torch.elastic.state.entries import (
    Entry,
    Extra,
    ParameterEntry,
    Share,
    capture_gradients,
    load_gradients,
    load_parameter,
)
from hora.torch.optimizer import DistributedOptimizer
from hora.torch.optimizer.parameter_names import parameters_in, parameters_of
from hora.torch.optimizer_state import load_optimizer_state, portable_state


def _torch_class_name(value: Any) -> str:
    """Returns the name of the object's nearest class in ``torch.optim``."""
    classes = value.__class__.__mro__
    return str(next(cls.__name__ for cls in classes if cls.__module__.startswith("torch.optim")))


def _check_class(value: Any, extra: Extra | None) -> None:
    """Rejects the state of another class, which ``load_state_dict`` would accept."""
    current = _torch_class_name(value)
    if extra is not None and extra.get("class", current) != current:
        raise UsageError(
            f"the state was saved by {extra['class']}, but the script uses {current}. Use the "
            "same class, or a new directory to start over"
        )


class SchedulerEntry(Entry):
    """A learning rate scheduler."""

    types = torch.optim.lr_scheduler.LRScheduler

    def capture(self) -> tuple[Any, Extra]:
        """Returns the ``state_dict`` and the class."""
        return self.value.state_dict(), {"class": _torch_class_name(self.value)}

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads the state of a scheduler of the same class."""
        _check_class(self.value, extra)
        super().load(state, extra)


class OptimizerEntry(Entry):
    """An optimizer with its parameter groups, and the parameters that no other entry saves."""

    order = 1
    types: ClassVar[type] = torch.optim.Optimizer

    def capture(self) -> tuple[Any, Extra]:
        """Returns the ``state_dict``, the names in each group and its own parameters."""
        own, known = self._named_parameters()
        names = {id(parameter): name for name, parameter in (own | known).items()}
        extra = capture_gradients(own)
        extra["class"] = _torch_class_name(self.value)
        extra["parameters"] = {name: parameter.detach() for name, parameter in own.items()}
        extra["groups"] = [
            [names[id(parameter)] for parameter in parameters_in(group)]
            for group in self.value.param_groups
        ]
        return portable_state(self.value), extra

    def _named_parameters(self) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
        """Returns the parameters that only this entry saves, and those that others save."""
        known: dict[str, torch.Tensor] = {}
        for name, value in self.objects.items():
            if isinstance(value, torch.nn.Module):
                known.update(value.named_parameters(name))
            elif ParameterEntry.accepts(value):
                known[name] = value
        ids = set(map(id, known.values()))
        others = (item for item in parameters_of(self.value) if id(item) not in ids)
        return {f"{self.name}.{index}": item for index, item in enumerate(others)}, known

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads the optimizer, and undoes or repeats calls of ``add_param_group``."""
        _check_class(self.value, extra)
        if extra is not None:
            own, known = self._named_parameters()
            parameters = own | known
            missing = [
                name for group in extra["groups"] for name in group if name not in parameters
            ]
            if missing:
                raise UsageError(
                    f"the saved optimizer has the parameters {', '.join(missing)}, which this "
                    "process lacks. Add the module that owns them to the state"
                )
            self._set_groups([[parameters[name] for name in group] for group in extra["groups"]])
            for name, saved in extra["parameters"].items():
                load_parameter(name, own[name], saved)
            load_gradients({name: own[name] for name in extra["parameters"]}, extra)
        try:
            load_optimizer_state(self.value, state)
        except ValueError as error:
            raise UsageError(str(error)) from error

    def _set_groups(self, wanted: list[list[torch.Tensor]]) -> None:
        groups = self.value.param_groups
        del groups[len(wanted) :]
        for group, parameters in zip(groups, wanted, strict=False):
            group["params"][:] = parameters
        for parameters in wanted[len(groups) :]:
            self.value.add_param_group({"params": parameters})

    def broadcast(self, root: int, process_set: ProcessSet, share: Share) -> None:
        """Broadcasts the ``state_dict``."""
        state = share(lambda: portable_state(self.value))
        # Loading restarts a strategy's exchanges, which the root must do together with the others.
        if runtime.rank() != root or "hvd" in state:
            self.load(state, None)

    def align(self, share: Share) -> None:
        """Copies the hyperparameters, which a reset callback may have changed."""
        groups = self.value.param_groups
        received = share(lambda: [{**group, "params": None} for group in groups])
        for group, options in zip(groups, received, strict=True):
            group.update(options, params=group["params"])

    def parameters(self) -> Iterable[torch.Tensor]:
        """Returns the parameters of all groups."""
        return parameters_of(self.value)


class DistributedOptimizerEntry(OptimizerEntry):
    """A ``DistributedOptimizer`` with its process set and its progress within a step."""

    types = DistributedOptimizer

    def before_capture(self) -> None:
        """Waits for the gradients that are being reduced."""
        self.value._before_commit()

    def capture(self) -> tuple[Any, Extra]:
        """Adds the process set and the count of backward passes."""
        with self.value._aliasing_state():
            state, extra = super().capture()
        process_set = self.value.process_set
        extra["ranks"] = None if process_set.process_set_id == 0 else process_set.ranks
        extra["step"] = self.value._step_state()
        return state, extra

    def before_load(self) -> None:
        """Discards the gradients that are being reduced."""
        self.value._discard_step()

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads the optimizer, and moves it to the process set that it had in the commit."""
        if extra is None or "step" not in extra:
            super().load(state, extra)
            return
        process_set = self.value.process_set if extra["ranks"] is None else self._find_set(extra)
        self.value._rebuild_for(process_set, len(extra["groups"]))
        if "hvd_errors" in state:  # a rank's own residuals stay valid if the size has changed
            state = state | {"hvd_errors": state["hvd_errors"] | {"ranks": process_set.size()}}
        super().load(state, extra)
        self.value._load_step_state(extra["step"])

    def _find_set(self, extra: Extra) -> ProcessSet:
        if extra["ranks"][-1] >= runtime.size():
            raise UsageError(
                f"the optimizer trains on ranks {extra['ranks']}, but the group has only "
                f"{runtime.size()} ranks. Set {size_options().minimum} to the full size"
            )
        return ProcessSet(extra["ranks"])

    def adopt(self, state: Any, extra: Extra) -> None:
        """Loads a peer's state without its residuals and rank-local strategy state."""
        state = dict(state)
        if "hvd_errors" in state:
            state["hvd_errors"] = state["hvd_errors"] | {"errors": {}}
        if "hvd" in state:
            own = self.value._rank_local_keys()
            state["hvd"] = {key: item for key, item in state["hvd"].items() if key not in own}
        self.load(state, extra)

    def broadcast(self, root: int, process_set: ProcessSet, share: Share) -> None:
        """Broadcasts the state and fills in gradients, as ``broadcast_optimizer_state`` does."""
        super().broadcast(root, process_set, share)
        self.value._after_broadcast()

    def after_sync(self) -> None:
        """Allocates the gradient views, which belong to one group."""
        self.value._allocate_views()
