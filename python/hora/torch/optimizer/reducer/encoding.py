"""The forms in which gradients travel: as they are, compressed, made dense, or as sparse rows."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal

import torch

from hora.codecs import Codec, CodecsByName
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.compression import Compression, Compressor
from hora.torch.operations.codec_policy import CodecPolicy
from hora.torch.operations.handle import Handle
from hora.torch.operations.sparse import start_sparse
from hora.torch.operations.submission import Options, start_group_in_place
from hora.torch.optimizer.reducer.pruning_masks import Masks

__all__ = ["Compressing", "GradientForms", "Restore"]

# What ``compression=`` takes.
Compressing = type[Compressor] | Codec | Mapping[str, Codec | None] | Literal["auto"] | None

# Turns what came back into the gradient; called once, after the operation is done.
Restore = Callable[[], torch.Tensor]


class GradientForms:
    """Knows how the gradients of one optimizer are to travel, or ``of`` one parameter.

    One thread at a time.

    Sparse gradients are gathered, never compressed: each rank sends the rows that it has, and adds
    up those of all ranks, in the same order everywhere. Average and Sum only.

    Attributes:
        sent: how many gradients went as they are before a codec was used, by operation.
    """

    def __init__(
        self,
        terms: Options,
        compression: Compressing = None,
        sparse_as_dense: bool = False,
        process_set: ProcessSet = global_process_set,
        *,
        names: Collection[str] = (),
        pruned: torch.nn.Module | None = None,
    ) -> None:
        self.sent: Counter[str] = Counter()
        codec = compression if isinstance(compression, Codec) else None
        self._coding = CodecPolicy(terms, codec, self.sent)
        self._masks = None if pruned is None else Masks(pruned)
        self._parameter: torch.Tensor | None = None  # whose gradients they are, if of one only
        self._by_name = None
        if isinstance(compression, Mapping):
            self._by_name = CodecsByName(compression, names)
        if compression == "auto" or isinstance(compression, (Codec, Mapping, type(None))):
            compression = Compression.none
        for method in ("compress", "decompress"):
            if not callable(getattr(compression, method, None)):
                raise UsageError(
                    f"compression={compression!r} has no method {method}; use Compression.none, "
                    "Compression.fp16, Compression.bf16, a subclass of Compressor, a codec such as "
                    'hvd.Int8(), codecs by regular expressions for names, or "auto"'
                )
        self._terms = terms
        self._compression = None if compression is Compression.none else compression
        self._sparse_as_dense = sparse_as_dense
        self._process_set = process_set

    def of(self, name: str, parameter: torch.Tensor) -> GradientForms:
        """Those of the gradients of one parameter."""
        if self._by_name is None and self._masks is None:
            return self
        own = copy.copy(self)
        own._parameter = parameter
        if self._by_name is not None:
            own._coding = CodecPolicy(self._terms, self._by_name.of(name), self.sent)
        return own

    def use(self, codec: Codec | None) -> None:
        """Lets them travel by another one, on all ranks from the same gradient on."""
        self._coding.use(codec)

    @property
    def codec(self) -> Codec | None:
        """By which they travel, if by any."""
        return self._coding.codec

    @property
    def are_plain(self) -> bool:
        """Whether a dense gradient is reduced as it is."""
        return not self.are_lossy and self._masks is None

    @property
    def are_lossy(self) -> bool:
        """Whether numbers travel in fewer bits."""
        return self._compression is not None or self.codec is not None

    def terms_of(self, name: str, payloads: Sequence[torch.Tensor]) -> Options:
        """On what ranks agree for these gradients, which travel under one name."""
        return self._coding.terms(name, payloads)

    def goes_as_rows(self, gradient: torch.Tensor) -> bool:
        """Whether the gradient is gathered as sparse rows, which is no allreduce."""
        return gradient.is_sparse and not self._sparse_as_dense

    def start(self, name: str, gradient: torch.Tensor) -> tuple[Handle[Any], Restore | None]:
        """Starts the reduction of a gradient by itself, which leaves ``Restore`` to be done."""
        if self.goes_as_rows(gradient):
            # Entries for the same row are added up first, so that fewer travel.
            handle = start_sparse(name, gradient.coalesce(), self._terms, self._process_set)
            return handle, handle.wait
        payloads, restore = self.pack(gradient)
        return start_group_in_place(name, payloads, self.terms_of(name, payloads)), restore

    def pack(self, gradient: torch.Tensor) -> tuple[list[torch.Tensor], Restore | None]:
        """What an allreduce in place is to work on; no ``Restore`` if that is the gradient."""
        payload, context = gradient.to_dense() if gradient.is_sparse else gradient, None
        kept = None
        if self._masks is not None and self._parameter is not None:
            kept = self._masks.of(self._parameter)
        if kept is not None:
            payload = kept.taken_from(payload)
        if self._compression is not None:
            payload, context = self._compression.compress(payload)
        if payload is gradient:
            return [payload], None

        def restore() -> torch.Tensor:
            result = payload
            if self._compression is not None:
                result = self._compression.decompress(payload, context)
            if kept is not None:
                result = kept.put_back(result)
            if gradient.is_sparse:  # an optimizer for sparse gradients takes no others
                sparse: torch.Tensor = result.to_sparse(gradient.sparse_dim())
                return sparse
            with torch.no_grad():
                return gradient.copy_(result)

        return [payload] if kept is None else [kept.mark, payload], restore
