"""The results of a divided call that raise when the script uses them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch.utils._pytree import tree_leaves

from hora.errors import UsageError

# horarun prints a message only once if all lines after the first are indented.
DECORATOR_REMEDY = """\
Compute it inside a divided function, and combine it with hvd.batch_mean or hvd.batch_sum:
    @hvd.data_parallel
    def compute_loss(batch):
        return hvd.batch_mean(model(**batch).loss, count)
    count is the number of terms in the mean: len(batch["labels"]) for a classifier, and \
(batch["labels"][:, 1:] != -100).sum() for a causal model of Transformers
    Add a term of only the weights, such as a penalty, to the result of batch_sum instead of its \
argument"""

_OPERATORS = "add sub mul matmul truediv floordiv mod pow and or xor"
_METHODS = """
    abs array bool call complex contains eq float format ge getitem gt index int invert iter le len
    lt ne neg pos reduce_ex round setitem str"""


class Unjoined:
    """Stands for a value that covers only a part of the batch. Every use raises ``UsageError``."""

    __array_priority__ = 1000  # NumPy's operators then leave the operation to this class
    __hash__ = object.__hash__

    def __init__(self, message: str) -> None:
        self._message = message

    def __repr__(self) -> str:
        return f"<{self._message.partition('. ')[0]}>"

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._raise()

    @classmethod
    def __torch_function__(
        cls, _function: Any, _types: Any, args: Any = (), kwargs: Any = None
    ) -> NoReturn:
        found: Unjoined = next(x for x in tree_leaves((args, kwargs)) if isinstance(x, Unjoined))
        found._raise()

    def _raise(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        raise UsageError(self._message)


for _name in [*_METHODS.split(), *(x + y for x in ("", "r") for y in _OPERATORS.split())]:
    setattr(Unjoined, f"__{_name}__", Unjoined._raise)


def message_of(value: Unjoined) -> str:
    """Returns the error message for a use of ``value``."""
    return value._message


class PendingTotal(Unjoined):
    """The result of ``batch_mean`` or ``batch_sum`` for one of several pieces."""

    def __init__(self, call: str, value: Any, count: Any) -> None:
        super().__init__(
            f"data_parallel: the result of {call} can only be returned. With mask, a rank runs its "
            "rows in several pieces, so the result exists only after the function has ended. "
            "Return it and compute with it after the call, or pass pieces=1"
        )
        self.term = call, value, count

    def __iter__(self) -> NoReturn:
        raise _NotIterableError(self._message)


class _NotIterableError(UsageError, TypeError):
    """Tells code that tries ``iter``, such as ``ModelOutput``, that it has got a single value."""


class Unconfirmed(torch.Tensor):
    """A result on a GPU that must be equal on all ranks. Its first use starts the comparison.

    Operations on it return ordinary tensors.
    """

    _on_first_use: list[Callable[[], None]]

    @classmethod
    def of(cls, tensor: torch.Tensor, on_first_use: Callable[[], None]) -> Unconfirmed:
        """Returns an alias of ``tensor``, with its gradient."""
        result = tensor.as_subclass(cls)
        result._on_first_use = [on_first_use]
        return result

    @classmethod
    def __torch_function__(
        cls, function: Any, _types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            for each in tree_leaves((args, kwargs)):
                while isinstance(each, Unconfirmed) and each._on_first_use:
                    each._on_first_use.pop()()
            return function(*args, **(kwargs or {}))

    def __reduce_ex__(self, protocol: Any) -> Any:
        plain: Any = self.detach()  # a checkpoint gets an ordinary tensor
        return plain.__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> torch.Tensor:
        return self.detach().clone()
