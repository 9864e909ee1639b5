"""Optimizer state that the ranks of a host store once, in shared memory."""

from __future__ import annotations

import io
import pickle
import weakref
from collections.abc import Sequence
from typing import Any

import torch

from hora.errors import UsageError
from hora.torch.algorithms.shard_layout import Piece, ShardLayout
from hora.torch.algorithms.shared_tensor import HostMemory, SharedTensor
from hora.torch.optimizer.parameter_names import parameters_of

State = dict[Any, Any]  # an entry of Optimizer.state


class SharedState:
    """Keeps the tensors of ``optimizer.state`` in the shared memory of a host.

    Every rank sees the complete state, so ``state_dict`` needs no communication, but updates only
    its own pieces. A hook on the optimizer makes ``state_dict`` return copies.

    Attributes:
        is_aliased: An elastic commit is running, so ``state_dict`` copies nothing.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.is_aliased = False
        self._memory: HostMemory | None = None
        self._tensors: dict[torch.Tensor, dict[Any, SharedTensor]] = {}  # by parameter and key
        proxy = weakref.proxy(self)  # the optimizer must not keep the memory alive
        hook = optimizer.register_state_dict_post_hook(lambda _, saved: proxy._copy_tensors(saved))
        weakref.finalize(self, hook.remove).atexit = False

    def inspect(self, optimizer: torch.optim.Optimizer) -> None:
        """Finds the tensors that the script has modified. Call it before any rank updates."""
        for parameter, tensors in self._tensors.items():
            state = optimizer.state.get(parameter, {})
            for key, shared in tensors.items():
                shared.inspect(state.get(key))

    def state_of(self, optimizer: torch.optim.Optimizer, piece: Piece) -> State:
        """Returns the state for updating a piece. Its tensors are shared or are copies."""
        state = dict(optimizer.state.get(piece.parameter, ()))
        tensors = self._tensors.get(piece.parameter, {})
        for key, value in _tensors_of(state).items():
            shared = tensors.get(key)
            if value.dim() == 0:  # each piece counts its own steps
                state[key] = value.clone()
            elif shared is None or not _is_like(value, shared.tensor):
                state[key] = piece.of(value.detach()).clone()
            else:
                state[key] = piece.of(shared.tensor.detach())  # the step may set .data
                if not shared.is_current:
                    state[key].copy_(piece.of(value))
        return state

    def store(self, piece: Piece, state: State) -> bool:
        """Writes a piece's new state to shared memory. Returns False if it does not fit there."""
        shared, tensors = self._tensors.get(piece.parameter, {}), _tensors_of(state)
        if shared.keys() != tensors.keys():
            return False
        for key, value in tensors.items():
            if value.dim() == 0 and piece.start > 0:  # the first piece stores the scalars
                continue
            whole = shared[key].tensor
            target = piece.of(whole) if whole.dim() else whole
            if not _is_like(value, target):
                return False
            if target.data_ptr() != value.data_ptr():
                target.copy_(value)
        return True

    def covers(self, layout: ShardLayout) -> bool:
        """Returns whether shared memory has been allocated for the state of this layout."""
        return len(self._tensors) == len(layout.parameters)

    def is_inherited(self) -> bool:
        """Returns whether a forked child may read the shared memory."""
        return bool(self._tensors and self._memory and self._memory.children)

    def forget(self) -> None:
        """Stops writing the shared memory. The next ``exchange`` moves the state to new memory."""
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
        previous = self._memory
        if reallocates:
            templates = [_template(*form) for forms, _ in entries for form in forms.values()]
            self._memory, shared = layout.host.allocate(templates)
            tensors = iter(shared)
            self._tensors = {
                parameter: {key: next(tensors) for key in forms}
                for parameter, (forms, _) in zip(layout.parameters, entries, strict=True)
            }
            for piece, state in updated:
                self.store(piece, state)
                state.clear()  # frees the private tensors
            layout.host.barrier()
        for parameter in parameters_of(optimizer):  # a plain step creates the entries in this order
            if parameter in positions and any(entries[positions[parameter]]):
                optimizer.state.setdefault(parameter, {})
        self.expose(optimizer)
        if previous is not None and previous is not self._memory:
            previous.detach_mappings()
        for parameter, (_, values) in zip(layout.parameters, entries, strict=True):
            if values:
                optimizer.state[parameter].update(values)

    def expose(self, optimizer: torch.optim.Optimizer) -> None:
        """Gives the new values to ``optimizer.state``, once all ranks have stored their pieces."""
        for parameter, tensors in self._tensors.items():
            for key, shared in tensors.items():
                own = optimizer.state[parameter].get(key)
                if not (shared.is_current or _is_like(own, shared.tensor)):
                    own = optimizer.state[parameter][key] = torch.empty_like(shared.tensor)
                # A loaded state often shares its storage with the checkpoint.
                shared.expose(own, keeps_aliases=False)

    def _copy_tensors(self, state_dict: dict[str, Any]) -> None:
        if self.is_aliased or self._memory is None:
            return
        state_dict["state"] = {
            index: own | {key: value.clone() for key, value in _tensors_of(own).items()}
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


def _is_like(value: object, tensor: torch.Tensor) -> bool:
    if not (isinstance(value, torch.Tensor) and value.layout is torch.strided):
        return False
    return (value.shape, value.dtype) == (tensor.shape, tensor.dtype)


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
