"""Gradient encodings: plain, compressed, pruned, densified, or sparse rows."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, partial
from typing import Literal

import torch

from hora.codecs import Codec, CodecsByName
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.compression import Compression, Compressor
from hora.torch.operations.codec_policy import CodecPolicy
from hora.torch.operations.submission import Options
from hora.torch.operations.tensor_lists import clone_all, copy_all
from hora.torch.optimizer.reducer.pruning_masks import PruningMasks, UnprunedIndices

# The type of the ``compression`` argument.
CompressionOption = type[Compressor] | Codec | Mapping[str, Codec | None] | Literal["auto"] | None

# Decodes the result into the gradient. Called once, after the operation has completed.
Restore = Callable[[], torch.Tensor]

_CAST_DTYPES: dict[object, torch.dtype] = {
    Compression.fp16: torch.float16,
    Compression.bf16: torch.bfloat16,
}


class GradientEncoding:
    """Encodes the gradients of one optimizer, or of one parameter. Not thread-safe.

    Sparse gradients are gathered and never compressed: each rank sends its rows and sums the rows
    of all ranks in the same order. They support only Average and Sum.

    Attributes:
        sent: The number of gradients sent uncompressed during a codec's warmup, by operation name.
    """

    def __init__(
        self,
        op_options: Options,
        compression: CompressionOption = None,
        sparse_as_dense: bool = False,
        process_set: ProcessSet = global_process_set,
        *,
        names: Collection[str] = (),
        pruned: torch.nn.Module | None = None,
    ) -> None:
        self.sent: Counter[str] = Counter()
        codec = compression if isinstance(compression, Codec) else None
        self._policy = CodecPolicy(op_options, codec, self.sent)
        self._masks = None if pruned is None else PruningMasks(pruned)
        self._parameter: torch.Tensor | None = None  # set by for_parameter()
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
                    'hvd.Int8(), a dict of codecs by regular expression, or "auto"'
                )
        self.op_options = op_options
        self.is_average = op_options.reduce_op == ReduceOp.AVERAGE
        self._compression = None if compression is Compression.none else compression
        self._sparse_as_dense = sparse_as_dense
        self.process_set = process_set

    def for_parameter(self, name: str, parameter: torch.Tensor) -> GradientEncoding:
        """Returns the encoding for one parameter's gradients."""
        if self._by_name is None and self._masks is None:
            return self
        encoding = copy.copy(self)
        encoding._parameter = parameter
        if self._by_name is not None:
            encoding._policy = CodecPolicy(self.op_options, self._by_name.of(name), self.sent)
        return encoding

    def set_codec(self, codec: Codec | None) -> None:
        """Switches the codec. All ranks must switch before the same gradient."""
        self._policy.set_codec(codec)

    @property
    def codec(self) -> Codec | None:
        """The codec, or None."""
        return self._policy.codec

    @property
    def is_plain(self) -> bool:
        """Whether dense gradients are reduced without any transformation."""
        return not self.is_lossy and self._masks is None

    @property
    def is_elementwise(self) -> bool:
        """Whether an element is sent in the same way wherever it is in the gradient."""
        return self.is_repeatable and self.codec is None and self._masks is None

    @property
    def cast_dtype(self) -> torch.dtype | None:
        """The 16-bit dtype, if a conversion to it is the whole encoding."""
        return _CAST_DTYPES.get(self._compression) if self.is_elementwise else None

    @property
    def is_pruned(self) -> bool:
        """Whether the parameter has a pruning mask."""
        return self.unpruned() is not None

    @property
    def is_lossy(self) -> bool:
        """Whether values are sent with reduced precision."""
        return self._compression is not None or self.codec is not None

    @property
    def may_use_codec(self) -> bool:
        """Whether a gradient of this optimizer may have a codec, and thus a residual."""
        return self.codec is not None or self._by_name is not None

    @property
    def is_repeatable(self) -> bool:
        """Whether an encoding can be undone. A user-defined compressor may have state."""
        return self._compression in (None, Compression.fp16, Compression.bf16)

    def options_for(self, name: str, payloads: Sequence[torch.Tensor]) -> Options:
        """Returns the allreduce options for the tensors of one operation."""
        return self._policy.options_for(name, payloads)

    def codec_for(self, parameter: torch.Tensor) -> Codec | None:
        """Returns the codec that compresses the parameter's dense gradient after the warm-up."""
        if (codec := self.codec) is None:
            return None
        payload = parameter
        if (unpruned := self.unpruned()) is not None or parameter.is_complex():
            numel = parameter.numel() if unpruned is None else unpruned.numel
            shape = [1] * (parameter.dim() - 1) + [numel * (2 if parameter.is_complex() else 1)]
            payload = torch.empty(shape, device="meta")
        return codec if codec.takes(payload) else None

    def is_gathered(self, gradient: torch.Tensor) -> bool:
        """Returns whether the gradient is gathered as sparse rows instead of allreduced."""
        return gradient.is_sparse and not self._sparse_as_dense

    def pack(self, gradient: torch.Tensor) -> tuple[list[torch.Tensor], Restore | None]:
        """Returns the tensors to allreduce in place, and their ``Restore`` if they need one."""
        payload = gradient.to_dense() if gradient.is_sparse else gradient
        context = None
        unpruned = self.unpruned()
        if unpruned is not None:
            payload = unpruned.select(payload)
        if self._compression is not None:
            # The bits of a converted NaN depend on the layout, which may differ between the ranks.
            payload = payload.contiguous() if payload.is_cpu else payload
            payload, context = self._compression.compress(payload)
        sent = payload
        if payload.is_complex() and (self.codec or self.op_options.reduce_op == ReduceOp.ADASUM):
            payload = payload.resolve_conj().contiguous()
            sent = torch.view_as_real(payload).flatten(max(0, payload.dim() - 1))
        if payload is gradient:
            return [sent], None

        def restore() -> torch.Tensor:
            result = payload
            if self._compression is not None:
                result = self._compression.decompress(payload, context)
            if unpruned is not None:
                result = unpruned.scatter(result)
            if gradient.is_sparse:  # sparse optimizers reject dense gradients
                sparse: torch.Tensor = result.to_sparse(gradient.sparse_dim())
                return sparse
            with torch.no_grad():
                return gradient.copy_(result)

        return [sent] if unpruned is None else [unpruned.fingerprint, sent], restore

    def unpruned(self) -> UnprunedIndices | None:
        """Returns the parameter's pruning mask: the same object until the mask changes."""
        if self._masks is None or self._parameter is None:
            return None
        return self._masks.get(self._parameter)


def pack_all(
    gradients: Sequence[torch.Tensor], encodings: Sequence[GradientEncoding]
) -> tuple[list[torch.Tensor], list[Restore | None]]:
    """Returns the payloads of all gradients, and the ``Restore`` of each. See ``pack``."""
    dtype = encodings[0].cast_dtype
    if dtype is not None and all(map(_is_wide_on_gpu, gradients)):
        narrow = clone_all(gradients, dtype)
        widen = cache(lambda: copy_all(gradients, narrow))

        def restore(gradient: torch.Tensor) -> torch.Tensor:
            widen()
            return gradient

        return narrow, [partial(restore, gradient) for gradient in gradients]
    packed = [each.pack(gradient) for each, gradient in zip(encodings, gradients, strict=True)]
    return [payload for parts, _ in packed for payload in parts], [each for _, each in packed]


def _is_wide_on_gpu(gradient: torch.Tensor) -> bool:
    is_wide = gradient.dtype in (torch.float32, torch.float64)
    return is_wide and gradient.is_cuda and not gradient.is_sparse
