"""The sample of parameters and buffers that one divided call compares across the ranks.

The ranks may sample different tensors, because their rows may have used different parameters. Each
fingerprint therefore has an identifier, and only those with the same identifier are compared.

The header of a call has only a *summary* of the sample, whatever its size. The ranks exchange the
identifiers and the fingerprints themselves if their summaries differ.
"""

from __future__ import annotations

import functools
import math
import zlib
from array import array
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any

import numpy
import torch
from numpy.typing import NDArray
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from hora import runtime
from hora._internal.message_text import ranks_text
from hora.errors import MismatchError
from hora.torch.divided.checks import fingerprints
from hora.torch.divided.checks.equal_values import late_checks
from hora.torch.divided.checks.inventory import every_nth
from hora.torch.divided.optimizers import DIVIDED_CALL_REMEDY
from hora.torch.operations.gather_scatter import allgather
from hora.torch.parts.rows import GatheredRows

_ELEMENTS = 1024  # each call compares this many elements of a tensor, and the next call other ones

# The remainder of an identifier modulo 4 says what a difference means.
STRICT = 0  # an error
TRIAL = 1  # the ranks have sampled different tensors
SEED_TRIAL = 2  # the same, but an error if all such tensors differ

Describe = Callable[[], tuple[str, str]]  # returns the subject and the remedy of an error
Numbers = NDArray[numpy.float64]


class StateSample:
    """Add the tensors, send the results of ``encode``, and pass those of all ranks to ``check``.

    Attributes:
        number: That of the call, which selects the tensors and their elements.
    """

    def __init__(self, name: str, number: int) -> None:
        """``name`` is the prefix of the call's operations."""
        self.number = number
        self._name = name
        self._values: dict[float, float] = {}  # the fingerprints by identifier; NaN on a GPU
        self._on_gpu: dict[float, tuple[torch.Tensor, float]] = {}  # the elements and the tolerance
        self._descriptions: dict[float, Describe] = {}
        self._listeners: dict[float, Callable[[bool], None]] = {}

    def add(self, key: str, tensor: torch.Tensor, describe: Describe, rule: int = STRICT) -> float:
        """Adds a tensor unless its values are unavailable. Returns its identifier."""
        identifier = _identifier_of(key) + rule
        if not _is_readable(tensor):
            return identifier
        selection = every_nth(tensor.numel(), _ELEMENTS, self.number)
        if tensor.is_cuda:
            elements = fingerprints.select_elements(tensor, selection).float()
            self._on_gpu[identifier] = elements, fingerprints.tolerance_of(tensor)
            self._values[identifier] = math.nan
        else:
            self._values[identifier] = fingerprints.of_selection(tensor, selection)
        self._descriptions[identifier] = describe
        return identifier

    def add_count(self, key: str, count: int) -> float:
        """Adds an integer that may differ. Returns its identifier."""
        identifier = _identifier_of(key) + TRIAL
        self._values[identifier] = count
        return identifier

    def listen(self, identifier: float, listener: Callable[[bool], None]) -> None:
        """Passes to ``listener`` whether a value is equal on all ranks, once that is known."""
        self._listeners[identifier] = listener

    def encode(self, gpu: torch.device | None) -> tuple[tuple[float, float], list[torch.Tensor]]:
        """Returns the summary, and the rows to send on ``gpu`` unless that is None.

        Without ``gpu``, the call has neither arguments nor results on a GPU. A function that uses
        one has thus waited for it already, so this method may read it.
        """
        on_gpu, self._on_gpu = self._on_gpu, {}
        rows = []
        if gpu is not None:
            rows.append(_gpu_fingerprints(list(on_gpu.values()), gpu)[:, None])
        elif items := list(on_gpu.values()):
            values = _gpu_fingerprints(items, items[0][0].device).tolist()
            self._values.update(zip(on_gpu, values, strict=True))
        # A rank's fingerprints on a GPU count as negative identifiers, and not in the sum.
        signed = array("d", [-x if math.isnan(y) else x for x, y in self._values.items()])
        total = sum(x * y for x, y in enumerate(self._values.values(), 1) if not math.isnan(y))
        return (zlib.crc32(signed), total), rows

    def check(self, summaries: Sequence[Sequence[float]], on_gpu: GatheredRows | None) -> None:
        """Raises if the ranks' values differ. A later call compares those on a GPU. Collective."""
        digests, totals = summaries
        if len(set(digests)) == 1 and max(totals) - min(totals) < 0.5:
            late = [x for x, y in self._values.items() if math.isnan(y)]
            for identifier in (self._listeners.keys() & self._values.keys()).difference(late):
                self._listeners[identifier](True)
            if late:
                ranks = numpy.arange(len(digests)).repeat(len(late))
                self._compare_later(numpy.tile(late, len(digests)), ranks, on_gpu)
            return
        own = [(runtime.rank(), *each) for each in self._values.items()]
        rows = torch.tensor(own, dtype=torch.float64, device="cpu")
        ranks, identifiers, values = allgather(rows, f"{self._name}.state").numpy().T
        ranks, is_late = ranks.astype(int), numpy.isnan(values)
        self._compare(identifiers[~is_late], ranks[~is_late], "", values[~is_late])
        if is_late.any():
            self._compare_later(identifiers[is_late], ranks[is_late], on_gpu)

    def _compare_later(self, identifiers: Numbers, ranks: Any, on_gpu: GatheredRows | None) -> None:
        assert on_gpu is not None
        compare = functools.partial(self._compare, identifiers, ranks, " in an earlier call")
        late_checks.add(on_gpu.whole, compare)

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


def _gpu_fingerprints(items: list[tuple[torch.Tensor, float]], gpu: torch.device) -> torch.Tensor:
    """Takes the elements and the tolerance of each tensor."""
    if not items:
        return torch.empty(0, dtype=torch.float64, device=gpu)
    rows = pad_sequence([elements.to(gpu) for elements, _ in items], batch_first=True)
    first = items[0][1]
    values = fingerprints.of_rows(fingerprints.finite(rows).double(), first)
    if all(tolerance == first for _, tolerance in items):
        return values
    return torch.stack([values[i] * (first / tolerance) for i, (_, tolerance) in enumerate(items)])
