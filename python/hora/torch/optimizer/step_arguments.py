"""The arguments of a call of ``step``, which reach the wrapped optimizer in the same form."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Closure = Callable[[], Any]


class StepArguments:
    """The script's arguments, of which hora may replace only the closure."""

    __slots__ = ("_args", "_kwargs")

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._args = args
        self._kwargs = kwargs

    @property
    def closure(self) -> Closure | None:
        """The closure. A first argument that is not callable, such as a loss, is none."""
        first = self._args[0] if self._args else None
        closure: Closure | None = self._kwargs.get("closure", first)
        return closure if callable(closure) else None

    def others(self) -> list[str]:
        """Returns descriptions of the arguments other than a closure or its default, None."""
        args = self._args
        if args and "closure" not in self._kwargs and (args[0] is None or callable(args[0])):
            args = args[1:]
        return [*map(repr, args), *(name for name in self._kwargs if name != "closure")]

    def with_closure(self, closure: Closure | None) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Returns the positional and keyword arguments, with ``closure`` in place of the own."""
        if self.closure is None:
            if closure is None:
                return self._args, self._kwargs
        elif closure is None and not self.others():  # hora has called the closure itself
            return (), {}
        if "closure" in self._kwargs:
            return self._args, self._kwargs | {"closure": closure}
        return (closure, *self._args[1:]), self._kwargs
