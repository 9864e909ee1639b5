"""A rank's client for the job's parameter servers."""

from __future__ import annotations

import math
import os
import random
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from hora import _core
from hora.config.env_vars import get_seconds
from hora.errors import UsageError
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import endpoint, resolve, split_endpoint
from hora.ops import ReduceOp
from hora.process_sets import ProcessSet, rank_in_set
from hora.torch.algorithms.server_update_rules import ADD_RULE, Rule
from hora.torch.operations.allreduces import allreduce
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.reducer import GradientReducer

_SERVERS = "HORA_SERVERS"

# The server-side optimizer state by parameter name: the update count and the moments.
ServerState = dict[str, tuple[int, list[torch.Tensor]]]


class ParameterDelta(NamedTuple):
    """The update of one parameter. ``before`` and ``push`` are float32 tensors on the CPU."""

    parameter: torch.Tensor
    before: torch.Tensor
    push: torch.Tensor | None
    rule: Rule


class ParameterClient:
    """A rank's server connections. Construction is collective and starts a new worker group.

    The first rank that pushes supplies the group's initial parameters and ``server_state``.
    ``encoding`` selects the codecs for pushes.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        reducer: GradientReducer,
        process_set: ProcessSet,
        *,
        staleness: float,
        damp: bool,
        server_state: ServerState,
        encoding: GradientEncoding,
    ) -> None:
        path = os.environ.get(SECRET_FILE)
        if not path:
            raise UsageError(f"{SECRET_FILE} is not set. Set it to the file with the servers' key")
        secret = read_secret(Path(path))
        group = allreduce_max(random.SystemRandom().getrandbits(62), process_set)
        timeout_s = get_seconds("HORA_STALL_ABORT_SECONDS", os.environ)
        self._client = _core.ParameterClient(
            [endpoint(resolve(host), port) for host, port in map(split_endpoint, addresses)],
            secret.job_id, bytes.fromhex(secret.key), _core.topology().rank,
            (group, *rank_in_set(process_set)), staleness, damp, timeout_s or math.inf,
        )  # fmt: skip
        self._reducer = reducer
        self._initial_state = server_state
        self._encoding = encoding
        self._encodings: dict[str, GradientEncoding] = {}  # by name

    @property
    def staleness(self) -> int:
        """The largest number of steps by which this rank has led the slowest one."""
        return self._client.staleness

    def exchange(self, step: int, weight: float, deltas: Sequence[ParameterDelta]) -> None:
        """Pushes one step's deltas and replaces the parameters with the servers' values."""
        names = self._names()
        tensors, codecs = [], []
        for delta in deltas:
            name = names[delta.parameter]
            updates, moments = self._initial_state.get(name, (0, []))
            tensors.append((name, delta.before, delta.push, delta.rule, moments, updates))
            codecs.append(self._codec_of(name, delta))
        self._client.exchange(step, weight, tensors, codecs)
        self._initial_state = {}
        for delta in deltas:
            delta.parameter.detach().copy_(delta.before)

    def _codec_of(self, name: str, delta: ParameterDelta) -> tuple[int, bool, bool, float]:
        """Returns the engine's compression options for this push."""
        if name not in self._encodings:
            self._encodings[name] = self._encoding.for_parameter(name, delta.parameter)
        pushed = [] if delta.push is None else [delta.push]
        return self._encodings[name].options_for(name, pushed).compression

    def pause(self) -> None:
        """Stops other ranks from waiting for this one until its next push."""
        self._client.pause()

    def read(self) -> None:
        """Replaces the parameters with the servers' current values."""
        values = {parameter: as_float32(parameter) for parameter in self._names()}
        self._read(values, 0)
        for parameter, value in values.items():
            parameter.detach().copy_(value)

    def read_state(self, moments: int) -> ServerState:
        """Returns the servers' optimizer state, with ``moments`` tensors for each parameter."""
        if moments == 0:
            return {}
        return self._read({p: as_float32(p).clone() for p in self._names()}, moments)

    def _read(self, values: dict[torch.Tensor, torch.Tensor], moments: int) -> ServerState:
        names = self._names()
        buffers = [[torch.zeros_like(value) for _ in range(moments)] for value in values.values()]
        tensors = [
            (names[parameter], value, None, ADD_RULE, buffer, 0)
            for (parameter, value), buffer in zip(values.items(), buffers, strict=True)
        ]
        updates = self._client.read(tensors)
        return dict(zip(names.values(), zip(updates, buffers, strict=True), strict=True))

    def _names(self) -> dict[torch.Tensor, str]:
        """Returns the names of the trainable parameters."""
        names = self._reducer.names_by_parameter
        return {parameter: name for parameter, name in names.items() if parameter.requires_grad}


def as_float32(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor as contiguous float32 on the CPU, without a copy if possible."""
    if not tensor.is_floating_point() or tensor.element_size() > 4:
        raise UsageError(f"parameter servers store float32; {tensor.dtype} would lose precision")
    dense = tensor.detach().to_dense() if tensor.is_sparse else tensor.detach()
    return dense.to(device="cpu", dtype=torch.float32).contiguous()


def allreduce_max(number: int, process_set: ProcessSet) -> int:
    """Returns the maximum of ``number`` over the ranks. Also serves as a barrier."""
    numbers = torch.tensor([number], dtype=torch.int64, device="cpu")
    return int(allreduce(numbers, op=ReduceOp.MAX, process_set=process_set))


def server_addresses(count: int | None) -> list[str]:
    """Returns the first ``count`` servers, or all if None. Raises UsageError if too few exist."""
    found = [entry.strip() for entry in os.environ.get(_SERVERS, "").split(",") if entry.strip()]
    if len(found) < (count or 1):
        raise UsageError(
            f"ParameterServer needs {count or 1} server(s), but the job has {len(found)}. Start it "
            f"with 'horarun --servers {count or 1} ...', or run 'hora server' and set {_SERVERS}"
        )
    return found[:count]
