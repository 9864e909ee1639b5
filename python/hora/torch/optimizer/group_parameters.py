"""A stand-in for the "params" of a parameter group, which detects that a script iterates them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

_READS = "__iter__ __reversed__ __getitem__ __add__ copy"
_OTHERS = "__len__ __setitem__ __delitem__ __iadd__ append extend insert pop remove clear sort"


class GuardedParameters(list[torch.Tensor]):
    """Forwards to the ``original`` list, and calls ``before_read`` before returning parameters."""

    def __init__(self, original: list[torch.Tensor], before_read: Callable[[], None]) -> None:
        super().__init__(original)
        self.original, self.before_read = original, before_read

    def __radd__(self, other: list[torch.Tensor]) -> list[torch.Tensor]:
        return other + self.copy()

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        return list, (self.original,)


def _forwarding(name: str) -> Callable[..., Any]:
    def method(self: GuardedParameters, *args: Any, **kwargs: Any) -> Any:
        if name in _READS.split():
            self.before_read()
        return getattr(self.original, name)(*args, **kwargs)

    return method


for _name in f"{_READS} {_OTHERS}".split():
    setattr(GuardedParameters, _name, _forwarding(_name))
