"""A rank's client for the job's parameter servers."""

from __future__ import annotations

import math
import os
import random
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from hora import _core
from hora.config.env_vars import get_seconds
from hora.errors import ErrorReason, HoraError, ResourceError, UsageError
from hora.membership import detect
from hora.membership.offers import candidates, offer_of_name, reach
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import split_endpoint
from hora.process_sets import ProcessSet, id_of, rank_in_set
from hora.torch.algorithms.server_update_rules import ADD_RULE, Rule
from hora.torch.algorithms.tensor_values import real_view
from hora.torch.operations.tensor_lists import to_host_all
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.replica_check import allreduce_max

_SERVERS = "HORA_SERVERS"
_PROCESS_TOKEN = os.urandom(8).hex()  # identifies the job if horarun did not start it

# The server-side optimizer state by parameter name: the update count and the moments.
ServerState = dict[str, tuple[int, list[torch.Tensor]]]


class ParameterDelta(NamedTuple):
    """The update of one parameter. ``push`` is a float32 tensor on the CPU; None means zeros."""

    parameter: torch.Tensor
    push: torch.Tensor | None
    rule: Rule


class ParameterClient:
    """A rank's server connections. Construction is collective and starts a new worker group.

    The first rank that pushes supplies the group's initial parameters and ``server_state``.
    ``encoding`` selects the codecs for pushes, which update ``residuals`` (by parameter name).
    Ranks that have called ``join()`` are not part of the group.

    Attributes:
        group: The group's ID, which is the same on all of its ranks.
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
        residuals: dict[str, torch.Tensor],
    ) -> None:
        path = os.environ.get(SECRET_FILE)
        if not path:
            raise UsageError(f"{SECRET_FILE} is not set. Set it to the file with the servers' key")
        secret = read_secret(Path(path))
        reducer.assign_names()
        self._op_name = f"{reducer.prefix}parameter servers"
        self._process_set = process_set
        rank, size = rank_in_set(process_set)
        proposal = _lineage(reducer, process_set) << 32 | random.SystemRandom().getrandbits(32)
        self.group, *present = self._maximum(proposal, *(other == rank for other in range(size)))
        timeout_s = get_seconds("HORA_STALL_ABORT_SECONDS", os.environ)
        self._client = _core.ParameterClient(
            [_choose_address(server) for server in addresses],
            secret.job_id,
            bytes.fromhex(secret.key),
            _core.topology().rank,
            (self.group, sum(present[:rank]), sum(present)),
            staleness,
            damp,
            timeout_s or math.inf,
        )
        self._reducer = reducer
        self._initial_state = server_state
        self._encoding = encoding
        self._encodings: dict[str, GradientEncoding] = {}  # by name
        self._residuals = residuals
        self._pulled: dict[torch.Tensor, torch.Tensor] = {}  # the servers' last reply
        self._revision = 1  # counts steps and flushes, so that the servers apply each edit once

    def send_edits(self, *, overwrite: bool = False) -> None:
        """Sends the changes that the script has made to the parameters since the last pull.

        The servers add the updates of other ranks since that pull, unless ``overwrite`` is set.
        """
        tensors = []
        names = self._names()
        for (parameter, name), current in zip(names.items(), as_float32_all(names), strict=True):
            if parameter not in self._pulled:
                self._pulled[parameter] = current.clone()
                continue
            before = self._pulled[parameter]
            rounded = before.to(real_view(parameter).dtype).float()
            if not torch.equal(rounded, current):
                is_changed = rounded != current
                after = torch.where(is_changed, current, before)
                if overwrite:
                    before = before.masked_fill(is_changed, math.nan)
                tensors.append((name, before, after, ADD_RULE, (), 0))
        if tensors:
            self._client.edit(self._revision, tensors)

    def exchange(self, step: int, weight: float, deltas: Sequence[ParameterDelta]) -> None:
        """Pushes one step's deltas and pulls the parameters. Call ``send_edits`` first."""
        names = self._names()
        tensors = []
        codecs = []
        residuals = []
        for delta in deltas:
            name = names[delta.parameter]
            values = self._pulled[delta.parameter]
            updates, moments = self._initial_state.get(name, (0, []))
            tensors.append((name, values, delta.push, delta.rule, moments, updates))
            codecs.append(self._codec_of(name, delta))
            has_feedback = codecs[-1][1]
            if has_feedback and name not in self._residuals:
                self._residuals[name] = torch.zeros_like(values)
            residuals.append(self._residuals[name] if has_feedback else None)
        self._client.exchange(step, weight, tensors, codecs, residuals)
        self._initial_state = {}
        self._revision += 1
        for delta in deltas:
            _load(delta.parameter, self._pulled[delta.parameter])

    def _codec_of(self, name: str, delta: ParameterDelta) -> tuple[int, bool, bool, float]:
        """Returns the engine's compression options for this push."""
        if name not in self._encodings:
            self._encodings[name] = self._encoding.for_parameter(name, delta.parameter)
        pushed = [] if delta.push is None else [delta.push]
        return self._encodings[name].options_for(name, pushed).compression

    def pause(self) -> None:
        """Stops other ranks from waiting for this one until its next push or ``flush``."""
        self._client.pause()

    def flush(self, steps: int) -> int:
        """Loads the servers' final values on all ranks, and returns the largest ``steps``."""
        self.pause()
        # Each maximum is also a barrier: for all pushes, then all edits, then all reads.
        most_steps, self._revision = self._maximum(steps, self._revision)
        if steps == most_steps:  # the other ranks have changed outdated values
            self.send_edits(overwrite=True)
        self._revision += 1
        self._maximum(0)
        self._client.resume()
        self.read()
        self._maximum(0)
        return most_steps

    def read(self) -> None:
        """Replaces the parameters with the servers' current values."""
        values, _ = self._read(0)
        self._pulled |= values
        for parameter, value in values.items():
            _load(parameter, value)

    def read_state(self, moments: int) -> ServerState:
        """Returns the servers' optimizer state, with ``moments`` tensors for each parameter."""
        return self._read(moments)[1] if moments else {}

    def _read(self, moments: int) -> tuple[dict[torch.Tensor, torch.Tensor], ServerState]:
        names = self._names()
        values = float32_copies(list(names))
        buffers = [[torch.zeros_like(value) for _ in range(moments)] for value in values.values()]
        rows = zip(names.values(), values.values(), buffers, strict=True)
        updates = self._client.read([(name, v, None, ADD_RULE, own, 0) for name, v, own in rows])
        return values, dict(zip(names.values(), zip(updates, buffers, strict=True), strict=True))

    def _names(self) -> dict[torch.Tensor, str]:
        """Returns the names of the trainable parameters."""
        names = self._reducer.names_by_parameter
        return {parameter: name for parameter, name in names.items() if parameter.requires_grad}

    def _maximum(self, *numbers: int) -> list[int]:
        return allreduce_max(numbers, self._process_set, self._op_name)


