"""Whether all ranks mean the same parameters by the same names, before they average them."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ctypes import c_char
from hashlib import blake2b

import torch
from torch.nn.parameter import is_lazy

from hora.errors import HoraError, MismatchError, PeerFailedError
from hora.ops import ReduceOp
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce
from hora.torch.operations.gather_scatter import allgather
from hora.torch.optimizer.reducer.reducer import GradientReducer

__all__ = ["ended_if_lost", "refuse_others"]

_MOST_MARKS = 1 << 17  # of more parameters, the values are not looked at: that takes seconds
# Of a digest; the squares of such numbers, of all ranks, add up in 64 bits.
_NUMBERS, _BYTES = 4, 3

_HOW_TO_MEND = (
    "make the same optimizers from the same parameters in the same order on every rank (a Python "
    "set has another order in each process), or name them: "
    "named_parameters=model.named_parameters()"
)


@contextmanager
def ended_if_lost(reducer: GradientReducer) -> Iterator[None]:
    """Where another rank fails meanwhile, no gradient stays under way.

    Otherwise whoever looks at the optimizer next, to restore it, would wait for them, and fail.
    """
    try:
        yield
    except PeerFailedError:
        with suppress(HoraError):
            reducer.finish()
        raise


def refuse_others(
    meeting: str,
    parameters: Sequence[tuple[str, torch.Tensor]],
    everything: Sequence[torch.Tensor],
    process_set: ProcessSet,
) -> None:
    """Raises ``MismatchError`` on every rank unless all have the same parameters. Collective.

    Names and shapes must be the same. Parameters of the same shape in another order have the same
    default names, and are told by their values: where those of this optimizer, or ``everything``
    that a rank trains, are the same on all ranks, as after a broadcast, each must be under the same
    name. Only those that are equal in every value, such as biases of zeros, cannot be told apart
    without names.
    """
    mine = sorted((f"{name} {_form(parameter)}", id(parameter)) for name, parameter in parameters)
    texts = [text for text, _ in mine]
    lists = [texts]
    for known in ([parameter for _, parameter in parameters], everything):
        marks = _marks(known) if len(known) <= _MOST_MARKS else {}
        lists += [[marks.get(one, "") for _, one in mine], sorted(marks.values())]
    same_forms, *same = _are_same(meeting, lists, process_set)
    if not same_forms:
        difference = _difference(meeting, texts, process_set)
        raise MismatchError(f"the ranks' optimizers differ: {difference}; {_HOW_TO_MEND}")
    if any(values and not order for order, values in zip(same[::2], same[1::2], strict=True)):
        raise MismatchError(
            "the ranks' optimizers have the same parameters in another order, so that gradients of "
            f"different ones would be averaged; {_HOW_TO_MEND}"
        )


def _form(parameter: torch.Tensor) -> str:
    shape = "lazy" if is_lazy(parameter) else tuple(parameter.shape)
    return f"{shape} {str(parameter.dtype).removeprefix('torch.')}"


def _marks(parameters: Sequence[torch.Tensor]) -> dict[int, str]:
    """By ``id``, what tells parameters of the same shape apart: how they begin.

    Where several begin alike, a digest of all of their values.
    """
    marks = {id(parameter): _beginning(parameter) for parameter in parameters}
    kinds = {one: (marks[id(one)], one.dtype, one.shape) for one in parameters if marks[id(one)]}
    count = Counter(kinds.values())
    for parameter, kind in kinds.items():
        if count[kind] > 1:
            marks[id(parameter)] += _digest(parameter)
    return marks


def _digest(parameter: torch.Tensor) -> str:
    values = parameter.detach().cpu().contiguous()
    size = values.numel() * values.element_size()
    return blake2b((c_char * size).from_address(values.data_ptr()), digest_size=8).hexdigest()


def _beginning(parameter: torch.Tensor) -> str:
    values = parameter.detach()
    if type(values) is not torch.Tensor or is_lazy(parameter) or values.numel() == 0:
        return ""
    while values.dim() > 1:
        values = values[0]
    return str(values.reshape(-1)[:4].double().tolist()) if values.is_floating_point() else ""


def _are_same(
    meeting: str, lists: Iterable[Iterable[str]], process_set: ProcessSet
) -> tuple[bool, ...]:
    """Whether each list is the same on all ranks; those that have joined have no say.

    One sum tells: n numbers are equal if the sum of their squares, times n, is their sum squared.
    """
    numbers: list[int] = []
    for texts in lists:
        digest = blake2b("\n".join(texts).encode(), digest_size=_NUMBERS * _BYTES).digest()
        numbers += [
            int.from_bytes(digest[at : at + _BYTES], "big") for at in range(0, len(digest), _BYTES)
        ]
    mine = [1, *numbers, *(number * number for number in numbers)]
    total = allreduce(
        torch.tensor(mine, dtype=torch.int64, device="cpu"),
        name=meeting,
        op=ReduceOp.SUM,
        process_set=process_set,
    ).tolist()
    ranks, sums, squares = total[0], total[1 : len(numbers) + 1], total[len(numbers) + 1 :]
    equal = [ranks * square == total * total for total, square in zip(sums, squares, strict=True)]
    return tuple(all(equal[at : at + _NUMBERS]) for at in range(0, len(equal), _NUMBERS))


def _difference(meeting: str, texts: list[str], process_set: ProcessSet) -> str:
    """The first thing in which a rank differs from the first one."""
    mine = bytearray(json.dumps(texts).encode() + b"\n")
    gathered = allgather(
        torch.frombuffer(mine, dtype=torch.uint8), name=f"{meeting}.names", process_set=process_set
    )
    lists = [json.loads(line) for line in bytes(gathered.tolist()).splitlines()]
    ranks = list(process_set.ranks)
    for rank, other in zip(ranks, lists, strict=True):
        if other == lists[0]:
            continue
        here = [text for text in other if text not in set(lists[0])][:3]
        there = [text for text in lists[0] if text not in set(other)][:3]
        return (
            f"rank {rank} has {', '.join(here) or 'nothing'} where rank {ranks[0]} has "
            f"{', '.join(there) or 'nothing'}"
        )
    return "in what only some of them have"
