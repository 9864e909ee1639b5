"""The interface through which ``hora verify`` takes part in the divided calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol

from hora.torch.divided.arguments.arguments import Arguments
from hora.torch.divided.balancing.division import Division
from hora.torch.divided.history import History
from hora.torch.divided.options import Options, Signature

PieceArguments = tuple[list[Any], dict[str, Any]]  # the positional and the keyword arguments


class Definition(Protocol):
    """What an observer reads of a divided function."""

    @property
    def name(self) -> str:
        """The prefix of its operations, such as ``data_parallel.Linear``."""

    @property
    def options(self) -> Options:
        """The options of ``data_parallel``."""

    @property
    def signature(self) -> Signature:
        """The names of its parameters."""

    @property
    def history(self) -> History:
        """What it has learned from its earlier calls."""


class Observer(Protocol):
    """The type of ``Call.observer``, which must be set before the first ``data_parallel``.

    An observed call does not replace the generators, so the observer decides its random numbers.
    """

    def wrap(
        self, shared: Definition, function: Callable[..., Any], divided: Callable[..., Any]
    ) -> Callable[..., Any]:
        """Returns what the script calls instead of ``divided``, which divides ``function``."""

    def pieces(
        self, arguments: Arguments, division: Division, pieces: list[PieceArguments]
    ) -> Iterable[PieceArguments]:
        """Yields the items of ``pieces``. The function runs on each before the next is taken."""

    def undivided_total(self, call: str, value: Any, count: Any) -> Any:
        """Returns the result of ``batch_mean`` or ``batch_sum`` outside a divided call."""
