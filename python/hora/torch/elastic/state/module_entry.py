"""Saving and loading of a ``torch.nn.Module`` in an elastic state."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

import torch
from torch.nn.utils import prune

from hora.errors import HoraError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.elastic.distributed import ddp_state, fsdp
from hora.torch.elastic.state.entries import (
    Extra,
    RankLocalEntry,
    Share,
    capture_gradients,
    load_gradients,
)
from hora.torch.elastic.state.in_place import can_overwrite
from hora.torch.state import broadcast_parameters

_EXTRA_STATE = "_extra_state"  # the end of the state_dict key for get_extra_state()


class ModuleEntry(RankLocalEntry):
    """A module with its gradients, training modes, ``requires_grad`` flags and all buffers."""

    order = 0
    types = torch.nn.Module

    def before_capture(self) -> None:
        """Rejects gradients that FSDP2 holds outside the parameters."""
        fsdp.reject_unreduced_gradients(self.value)

    def capture(self) -> tuple[Any, Extra]:
        """Returns the ``state_dict`` and the extra values that it omits."""
        state = dict(self.value.state_dict())
        extra = capture_gradients(dict(self.value.named_parameters()))
        extra["eval"] = []
        extra["buffers"] = {}
        for path, module in self.value.named_modules():
            prefix = f"{path}." if path else ""
            if not module.training:
                extra["eval"].append(path)
            for name, buffer in module._buffers.items():
                if prefix + name not in state:  # the buffer is non-persistent or None
                    extra["buffers"][prefix + name] = None if buffer is None else buffer.detach()
            if prefix + _EXTRA_STATE in state:
                self._check_extra_state(module)
        if wrappers := ddp_state.capture_wrappers(self.value):
            extra["ddp"] = wrappers
        return state, extra

    def loadable_keys(self) -> set[str]:
        """Returns the ``state_dict`` keys that ``load`` accepts, including those of pruning."""
        state, extra = self.capture()
        pruned = (f"{key}_{end}" for key in state for end in ("orig", "mask"))
        unpruned = (key.removesuffix("_orig") for key in state)
        return {*state, *extra["buffers"], *pruned, *unpruned}

    def _check_extra_state(self, module: torch.nn.Module) -> None:
        if type(module).set_extra_state is torch.nn.Module.set_extra_state:
            raise UsageError(
                f"commit: '{self.name}' cannot be restored, because {type(module).__name__} has "
                "get_extra_state but no set_extra_state. Define set_extra_state"
            )

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads the module. An error lists the missing, unexpected and mismatched keys."""
        if extra is None:
            self._load_state_dict(state)
            return
        # train() comes first, because a module may override it to change its weights.
        evaluating = set(extra["eval"])
        for path, module in self.value.named_modules():
            if module.training == (path in evaluating):
                module.train(path not in evaluating)
        self._match_pruning(state)
        self._load_buffers(state, extra["buffers"])
        self._load_state_dict(state)
        load_gradients(dict(self.value.named_parameters()), extra)
        ddp_state.load_wrappers(self.value, extra.get("ddp", []))

    def adopt(self, state: Any, extra: Extra) -> None:
        """Loads a peer's module without the compression residuals of its DDP wrapper."""
        self.load(state, extra)
        ddp_state.clear_residuals(self.value)

    def _match_pruning(self, state: dict[str, Any]) -> None:
        """Adds and removes pruning masks, which a script may apply during training."""
        for path, module in self.value.named_modules():
            prefix = f"{path}." if path else ""
            for key in list(module._parameters):
                name = key.removesuffix("_orig")
                is_pruned = key != name and f"{name}_mask" in module._buffers
                has_mask = all(f"{prefix}{name}_{end}" in state for end in ("orig", "mask"))
                if has_mask and key == name:
                    prune.identity(module, name)  # type: ignore[no-untyped-call]
                elif is_pruned and prefix + name in state:
                    prune.remove(module, name)  # type: ignore[no-untyped-call]

    def _load_buffers(self, state: dict[str, Any], others: dict[str, Any]) -> None:
        """Loads the buffers. A step may have replaced one with a tensor of another shape."""
        modules = dict(self.value.named_modules())
        for key, saved in (state | others).items():
            path, _, name = key.rpartition(".")
            module = modules.get(path)
            if module is None or not (key in others or name in module._buffers):
                continue
            if name not in module._buffers:
                module.register_buffer(name, None, persistent=False)
            buffer = module._buffers[name]
            if buffer is None or saved is None:
                setattr(module, name, saved)
            elif not can_overwrite(buffer, saved):
                setattr(module, name, saved.to(buffer.device))
            elif key in others:
                buffer.copy_(saved)

    def _load_state_dict(self, state: dict[str, Any]) -> None:
        versioned: Any = OrderedDict(state)
        versioned._metadata = getattr(self.value.state_dict(), "_metadata", None)
        try:
            self.value.load_state_dict(versioned)
        except HoraError:
            raise
        except RuntimeError as error:
            raise UsageError(" ".join(str(error).split())) from error

    def broadcast(self, root: int, process_set: ProcessSet, share: Share) -> None:
        """Broadcasts the parameters, buffers and extra states."""
        broadcast_parameters(self.value, root, process_set)
        ddp_state.align_wrappers(self.value)
        state = self.value.state_dict()
        if extra_states := {key: state[key] for key in state if key.endswith(_EXTRA_STATE)}:
            self._load_state_dict(state | share(lambda: extra_states))

    def parameters(self) -> Iterable[torch.Tensor]:
        """Returns the module's parameters."""
        return list(self.value.parameters())
