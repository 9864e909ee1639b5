"""The sample of parameters and buffers that one divided call compares across the ranks.

The ranks may sample different tensors, because their rows may have used different parameters. Each
fingerprint therefore has an identifier, and only those with the same identifier are compared.
"""

from __future__ import annotations

import functools
import math
from array import array
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any

import numpy
import torch
from numpy.typing import NDArray
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from hora._internal.message_text import ranks_text
from hora.errors import MismatchError
from hora.torch.divided import fingerprints
from hora.torch.divided.equal_values import late_checks
from hora.torch.divided.inventory import every_nth
from hora.torch.optimizer.replica_check import DIVIDED_CALL_REMEDY
from hora.torch.parts.rows import GatheredRows

_ELEMENTS = 1024  # each call compares this many elements of a tensor, and the next call other ones

# The remainder of an identifier modulo 4 says what a difference means.
STRICT = 0  # an error
TRIAL = 1  # the ranks have sampled different tensors
SEED_TRIAL = 2  # the same, but an error if all such tensors differ

Describe = Callable[[], tuple[str, str]]  # returns the subject and the remedy of an error
Numbers = NDArray[numpy.float64]


class StateSample:
    """Add the tensors, send the result of ``tensors``, and pass the gathered rows to ``check``.

    Attributes:
        number: That of the call, which selects the tensors and their elements.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self._rows = array("d")  # pairs of an identifier and a fingerprint, which is NaN on a GPU
        self._on_gpu: list[torch.Tensor] = []
        self._gpu_tolerances: list[float] = []
        self._descriptions: dict[float, Describe] = {}
        self._listeners: dict[float, Callable[[bool], None]] = {}

    def add(self, key: str, tensor: torch.Tensor, describe: Describe, rule: int = STRICT) -> float:
        """Adds a tensor unless its values are unavailable. Returns its identifier."""
        identifier = _identifier_of(key) + rule
        if not _is_readable(tensor):
            return identifier
        elements = _elements_of(tensor.detach(), self.number)
        tolerance = fingerprints.tolerance_of(tensor)
        if elements.is_cuda:
            self._on_gpu.append(elements.float())
            self._gpu_tolerances.append(tolerance)
            self._rows.extend((identifier, math.nan))
        else:
            self._rows.extend((identifier, fingerprints.of_elements(elements, tolerance)))
        self._descriptions[identifier] = describe
        return identifier

    def add_count(self, key: str, count: int) -> float:
        """Adds an integer that may differ. Returns its identifier."""
        identifier = _identifier_of(key) + TRIAL
        self._rows.extend((identifier, count))
        return identifier

    def listen(self, identifier: float, listener: Callable[[bool], None]) -> None:
        """Passes to ``listener`` whether a value is equal on all ranks, once that is known."""
        self._listeners[identifier] = listener

    def tensors(self, dtype: torch.dtype, gpu: torch.device | None) -> list[torch.Tensor]:
        """Returns a vector of ``dtype`` on the host, and a matrix on ``gpu`` unless that is None.

        Without ``gpu``, the call has neither arguments nor results on a GPU. A function that uses
        one has thus waited for it already, so this method may read it.
        """
        on_gpu = self._gpu_fingerprints() if self._on_gpu else None
        if gpu is None and on_gpu is not None:
            rows = numpy.frombuffer(self._rows).reshape(-1, 2)
            rows[numpy.isnan(rows[:, 1]), 1] = on_gpu.tolist()
        on_host = torch.frombuffer(self._rows, dtype=dtype)
        if gpu is None:
            return [on_host]
        on_gpu = torch.empty(0, dtype=torch.float64, device=gpu) if on_gpu is None else on_gpu
        return [on_host, on_gpu.to(gpu)[:, None]]

    def _gpu_fingerprints(self) -> torch.Tensor:
        on_gpu = [each.to(self._on_gpu[0].device) for each in self._on_gpu]
        rows = fingerprints.finite(pad_sequence(on_gpu, batch_first=True)).double()
        values = fingerprints.of_rows(rows, 1.0)
        torch._foreach_div_(values.unbind(), self._gpu_tolerances)
        return values

    def check(self, on_host: GatheredRows, on_gpu: GatheredRows | None = None) -> None:
        """Raises if the ranks' values differ. A later call compares those on a GPU."""
        data = on_host.whole.view(torch.uint8).numpy().tobytes()
        if on_gpu is None and data == self._rows.tobytes() * len(on_host.counts):
            for listener in self._listeners.values():
                listener(True)
            return
        identifiers, values = numpy.frombuffer(data).reshape(-1, 2).T
        counts = [each * on_host.whole.element_size() // 16 for each in on_host.counts]
        ranks = numpy.repeat(numpy.arange(len(counts)), counts)
        is_late = numpy.isnan(values)
        self._compare(identifiers[~is_late], ranks[~is_late], "", values[~is_late])
        if on_gpu is not None and is_late.any():
            self._on_gpu = []
            arguments = identifiers[is_late], ranks[is_late], " in an earlier call"
            late_checks.add(on_gpu.whole, functools.partial(self._compare, *arguments))

    def _compare(
        self, identifiers: Numbers, ranks: Any, when: str, gathered: Numbers | Sequence[Any]
    ) -> None:
        values = numpy.ravel(gathered)
        distinct, firsts, groups = numpy.unique(identifiers, return_index=True, return_inverse=True)
        distances = numpy.abs(values - values[firsts][groups])
        differs = numpy.zeros(len(distinct), bool)
        differs[groups[distances >= 1]] = True
        for identifier, each in zip(distinct.tolist(), differs.tolist(), strict=True):
            if identifier in self._listeners:
                self._listeners[identifier](not each)
        is_fault = differs & (distinct % 4 == STRICT)
        if differs[is_seed_trial := distinct % 4 == SEED_TRIAL].all():
            is_fault |= is_seed_trial
        if not is_fault.any():
            return
        first = firsts[is_fault].min()
        others = ranks[(groups == groups[first]) & (distances >= 1)].tolist()
        describe = self._descriptions.get(float(identifiers[first]))
        subject, remedy = describe() if describe else with_parameter_remedy("a tensor")
        raise MismatchError(
            f"data_parallel: {subject} has other values on {ranks_text(others)} than on rank "
            f"{ranks[first]}{when}. {remedy}",
            ranks=(int(ranks[first]), *others),
        )


def with_parameter_remedy(subject: str) -> tuple[str, str]:
    """Returns the description of a trainable tensor."""
    return subject, DIVIDED_CALL_REMEDY


@functools.lru_cache(maxsize=4096)
def _identifier_of(key: str) -> float:
    """Returns a multiple of 4 that float64 stores exactly."""
    return 4.0 * int.from_bytes(
        blake2b(key.encode(errors="replace"), digest_size=6).digest(), "big"
    )


def _is_readable(tensor: torch.Tensor) -> bool:
    """Returns False for a lazy or sharded tensor, and for one whose memory FSDP2 has freed."""
    if type(tensor) not in (nn.Parameter, torch.Tensor) or tensor.layout is not torch.strided:
        return False
    is_dense = (tensor.is_cpu or tensor.is_cuda) and not (tensor.is_quantized or tensor.is_nested)
    return is_dense and tensor.numel() > 0 and tensor.untyped_storage().nbytes() > 0


def _elements_of(tensor: torch.Tensor, number: int) -> torch.Tensor:
    """Returns a vector of evenly spaced elements, without a copy of a large tensor."""
    count = tensor.numel()
    if count <= _ELEMENTS:
        elements = tensor.reshape(-1)
    elif tensor.is_contiguous():
        elements = tensor.view(-1)[every_nth(count, _ELEMENTS, number)]
    else:
        indices = every_nth(count, _ELEMENTS, number).indices(count)
        elements = tensor.take(torch.arange(*indices, device=tensor.device))
    return elements.abs() if elements.is_complex() else elements
