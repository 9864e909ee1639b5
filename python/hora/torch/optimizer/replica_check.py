"""The checks that all ranks have the same parameters, and that their values stay equal."""

from __future__ import annotations

import json
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from numbers import Real
from typing import Any

import torch
from torch.cuda import OutOfMemoryError
from torch.nn.parameter import is_lazy

from hora._internal.script_warnings import warn
from hora.core.ops import ReduceOp
from hora.errors import DivergenceWarning, MismatchError
from hora.frameworks.replica_check import describe_difference, describe_hyperparameters
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.checksums import Checksums
from hora.torch.operations.gather_scatter import allgather
from hora.torch.operations.tensor_lists import read_all

NamedTensors = Sequence[tuple[str, torch.Tensor]]
_UNKNOWN = 1 << 62  # exceeds every sum of checksums
_OUT_OF_MEMORY = _UNKNOWN + 1

_MAX_FINGERPRINTS = 1 << 17  # with more parameters, comparing values would take seconds

_REMEDY = (
    "Create the optimizers in the same order on every rank, each with the same parameters. "
    "Do not collect parameters in a Python set, whose order differs between processes"
)
_NAMES_REMEDY = (
    "Pass named_parameters=model.named_parameters() to match parameters by name instead of by "
    "position"
)
_BROADCAST_ADVICE = (
    "Call hvd.broadcast_parameters(model, root_rank) before training and after join(), and change "
    "parameters in the same way on all ranks. Different processors can also round differently"
)
DIVIDED_CALL_REMEDY = (
    "A divided call needs the same parameters on all ranks. Call hvd.set_seed(0) before the script "
    "creates the model, load weights on all ranks, and give them the same learning rate. "
    "Embedding(max_norm=...) changes the rows that it reads, so call that layer on the whole batch "
    "before each divided call, under torch.no_grad(). Initialize a layer that depends on data, "
    "such as ActNorm, with one call of model.module on a whole batch. With LocalSGD or Gossip, "
    "train on the shards of hvd.DistributedSampler, and call optimizer.flush() before a divided "
    "call"
)
_ROUNDING = 1e-4  # relative to a parameter's norm
_ROUNDING_OF_16_BITS = 1e-2
_CHUNK = 1 << 22  # the most elements that are compared at once

# The models that divided calls read. Their parameters may differ only by rounding.
divided_models: weakref.WeakSet[torch.nn.Module] = weakref.WeakSet()


def is_read_by_divided_calls(parameter_ids: set[int]) -> bool:
    """Returns whether a parameter with one of these IDs belongs to ``divided_models``."""
    return any(not parameter_ids.isdisjoint(map(id, x.parameters())) for x in list(divided_models))


def is_comparison_due(count: int, max_interval: int | None = None) -> bool:
    """Returns whether the step or the call with this number, from 1, compares all tensors."""
    return count.bit_count() == 1 or (max_interval is not None and count % max_interval == 0)


def exceeds_rounding(tensor: torch.Tensor, name: str, process_set: ProcessSet) -> bool:
    """Returns whether tensors with different checksums differ by more than rounding. Collective.

    Elements that are not finite count as 0.
    """
    own = tensor.detach()
    own = torch.view_as_real(own.resolve_conj()) if own.is_complex() else own
    if not own.is_floating_point():
        return True
    norms = []
    for chunk in torch.split(own.reshape(-1), _CHUNK):
        values = chunk.to(torch.float32, copy=True).nan_to_num_(0.0, 0.0, 0.0)
        largest = allreduce_(values.clone(), name=name, op=ReduceOp.MAX, process_set=process_set)
        pair = largest.sub_(values), values
        norms.append(torch.stack([torch.linalg.vector_norm(x, dtype=torch.float64) for x in pair]))
    distance, norm = torch.linalg.vector_norm(torch.stack(norms), dim=0).tolist()
    tolerance = _ROUNDING if own.element_size() > 2 else _ROUNDING_OF_16_BITS
    return bool(allreduce_max([distance > tolerance * norm], process_set, f"{name}.result")[0])


