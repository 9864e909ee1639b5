"""A rank's way to the parameter servers of its job."""

from __future__ import annotations

import math
import os
import random
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from hora import _core
from hora.config.env_vars import seconds_of
from hora.errors import UsageError
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import endpoint, resolve, split_endpoint
from hora.ops import ReduceOp
from hora.process_sets import ProcessSet, rank_in_set
from hora.torch.algorithms.server_update_rules import ADDING, Rule
from hora.torch.operations.allreduces import allreduce
from hora.torch.optimizer.reducer.encoding import GradientForms
from hora.torch.optimizer.reducer.reducer import GradientReducer

__all__ = ["Change", "Learnt", "ServedParameters", "agreed", "on_host", "server_addresses"]

_SERVERS = "HORA_SERVERS"

# Of an optimizer that steps on the servers, by a parameter's name: its steps, and its moments.
Learnt = dict[str, tuple[int, list[torch.Tensor]]]


class Change(NamedTuple):
    """What a rank has learnt of a parameter; ``before`` and ``push`` as of ``on_host``."""

    parameter: torch.Tensor
    before: torch.Tensor
    push: torch.Tensor | None
    rule: Rule


class ServedParameters:
    """Owns the connections. To make one is collective: the ranks are a group new to the servers.

    These begin with the parameters of the rank that comes first, and with ``learnt``. ``forms`` say
    how pushes travel.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        reducer: GradientReducer,
        process_set: ProcessSet,
        *,
        staleness: float,
        damp: bool,
        learnt: Learnt,
        forms: GradientForms,
    ) -> None:
        path = os.environ.get(SECRET_FILE)
        if not path:
            raise UsageError(f"{SECRET_FILE} is not set: it names the file with the servers' key")
        secret = read_secret(Path(path))
        group = agreed(random.SystemRandom().getrandbits(62), process_set)
        patience = seconds_of("HORA_STALL_ABORT_SECONDS", os.environ)
        self._client = _core.ParameterClient(
            [endpoint(resolve(host), port) for host, port in map(split_endpoint, addresses)],
            secret.job_id, bytes.fromhex(secret.key), _core.topology().rank,
            (group, *rank_in_set(process_set)), staleness, damp, patience or math.inf,
        )  # fmt: skip
        self._reducer = reducer
        self._learnt = learnt
        self._forms = forms
        self._own_forms: dict[str, GradientForms] = {}  # by name

    @property
    def staleness(self) -> int:
        """The most steps that this rank has been ahead of the slowest one."""
        return self._client.staleness

    def exchange(self, step: int, weight: float, changes: Sequence[Change]) -> None:
        """Pushes what was learnt in a step; parameters are then what all have learnt."""
        names = self._names()
        tensors, codecs = [], []
        for change in changes:
            name = names[change.parameter]
            updates, moments = self._learnt.get(name, (0, []))
            tensors.append((name, change.before, change.push, change.rule, moments, updates))
            codecs.append(self._codec_of(name, change))
        self._client.exchange(step, weight, tensors, codecs)
        self._learnt = {}
        for change in changes:
            change.parameter.detach().copy_(change.before)

    def _codec_of(self, name: str, change: Change) -> tuple[int, bool, bool, float]:
        """For this push."""
        if name not in self._own_forms:
            self._own_forms[name] = self._forms.of(name, change.parameter)
        pushed = [] if change.push is None else [change.push]
        return self._own_forms[name].terms_of(name, pushed).compression

    def rest(self) -> None:
        """Lets nobody wait for this rank until it pushes again."""
        self._client.rest()

    def read(self) -> None:
        """Gives this rank the parameters as they are now."""
        values = {parameter: on_host(parameter) for parameter in self._names()}
        self._read(values, 0)
        for parameter, value in values.items():
            parameter.detach().copy_(value)

    def learnt(self, moments: int) -> Learnt:
        """What an optimizer with so many moments has learnt on the servers; nothing with none."""
        if moments == 0:
            return {}
        return self._read({p: on_host(p).clone() for p in self._names()}, moments)

    def _read(self, values: dict[torch.Tensor, torch.Tensor], moments: int) -> Learnt:
        names = self._names()
        rooms = [[torch.zeros_like(value) for _ in range(moments)] for value in values.values()]
        tensors = [
            (names[parameter], value, None, ADDING, room, 0)
            for (parameter, value), room in zip(values.items(), rooms, strict=True)
        ]
        updates = self._client.read(tensors)
        return dict(zip(names.values(), zip(updates, rooms, strict=True), strict=True))

    def _names(self) -> dict[torch.Tensor, str]:
        """Of the parameters that are trained."""
        names = self._reducer.names_by_parameter
        return {parameter: name for parameter, name in names.items() if parameter.requires_grad}


def on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Its numbers as servers take them: the same memory if that will do."""
    if not tensor.is_floating_point() or tensor.element_size() > 4:
        raise UsageError(
            f"parameter servers keep float32 numbers, which {tensor.dtype} is more than"
        )
    dense = tensor.detach().to_dense() if tensor.is_sparse else tensor.detach()
    return dense.to(device="cpu", dtype=torch.float32).contiguous()


def agreed(number: int, process_set: ProcessSet) -> int:
    """The largest of the ranks' numbers, once all are here."""
    numbers = torch.tensor([number], dtype=torch.int64, device="cpu")
    return int(allreduce(numbers, op=ReduceOp.MAX, process_set=process_set))


def server_addresses(count: int | None) -> list[str]:
    """The first ``count`` of the job's servers, or all. Raises UsageError where there are fewer."""
    found = [word.strip() for word in os.environ.get(_SERVERS, "").split(",") if word.strip()]
    if len(found) < (count or 1):
        raise UsageError(
            f"ParameterServer needs {count or 1} of the job's servers, and there are {len(found)}: "
            f"start it with 'horarun --servers {count or 1} …', or start 'hora server' and set "
            f"{_SERVERS}"
        )
    return found[:count]
