"""Gives all ranks one loss scale after ``join()``.

A rank that has joined misses the overflows and the growth of the scale in the remaining steps. With
different scales, the ranks would count unequally in an average, and unscale it differently.
"""

from __future__ import annotations

import gc
import json
import weakref
from collections import defaultdict

import torch

from hora._internal.script_warnings import warn
from hora.frameworks.objects import allreduce_max, broadcast_bytes
from hora.process_sets import ProcessSet

_NAME = "join.loss_scales"

# By process set and optimizer name. A scaler may outlive its optimizer, and serve the next one.
_scalers: defaultdict[int, weakref.WeakValueDictionary[str, torch.amp.GradScaler]] = defaultdict(
    weakref.WeakValueDictionary
)


def record_scaler(set_id: int, optimizer_name: str, scaler: torch.amp.GradScaler) -> None:
    """Records that ``scaler`` unscales gradients that this optimizer has reduced."""
    _scalers[set_id][optimizer_name] = scaler


def broadcast_loss_scales(root_rank: int, process_set: ProcessSet, set_id: int) -> None:
    """Copies the state of the root's scalers to the other ranks. Collective."""
    own = dict(_scalers[set_id])
    if not any(allreduce_max([len(own)], f"{_NAME}.count", process_set)):
        return

    def describe() -> bytes:
        names: defaultdict[torch.amp.GradScaler, list[str]] = defaultdict(list)
        for name, scaler in own.items():
            names[scaler].append(name)
        return json.dumps([(each, scaler.state_dict()) for scaler, each in names.items()]).encode()

    unmatched = []
    for names, state in json.loads(broadcast_bytes(describe, root_rank, _NAME, process_set)):
        scalers = {own[name] for name in names if name in own}
        for scaler in scalers:
            scaler.load_state_dict(state)
        if not scalers:
            unmatched.append(state)
    unused = _unused_scalers() if unmatched else []
    if len(unused) == len(unmatched) == 1:
        unused[0].load_state_dict(unmatched[0])
    elif any(each.get_scale() != state["scale"] for each in unused for state in unmatched):
        warn(
            "join(): this rank has not taken a step with each GradScaler yet, so hora cannot tell "
            f"which of them needs which loss scale of rank {root_rank}. For each scaler, call "
            "scaler.load_state_dict(hvd.broadcast_object(scaler.state_dict(), last)) after "
            "last = hvd.join()",
            RuntimeWarning,
        )


def _unused_scalers() -> list[torch.amp.GradScaler]:
    """Returns the scalers that have never scaled a loss, as on a rank without any data. Slow."""
    scalers = (each for each in gc.get_objects() if issubclass(type(each), torch.amp.GradScaler))
    return [scaler for scaler in scalers if scaler.is_enabled() and scaler._scale is None]
