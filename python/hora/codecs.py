"""Codecs: how gradients travel between hosts in fewer bytes than they have."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NoReturn

from hora.errors import UsageError

__all__ = ["BF16", "FP16", "Codec", "CodecsByName", "Int4", "Int8", "OneBit", "TopK"]


@dataclass(frozen=True)
class Codec:
    """One of the classes below, for ``compression=``.

    The ranks of a host add up their gradients first, in shared memory; what the hosts then send
    each other is encoded, added up in float32, and encoded once more. So the error does not grow
    with the number of hosts, and all ranks have the same result.

    Attributes:
        feedback: what is lost on the way is kept, and added to the gradient of the next step.
        warmup: how many gradients of each parameter travel as they are first.
        min_numel: smaller gradients travel as they are, and so do those of one dimension (biases,
            norms): they are few bytes, and lose most.
        inside_hosts: also between the ranks of one host, which only takes time: to try it out.
    """

    feedback: bool = True
    warmup: int = 0
    min_numel: int = 1024
    inside_hosts: bool = False

    _number: ClassVar[int] = 0

    def __post_init__(self) -> None:
        for name in ("warmup", "min_numel"):
            value = getattr(self, name)
            if not isinstance(value, int) or value < 0:
                raise UsageError(f"{type(self).__name__}({name}={value!r}): a whole number from 0")

    @property
    def terms(self) -> tuple[int, bool, bool, float]:
        """The engine's words for it."""
        return self._number, self.feedback, self.inside_hosts, self._share

    def takes(self, gradient: Any) -> bool:
        """Whether this gradient is worth it."""
        return bool(gradient.dim() > 1 and gradient.numel() >= self.min_numel)

    @property
    def _share(self) -> float:
        return 0.0

    def _refuse(self, *_: Any) -> NoReturn:
        raise UsageError(
            f"{self!r} works for DistributedOptimizer, allreduce and grouped_allreduce, outside of "
            "torch.compile; pass Compression.fp16 or Compression.bf16 here"
        )

    # What is called where only a ``Compressor`` can be used.
    compress = decompress = _refuse


# Methods are inherited: to write them anew would take milliseconds of the import.
_same_fields = dataclass(frozen=True, init=False, repr=False, eq=False)


@dataclass(frozen=True)
class _Rounding(Codec):
    feedback: bool = False


@_same_fields
class BF16(_Rounding):
    """bfloat16: half the bytes, float32's range, 8 bits of precision."""

    _number: ClassVar[int] = 1


@_same_fields
class FP16(_Rounding):
    """float16: half the bytes, 11 bits of precision. Sums and means do not overflow on the way."""

    _number: ClassVar[int] = 2


@_same_fields
class Int8(Codec):
    """Integers of 8 bits, with a scale for each 256 of them: a quarter of the bytes."""

    _number: ClassVar[int] = 3


@_same_fields
class Int4(Codec):
    """Integers of 4 bits, with a scale for each 64 of them: an eighth of the bytes, nearly."""

    _number: ClassVar[int] = 4


@_same_fields
class OneBit(Codec):
    """Signs, with a mean magnitude for each 128 of them: 1/28 of the bytes.

    With Adam, let a tenth of the training be ``warmup``.
    """

    _number: ClassVar[int] = 5


@dataclass(frozen=True)
class TopK(Codec):
    """The largest numbers only: with a ``share`` of 0.01, 1/88 to 1/55 of the bytes."""

    share: float = 0.01

    _number: ClassVar[int] = 6

    def __post_init__(self) -> None:
        super().__post_init__()
        if not (isinstance(self.share, (int, float)) and 0 < self.share <= 0.5):
            raise UsageError(f"TopK(share={self.share!r}): a number above 0, up to 0.5")

    @property
    def _share(self) -> float:
        return float(self.share)


class CodecsByName:
    """For each parameter the codec of the first pattern that is found in its name.

    ``patterns`` has codecs, or None for what travels as it is, by regular expression. What no
    pattern is found in travels as it is, too. Raises ``UsageError`` for what is no pattern or no
    codec, and for a pattern that decides for none of ``names``.
    """

    def __init__(self, patterns: Mapping[str, Codec | None], names: Collection[str]) -> None:
        self._patterns: list[tuple[re.Pattern[str], Codec | None]] = []
        for pattern, codec in patterns.items():
            if codec is not None and not isinstance(codec, Codec):
                raise UsageError(
                    f"compression has {codec!r} for {pattern!r}: give a codec, such as hvd.Int8(), "
                    "or None"
                )
            try:
                self._patterns.append((re.compile(pattern), codec))
            except (re.error, TypeError) as problem:
                raise UsageError(
                    f"compression has {pattern!r}, which is no regular expression: {problem}"
                ) from None
        deciding = {self._first(name) for name in names}
        for number, pattern in enumerate(patterns):
            if number not in deciding:
                raise UsageError(
                    f"compression has {pattern!r}, which decides for no parameter: the first "
                    f"pattern that is found in a name does, and names are {_some_of(names)}"
                )

    def of(self, name: str) -> Codec | None:
        """That of the parameter of this name."""
        number = self._first(name)
        return None if number is None else self._patterns[number][1]

    def _first(self, name: str) -> int | None:
        found = (i for i, (pattern, _) in enumerate(self._patterns) if pattern.search(name))
        return next(found, None)


def _some_of(names: Collection[str]) -> str:
    return ", ".join(list(names)[:8]) + (", …" if len(names) > 8 else "")