class ReplicaCheck:
    """Compares checksums of tensors across the ranks at steps 1, 2, 4, 8 and so on.

    The first call always compares, and aligns the step counts, which differ after ``join()`` and in
    a new group. Only allreduce is used, so ranks that have joined are left out. From step 3 on, a
    comparison does not wait for the GPUs: it is made in the first step that has their checksums.

    A difference is a warning. If divided calls read the tensors, it is instead an error, unless
    rounding explains it.

    Attributes:
        steps: The number of steps so far, including those of an earlier check.
    """

    def __init__(
        self, op_name: str, process_set: ProcessSet, steps: int, call: str = "DistributedOptimizer"
    ) -> None:
        self._call = call
        self._op_name = op_name
        self._process_set = process_set
        self.steps = steps
        self._is_aligned = False
        self._pending: tuple[list[str], Checksums] | None = None
        self._warnings_before = DivergenceWarning.issued

    def step(self, replicas: Callable[[], NamedTensors], optimizer: torch.optim.Optimizer) -> None:
        """Counts a step. If a check is due, reports once if ``replicas()`` differ. Collective.

        The message names a hyperparameter of the wrapped ``optimizer`` that differs, if any does.
        """
        self.steps += 1
        if self._pending is None:
            if self._is_aligned and not is_comparison_due(self.steps):
                return
            named = [(name, tensor) for name, tensor in replicas() if not is_lazy(tensor)]
            try:
                self._pending = [name for name, _ in named], Checksums(each for _, each in named)
            except OutOfMemoryError:  # all ranks omit this comparison
                self.steps, *_ = self._maximum([self.steps, _OUT_OF_MEMORY, _OUT_OF_MEMORY])
                self._is_aligned = True
                return
        names, checksums = self._pending
        total = checksums.total(wait=self.steps <= 2 or not self._is_aligned)
        bounds = [_UNKNOWN] * 2 if total is None else [total, -total]
        self.steps, high, low = self._maximum([self.steps, *bounds])
        self._is_aligned = True
        self._pending = self._pending if high == _UNKNOWN else None
        if high in (_UNKNOWN, _OUT_OF_MEMORY, -low):
            return
        self._report(names, checksums.tolist(), dict(replicas()), optimizer)

    def _report(
        self,
        names: list[str],
        sums: list[int],
        tensors: dict[str, torch.Tensor],
        optimizer: torch.optim.Optimizer,
    ) -> None:
        order = sorted(range(len(names)), key=names.__getitem__)  # the same on all ranks
        is_read = is_read_by_divided_calls(set(map(id, tensors.values())))
        (is_error,) = self._maximum([is_read])
        if is_error:
            bounds = self._maximum([sign * sums[i] for i in order for sign in (1, -1)])
            name = f"{self._op_name}.values"
            for index, high, low in zip(order, bounds[::2], bounds[1::2], strict=True):
                tensor = None if high == -low else tensors.get(names[index])  # it may be removed
                if tensor is None or not exceeds_rounding(tensor, name, self._process_set):
                    sums[index] = -1
            if max(sums) < 0:
                return
        difference = describe_difference(names, sums, order, self._process_set, self._maximum)
        values = hyperparameters_of(optimizer)
        advice = describe_hyperparameters(values, self._process_set, self._maximum)
        if is_error:
            raise MismatchError(
                f"{self._call}: the ranks train different models: {difference}. "
                f"{advice or DIVIDED_CALL_REMEDY}"
            )
        if DivergenceWarning.issued == self._warnings_before:
            warn(
                f"{self._call}: the ranks train different models: {difference}. "
                f"{advice or _BROADCAST_ADVICE}. Pass check_replicas=False if the difference is "
                "intended",
                DivergenceWarning,
            )

    def _maximum(self, numbers: Sequence[int]) -> list[int]:
        return allreduce_max(numbers, self._process_set, self._op_name)


def hyperparameters_of(optimizer: torch.optim.Optimizer, owner: str = "") -> dict[str, Any]:
    """Returns the numeric options of the groups, as ``describe_hyperparameters`` takes them.

    ``owner`` is the name of the optimizer, if there may be several.
    """
    values = {}
    for index, group in enumerate(optimizer.param_groups):
        place = f"parameter group {index}" + (f" of '{owner}'" if owner else "")
        for key in sorted(group.keys() - {"params"}, key=lambda key: (key != "lr", str(key))):
            if (value := _as_numbers(group[key])) is not None:
                title = "The learning rate" if key == "lr" else "The hyperparameter"
                values[f"{title} '{key}' in {place}"] = value
    return values


def _as_numbers(value: Any) -> Any:
    """Returns a Python number or a list of them, or None for any other value."""
    if isinstance(value, torch.Tensor):
        return _as_numbers(value.item()) if value.numel() == 1 else None
    if isinstance(value, tuple | list):
        items = [_as_numbers(item) for item in value]
        return None if None in items else items
    if isinstance(value, int):
        return value
    return float(value) if isinstance(value, Real) else None


