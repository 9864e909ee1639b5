"""Optimizer state that the ranks of a host store once, in shared memory."""

from __future__ import annotations

import io
import pickle
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from hora.errors import UsageError
from hora.torch.algorithms.shard_layout import Piece, ShardLayout

State = dict[Any, Any]  # an entry of Optimizer.state


class SharedState:
    """Keeps the tensors of ``optimizer.state`` in the shared memory of a host.

    Every rank sees the complete state, so ``state_dict`` needs no communication, but writes only
    its own pieces. Hooks on the optimizer keep the shared tensors from being updated once per rank:
    ``state_dict`` returns copies, and an ordinary ``step`` first makes the state private.

    Attributes:
        is_owner_active: The sharded update or an elastic commit is running, so the hooks are off.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.is_owner_active = False
        self._tensors: dict[torch.Tensor, State] = {}  # the shared part of each parameter's state
        self._versions = 0  # the sum of their version counters, which only the script increments
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_state_dict_post_hook(self._after_state_dict)

    def poll_modified(self) -> bool:
        """Returns whether the script has modified a shared tensor since the last call."""
        before, self._versions = self._versions, sum(each._version for each in self._shared())
        return self._versions > before

    def state_of(self, optimizer: torch.optim.Optimizer, piece: Piece) -> State:
        """Returns the state for updating a piece. Call it before any rank starts to update."""
        state = dict(optimizer.state.get(piece.parameter, ()))
        for key, value in _tensors_of(state).items():
            # All pieces of a parameter must start from the same scalars, such as the step count.
            is_scalar = value.dim() == 0 and not piece.is_whole
            state[key] = value.clone() if is_scalar else piece.of(value.data)
        return state

    def store(self, piece: Piece, state: State) -> bool:
        """Writes a piece's new state to shared memory. Returns False if it does not fit there."""
        shared, tensors = self._tensors.get(piece.parameter, {}), _tensors_of(state)
        if shared.keys() != tensors.keys():
            return False
        for key, value in tensors.items():
            if value.dim() == 0 and piece.start > 0:  # the first piece stores the scalars
                continue
            target = piece.of(shared[key].data) if shared[key].dim() else shared[key].data
            if (target.shape, target.dtype) != (value.shape, value.dtype):
                return False
            if target.data_ptr() != value.data_ptr():
                target.copy_(value)
        return True

    def covers(self, layout: ShardLayout) -> bool:
        """Returns whether shared memory has been allocated for the state of this layout."""
        return len(self._tensors) == len(layout.parameters)

    def forget(self, optimizer: torch.optim.Optimizer, kept: Sequence[torch.Tensor] = ()) -> None:
        """Stops sharing. Copies the state to private memory, except for the ``kept`` parameters."""
        kept_ids, shared = set(map(id, kept)), set(map(id, self._shared()))
        for parameter, state in optimizer.state.items():
            if id(parameter) not in kept_ids and parameter in self._tensors:
                state.update({k: v.clone() for k, v in state.items() if id(v) in shared})
        self._tensors = {}

    def exchange(
        self,
        optimizer: torch.optim.Optimizer,
        layout: ShardLayout,
        updated: Sequence[tuple[Piece, State]],
        *,
        reallocates: bool,
    ) -> None:
        """Sends the entries that are not tensors to the other ranks, then calls ``expose``.

        With ``reallocates``, also moves the tensors to new shared memory. Collective.
        """
        positions = {parameter: index for index, parameter in enumerate(layout.parameters)}
        own = {
            positions[piece.parameter]: _describe(piece, state)
            for piece, state in updated
            if piece.start == 0
        }
        file = io.BytesIO()
        torch.save(own, file)
        described = {}
        for data in layout.host.gather(file.getvalue()):
            described.update(_load_description(data, optimizer))
        entries = [described[index] for index in range(len(layout.parameters))]
        if reallocates:
            templates = [_template(*form) for forms, _ in entries for form in forms.values()]
            tensors = iter(layout.host.allocate(templates))
            self._tensors = {
                parameter: {key: next(tensors) for key in forms}
                for parameter, (forms, _) in zip(layout.parameters, entries, strict=True)
            }
            self.poll_modified()
            for piece, state in updated:
                self.store(piece, state)
        self.expose(optimizer)
        for parameter, (_, values) in zip(layout.parameters, entries, strict=True):
            if values:
                optimizer.state[parameter].update(values)

    def expose(self, optimizer: torch.optim.Optimizer) -> None:
        """Points ``optimizer.state`` at the shared tensors."""
        for parameter, tensors in self._tensors.items():
            if tensors:
                optimizer.state[parameter].update(tensors)

    def _shared(self) -> Iterator[torch.Tensor]:
        return (tensor for tensors in self._tensors.values() for tensor in tensors.values())

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._tensors and not self.is_owner_active:
            self.forget(optimizer)

    def _after_state_dict(self, _: torch.optim.Optimizer, state_dict: dict[str, Any]) -> None:
        if self.is_owner_active or not self._tensors:
            return
        shared = set(map(id, self._shared()))
        state_dict["state"] = {
            index: {key: item.clone() if id(item) in shared else item for key, item in own.items()}
            if isinstance(own, dict)
            else own
            for index, own in state_dict["state"].items()
        }


def has_other_values(state: State) -> bool:
    """Returns whether a state has entries that cannot be stored in shared memory."""
    return len(_tensors_of(state)) != len(state)


def _tensors_of(state: State) -> State:
    return {
        key: value
        for key, value in state.items()
        if isinstance(value, torch.Tensor) and value.layout is torch.strided
    }


def _describe(piece: Piece, state: State) -> tuple[State, State]:
    """Returns (shape, strides, dtype) of each tensor of the whole state, and the other values."""
    forms = {}
    for key, value in _tensors_of(state).items():
        like = value if piece.is_whole or value.dim() == 0 else piece.parameter
        forms[key] = tuple(like.shape), torch.empty_like(like, device="meta").stride(), value.dtype
    return forms, {key: value for key, value in state.items() if key not in forms}


def _template(shape: Sequence[int], strides: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    return torch.empty_strided(shape, strides, dtype=dtype, device="meta")


def _load_description(data: bytes, optimizer: torch.optim.Optimizer) -> Any:
    try:
        return torch.load(io.BytesIO(data), weights_only=True)
    except pickle.UnpicklingError as error:
        raise UsageError(
            f"ShardedUpdate: the state of {type(optimizer).__name__} holds objects other than "
            "tensors and plain data, which the ranks cannot share. Use AllReduce()"
        ) from error
