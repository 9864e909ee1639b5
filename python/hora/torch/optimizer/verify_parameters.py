"""The check that all ranks have the same parameters under the same names."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from hashlib import blake2b

import torch
from torch.nn.parameter import is_lazy

from hora.errors import MismatchError
from hora.process_sets import ProcessSet
from hora.torch.operations.gather_scatter import allgather
from hora.torch.optimizer.replica_check import ReplicaCheck, allreduce_max, checksum

_MAX_FINGERPRINTS = 1 << 17  # with more parameters, comparing values would take seconds

_REMEDY = (
    "Create the optimizers in the same order on every rank, each with the same parameters. Pass "
    "named_parameters=model.named_parameters() to match parameters by name instead of by position. "
    "Do not collect parameters in a Python set, whose order differs between processes"
)


def verify_same_parameters(
    op_name: str,
    parameters: Sequence[tuple[str, torch.Tensor]],
    all_parameters: Sequence[torch.Tensor],
    process_set: ProcessSet,
    steps: int,
) -> ReplicaCheck:
    """Raises ``MismatchError`` on every rank unless all have the same parameters. Collective.

    Names, shapes and dtypes must match. Default names do not reveal reordered parameters of equal
    shape, so values are compared too: if ``parameters`` or ``all_parameters`` (those of all
    optimizers) hold the same set of values on all ranks, as after a broadcast, each value must have
    the same name everywhere. Parameters with identical values, such as zero biases, can only be
    distinguished by name.

    Returns:
        The check that compares the values from now on, which continues after ``steps`` steps.
    """
    local = sorted((f"{name} {_shape_and_dtype(p)}", id(p)) for name, p in parameters)
    texts = [text for text, _ in local]
    lists = [texts]
    for candidates in ([parameter for _, parameter in parameters], all_parameters):
        fingerprints = _fingerprints(candidates) if len(candidates) <= _MAX_FINGERPRINTS else {}
        lists += [[fingerprints.get(key, "") for _, key in local], sorted(fingerprints.values())]
    same_shapes, *same = _are_same(op_name, lists, process_set)
    if not same_shapes:
        difference = _describe_difference(op_name, texts, process_set)
        raise MismatchError(f"the ranks' optimizers differ: {difference}. {_REMEDY}")
    if any(values and not order for order, values in zip(same[::2], same[1::2], strict=True)):
        raise MismatchError(
            "the ranks' optimizers have the same parameters in another order, so that gradients of "
            f"different parameters would be averaged. {_REMEDY}"
        )
    return ReplicaCheck(f"{op_name}.replicas", process_set, steps)


def _shape_and_dtype(parameter: torch.Tensor) -> str:
    shape = "lazy" if is_lazy(parameter) else tuple(parameter.shape)
    return f"{shape} {str(parameter.dtype).removeprefix('torch.')}"


def _fingerprints(parameters: Sequence[torch.Tensor]) -> dict[int, str]:
    """Returns a fingerprint of each parameter by ``id``: its first values.

    If several parameters start with the same values, a checksum of all values is appended.
    """
    fingerprints = {id(parameter): _first_values(parameter) for parameter in parameters}
    kinds = {p: (fingerprints[id(p)], p.dtype, p.shape) for p in parameters if fingerprints[id(p)]}
    count = Counter(kinds.values())
    for parameter, kind in kinds.items():
        if count[kind] > 1:
            fingerprints[id(parameter)] += f" {checksum(parameter)}"
    return fingerprints


def _first_values(parameter: torch.Tensor) -> str:
    values = parameter.detach()
    if type(values) is not torch.Tensor or is_lazy(parameter) or values.numel() == 0:
        return ""
    while values.dim() > 1:
        values = values[0]
    return str(values.reshape(-1)[:4].double().tolist()) if values.is_floating_point() else ""


def _are_same(op_name: str, lists: Iterable[list[str]], process_set: ProcessSet) -> list[bool]:
    """Returns whether each list is the same on all ranks, ignoring ranks that called ``join()``."""
    digests = (blake2b("\n".join(texts).encode(), digest_size=7).digest() for texts in lists)
    numbers = [sign * int.from_bytes(digest, "big") for digest in digests for sign in (1, -1)]
    bounds = allreduce_max(numbers, process_set, op_name)
    return [high == -low for high, low in zip(bounds[::2], bounds[1::2], strict=True)]


def _describe_difference(op_name: str, texts: list[str], process_set: ProcessSet) -> str:
    """Describes the first difference between a rank's parameters and the first rank's."""
    local = bytearray(json.dumps(texts).encode() + b"\n")
    gathered = allgather(
        torch.frombuffer(local, dtype=torch.uint8), name=f"{op_name}.names", process_set=process_set
    )
    lists = [json.loads(line) for line in bytes(gathered.tolist()).splitlines()]
    ranks = list(process_set.ranks)
    for rank, other in zip(ranks, lists, strict=True):
        if other == lists[0]:
            continue
        only_other = [text for text in other if text not in set(lists[0])][:3]
        only_first = [text for text in lists[0] if text not in set(other)][:3]
        return (
            f"rank {rank} has {', '.join(only_other) or 'nothing'} where rank {ranks[0]} has "
            f"{', '.join(only_first) or 'nothing'}"
        )
    return "some parameters exist on only some ranks"