def verify_same_parameters(
    op_name: str,
    parameters: NamedTensors,
    all_parameters: Sequence[torch.Tensor],
    process_set: ProcessSet,
    steps: int,
    *,
    groups: Iterable[Sequence[str]] = (),
    call: str = "DistributedOptimizer",
) -> ReplicaCheck:
    """Raises ``MismatchError`` on every rank unless all have the same parameters. Collective.

    Names, shapes and dtypes must match. Default names do not reveal reordered parameters of equal
    shape, so values are compared too: if ``parameters`` or ``all_parameters`` (those of all
    optimizers) hold the same set of values on all ranks, as after a broadcast, each value must have
    the same name everywhere. Parameters with identical values, such as zero biases, can only be
    distinguished by name. ``groups`` has the names of each group's members, which must match too.
    ``call`` has created the optimizer, and selects the wording of the messages.

    Returns:
        The check that compares the values from now on, which continues after ``steps`` steps.
    """
    local = sorted((f"{name} {_shape_and_dtype(p)}", id(p)) for name, p in parameters)
    texts = [text for text, _ in local]
    group_texts = sorted(f"[{', '.join(names)}]" for names in groups)
    lists = [texts, group_texts]
    for candidates in ([parameter for _, parameter in parameters], all_parameters):
        try:
            fingerprints = _fingerprints(candidates) if len(candidates) <= _MAX_FINGERPRINTS else {}
        except OutOfMemoryError:  # the ranks then compare no values
            fingerprints = {}
        lists += [[fingerprints.get(key, "") for _, key in local], sorted(fingerprints.values())]
    same_shapes, same_groups, *same = _are_same(op_name, lists, process_set)
    remedy = f"{_REMEDY}. {_NAMES_REMEDY}" if call == "DistributedOptimizer" else _REMEDY
    if not same_shapes:
        difference = _describe_difference(op_name, texts, process_set)
        raise MismatchError(f"the ranks' optimizers differ: {difference}. {remedy}")
    if any(values and not order for order, values in zip(same[::2], same[1::2], strict=True)):
        raise MismatchError(
            "the ranks' optimizers have the same parameters in another order, so that gradients of "
            f"different parameters would be averaged. {remedy}"
        )
    if not same_groups:
        difference = _describe_difference(op_name, group_texts, process_set)
        raise MismatchError(
            f"the ranks' optimizers have different groups: {difference}. Pass the same groups= on "
            "all ranks, with their members in the same order"
        )
    return ReplicaCheck(f"{op_name}.replicas", process_set, steps, call)


def _shape_and_dtype(parameter: torch.Tensor) -> str:
    shape = "lazy" if is_lazy(parameter) else tuple(parameter.shape)
    return f"{shape} {str(parameter.dtype).removeprefix('torch.')}"


def _fingerprints(parameters: Sequence[torch.Tensor]) -> dict[int, str]:
    """Returns a fingerprint of each parameter by ``id``: its first values.

    If several parameters start with the same values, a checksum of all values is appended.
    """
    firsts = {id(p): values for p in parameters if (values := _first_values(p)) is not None}
    fingerprints = dict.fromkeys(map(id, parameters), "")
    fingerprints.update(zip(firsts, map(str, read_all(list(firsts.values()))), strict=True))
    kinds = {p: (fingerprints[id(p)], p.dtype, p.shape) for p in parameters if fingerprints[id(p)]}
    count = Counter(kinds.values())
    ambiguous = [parameter for parameter, kind in kinds.items() if count[kind] > 1]
    for parameter, checksum in zip(ambiguous, Checksums(ambiguous).tolist(), strict=True):
        fingerprints[id(parameter)] += f" {checksum}"
    return fingerprints


def _first_values(parameter: torch.Tensor) -> torch.Tensor | None:
    """Returns four values of the first row, which is repeated if it is shorter."""
    values = parameter if is_lazy(parameter) else parameter.detach()
    if type(values) is not torch.Tensor or values.numel() == 0:
        return None
    if not values.is_floating_point():
        return None
    while values.dim() > 1:
        values = values[0]
    values = values.reshape(-1)[:4].double()
    return values if len(values) == 4 else values.repeat(4)[:4]


def digest_of(texts: Iterable[str]) -> int:
    """Returns a hash of 56 bits, which is the same in all processes."""
    return int.from_bytes(blake2b("\n".join(texts).encode(), digest_size=7).digest(), "big")


def _are_same(op_name: str, lists: Iterable[list[str]], process_set: ProcessSet) -> list[bool]:
    """Returns whether each list is the same on all ranks, ignoring ranks that called ``join()``."""
    numbers = [sign * digest for digest in map(digest_of, lists) for sign in (1, -1)]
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


def allreduce_max(numbers: Sequence[int], process_set: ProcessSet, name: str | None) -> list[int]:
    """Returns the elementwise maximum over the ranks that have not joined. Also a barrier."""
    tensor = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    return allreduce_(tensor, name=name, op=ReduceOp.MAX, process_set=process_set).tolist()
