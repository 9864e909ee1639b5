"""Codecs that compress gradients for transfer between hosts."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NoReturn

from hora import _core
from hora.errors import UsageError, reraising

__all__ = ["BF16", "FP16", "Codec", "CodecsByName", "Int4", "Int8", "OneBit", "TopK"]


@dataclass(frozen=True)
class Codec:
    """Base class of the codecs that ``compression=`` accepts.

    The ranks of a host first sum their gradients in shared memory. The hosts then encode their
    sums, add them in float32, and encode the result once more. The compression error therefore does
    not grow with the number of hosts, and all ranks get the same result.

    Attributes:
        feedback: Use error feedback: add the residual of each encoding to the next gradient.
        warmup: Number of initial gradients of each parameter to send uncompressed.
        min_numel: Gradients with fewer elements are sent uncompressed. So are one-dimensional
            gradients (biases, norms), which are small and the most sensitive to compression.
        inside_hosts: Also compress within a host. This is slower and is meant for experiments.
    """

    feedback: bool = True
    warmup: int = 0
    min_numel: int = 1024
    inside_hosts: bool = False

    _id: ClassVar[int] = _core.Codec.Uncompressed.value

    def __post_init__(self) -> None:
        for name in ("feedback", "inside_hosts"):
            if (value := getattr(self, name)) not in (False, True, None):
                raise UsageError(
                    f"{type(self).__name__}({name}={value!r}): must be True or False. Pass the "
                    "options of a codec by keyword, as in TopK(share=0.1)"
                )
        for name in ("warmup", "min_numel"):
            value = getattr(self, name)
            if not isinstance(value, int) or value < 0:
                raise UsageError(
                    f"{type(self).__name__}({name}={value!r}): must be an integer >= 0"
                )

    @property
    def terms(self) -> tuple[int, bool, bool, float]:
        """The codec's parameters in the form that the engine accepts."""
        return self._id, self.feedback, self.inside_hosts, self._share

    def takes(self, gradient: Any) -> bool:
        """Returns whether ``gradient`` is large enough to be compressed."""
        return bool(gradient.dim() > 1 and gradient.numel() >= self.min_numel)

    @property
    def _share(self) -> float:
        return 0.0

    def _raise_not_a_compressor(self, *_: Any) -> NoReturn:
        raise UsageError(
            f"{self!r} works for wrap_optimizer, DistributedOptimizer, allreduce and "
            "grouped_allreduce, outside of torch.compile; pass Compression.fp16 or "
            "Compression.bf16 here"
        )

    # Called only by operations that need a ``Compressor``.
    compress = decompress = _raise_not_a_compressor


# Subclasses inherit the generated methods; generating them again adds milliseconds to the import.
_same_fields = dataclass(frozen=True, init=False, repr=False, eq=False)


@dataclass(frozen=True)
class _Rounding(Codec):
    feedback: bool = False


@_same_fields
class BF16(_Rounding):
    """Rounds to bfloat16: half the bytes, the range of float32, and 8 bits of precision."""

    _id: ClassVar[int] = _core.Codec.BF16.value


@_same_fields
class FP16(_Rounding):
    """Rounds to float16: half the bytes and 11 bits of precision. Partial sums do not overflow."""

    _id: ClassVar[int] = _core.Codec.FP16.value


@_same_fields
class Int8(Codec):
    """Quantizes to 8-bit integers with one scale per 256 values: a quarter of the bytes."""

    _id: ClassVar[int] = _core.Codec.Int8.value


@_same_fields
class Int4(Codec):
    """Quantizes to 4-bit integers with one scale per 64 values: about an eighth of the bytes."""

    _id: ClassVar[int] = _core.Codec.Int4.value


@_same_fields
class OneBit(Codec):
    """Sends only the signs, with one scale per 128 values: 1/28 of the bytes.

    The scale is the root mean square of the values, or their mean magnitude without ``feedback``.
    With Adam, set ``warmup`` to about a tenth of the training steps.
    """

    _id: ClassVar[int] = _core.Codec.OneBit.value


@dataclass(frozen=True)
class TopK(Codec):
    """Sends only the values of the largest magnitude.

    Attributes:
        share: Fraction of the values to send, in (0, 0.5]. 0.01 takes 1/88 to 1/55 of the bytes.
    """

    share: float = 0.01

    _id: ClassVar[int] = _core.Codec.TopK.value

    def __post_init__(self) -> None:
        super().__post_init__()
        if not (isinstance(self.share, (int, float)) and 0 < self.share <= 0.5):
            raise UsageError(f"TopK(share={self.share!r}): must be a number in (0, 0.5]")

    @property
    def _share(self) -> float:
        return float(self.share)


class CodecsByName:
    """Selects each parameter's codec by the first regular expression that matches its name.

    A parameter is not compressed if its pattern maps to None or no pattern matches. Raises
    ``UsageError`` for an invalid pattern or codec, or a pattern that applies to none of ``names``.
    """

    def __init__(self, patterns: Mapping[str, Codec | None], names: Collection[str]) -> None:
        self._patterns: list[tuple[re.Pattern[str], Codec | None]] = []
        for pattern, codec in patterns.items():
            if codec is not None and not isinstance(codec, Codec):
                raise UsageError(
                    f"compression: invalid codec {codec!r} for {pattern!r}. Pass a codec, such as "
                    "hvd.Int8(), or None"
                )
            prefix = f"compression: invalid regular expression {pattern!r}: "
            with reraising((re.error, TypeError), UsageError, prefix):
                self._patterns.append((re.compile(pattern), codec))
        used = {self._first_match(name) for name in names}
        for index, pattern in enumerate(patterns):
            if index not in used:
                raise UsageError(
                    f"compression: pattern {pattern!r} applies to no parameter. Each parameter "
                    f"uses the first pattern that matches its name. Names: {_format_names(names)}"
                )

    def of(self, name: str) -> Codec | None:
        """Returns the codec of the parameter ``name``, or None if it is not compressed."""
        index = self._first_match(name)
        return None if index is None else self._patterns[index][1]

    def _first_match(self, name: str) -> int | None:
        found = (i for i, (pattern, _) in enumerate(self._patterns) if pattern.search(name))
        return next(found, None)


def _format_names(names: Collection[str]) -> str:
    return ", ".join(list(names)[:8]) + (", …" if len(names) > 8 else "")