def _lineage(reducer: GradientReducer, process_set: ProcessSet) -> int:
    """Returns a positive 31-bit number that identifies an optimizer across recoveries."""
    bootstrap = detect.session.horarun_assignment()
    job = bootstrap.job_id if bootstrap else _PROCESS_TOKEN
    return zlib.crc32(f"{job} {id_of(process_set)} {reducer.prefix}".encode()) >> 1 or 1


def as_float32(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor as contiguous float32 on the CPU, without a copy if possible.

    A complex value becomes two values, as in PyTorch's optimizers.
    """
    dense = _dense_and_real(tensor)
    if not dense.is_floating_point() or dense.element_size() > 4:
        raise UsageError(
            f"parameter servers store float32; {tensor.dtype} would lose precision. Use a "
            "model with float32 parameters"
        )
    return dense.to(device="cpu", dtype=torch.float32).contiguous()


def as_float32_all(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yields ``as_float32`` of each tensor. Waits for a GPU once."""
    return map(as_float32, to_host_all(_dense_and_real(t) if t.is_cuda else t for t in tensors))


def float32_copies(parameters: Sequence[torch.Tensor]) -> dict[torch.Tensor, torch.Tensor]:
    """Returns a copy of ``as_float32`` for each parameter. Waits for a GPU once."""
    return dict(zip(parameters, map(torch.clone, as_float32_all(parameters)), strict=True))


def _dense_and_real(tensor: torch.Tensor) -> torch.Tensor:
    return real_view(tensor.to_dense() if tensor.is_sparse else tensor.resolve_conj())


def _load(parameter: torch.Tensor, values: torch.Tensor) -> None:
    """Copies values from the CPU into a parameter, without waiting for a GPU."""
    source = values.pin_memory() if parameter.is_cuda else values
    real_view(parameter).copy_(source, non_blocking=parameter.is_cuda)


def server_addresses(count: int | None) -> list[str]:
    """Returns the first ``count`` servers, or all if None. Raises UsageError if too few exist."""
    found = [entry.strip() for entry in os.environ.get(_SERVERS, "").split(",") if entry.strip()]
    if len(found) < (count or 1):
        raise UsageError(
            f"ParameterServer needs {count or 1} server(s), but the job has {len(found)}. Start it "
            f"with 'horarun --servers {count or 1} ...', or run 'hora server' and set {_SERVERS}"
        )
    return found[:count]


def _choose_address(server: str) -> str:
    """Returns the "ip:port" to use for an entry of HORA_SERVERS. Blocks if it has several."""
    offer = ",".join(offer_of_name(*split_endpoint(each)) for each in server.split("+"))
    first, *others = candidates(offer)
    timeout_s = get_seconds("HORA_START_TIMEOUT_SECONDS", os.environ)
    try:
        return reach(offer, timeout_s, waits_for_server=True) if others else first
    except HoraError as error:
        raise ResourceError(
            f"cannot connect to a parameter server: {error}", reason=ErrorReason.UNREACHABLE
        ) from None
