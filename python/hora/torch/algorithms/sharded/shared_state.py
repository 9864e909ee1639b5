"""Optimizer state that the ranks of a host store once, in shared memory."""

from __future__ import annotations

import io
import pickle
import weakref
from collections.abc import Mapping, Sequence
from typing import Any, TypeGuard

import torch

from hora.errors import UsageError
from hora.torch.algorithms.sharded.shard_layout import Piece, ShardLayout
from hora.torch.algorithms.sharded.shared_tensor import HostMemory, SharedTensor, is_plain
from hora.torch.optimizer.aliases import state_tensors
from hora.torch.optimizer.parameter_names import parameters_of

State = dict[Any, Any]  # an entry of Optimizer.state


class SharedState:
    """Keeps the tensors of ``optimizer.state`` in the shared memory of a host.

    Every rank sees the complete state, so ``state_dict`` needs no communication, but updates only
    its own pieces. The script's tensors keep their identity, and their aliases follow the updates.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._memory: HostMemory | None = None
        self._tensors: dict[torch.Tensor, dict[Any, SharedTensor]] = {}  # by parameter and key
        # The storages from checkpoints, which scripts also load before they wrap the optimizer.
        loaded = self._loaded = weakref.WeakSet(_storages_of(optimizer))
        hook = optimizer.register_load_state_dict_post_hook(
            lambda own: loaded.update(_storages_of(own))
        )
        weakref.finalize(self, hook.remove).atexit = False

    def inspect(self, optimizer: torch.optim.Optimizer) -> None:
        """Finds the tensors that the script has modified. Call it before any rank updates."""
        for parameter, tensors in self._tensors.items():
            state = optimizer.state.get(parameter, {})
            for key, shared in tensors.items():
                shared.inspect(state.get(key))

    def modified(
        self, optimizer: torch.optim.Optimizer, layout: ShardLayout
    ) -> tuple[list[Any], list[torch.Tensor]]:
        """Returns the values that may differ from the shared ones, and those shared ones."""
        values: list[Any] = []
        replaced = []
        for parameter in layout.parameters:
            state = dict(optimizer.state.get(parameter, ()))
            for key, shared in self._tensors.get(parameter, {}).items():
                if shared.is_current:
                    state.pop(key, None)
                else:
                    replaced.append(shared.tensor)
            values += state.values()
        return values, replaced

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
        shared = self._tensors.get(piece.parameter, {})
        tensors = _tensors_of(state)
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
        by_parameter = dict(zip(layout.parameters, entries, strict=True))
        previous = self._memory
        if reallocates:
            templates = [_template(*form) for forms, _ in entries for form in forms.values()]
            self._memory, shared = layout.host.allocate(templates)
            tensors = iter(shared)
            allocated = {
                parameter: {key: next(tensors) for key in forms}
                for parameter, (forms, _) in by_parameter.items()
            }
            # A plain step creates the entries in this order.
            self._tensors = {p: allocated[p] for p in parameters_of(optimizer) if p in allocated}
            for piece, state in updated:
                self.store(piece, state)
                state.clear()  # frees the private tensors
            layout.host.barrier()
        self.expose(optimizer, {parameter: own for parameter, (_, own) in by_parameter.items()})
        if previous is not None and previous is not self._memory:
            previous.detach_mappings()

    def expose(
        self, optimizer: torch.optim.Optimizer, values: Mapping[torch.Tensor, State] | None = None
    ) -> None:
        """Gives the new values to ``optimizer.state``, once all ranks have stored their pieces.

        ``values`` has each parameter's entries that are not tensors.
        """
        for parameter, tensors in self._tensors.items():
            state = optimizer.state.get(parameter, {})
            added = {}  # a signal handler must not find an entry before it has its values
            for key, shared in tensors.items():
                own = state.get(key)
                if not (shared.is_current or _is_like(own, shared.tensor)):
                    own = added[key] = torch.empty_like(shared.tensor)
                may_move = shared.is_mappable and not shared.is_current
                shared.expose(own, is_loaded=may_move and own.untyped_storage() in self._loaded)
            if values is not None:
                added |= values[parameter]
                for key in state.keys() - tensors.keys() - added.keys():
                    del state[key]
            if added:
                optimizer.state.setdefault(parameter, added).update(added)


def has_other_values(state: State) -> bool:
    """Returns whether a state has entries that cannot be stored in shared memory."""
    return len(_tensors_of(state)) != len(state)


def _storages_of(optimizer: torch.optim.Optimizer) -> list[torch.UntypedStorage]:
    tensors = state_tensors(optimizer, parameters_of(optimizer))
    return [tensor.untyped_storage() for tensor in tensors if is_plain(tensor)]


def _is_strided(value: object) -> TypeGuard[torch.Tensor]:
    return isinstance(value, torch.Tensor) and value.layout is torch.strided


def _tensors_of(state: State) -> State:
    return {key: value for key, value in state.items() if _is_strided(value)}


def _is_like(value: object, tensor: torch.Tensor) -> bool:
    return _is_strided(value) and (value.shape, value.dtype) == (tensor.shape, tensor.dtype)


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
