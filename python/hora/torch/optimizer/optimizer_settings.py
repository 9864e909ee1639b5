"""The options of a ``DistributedOptimizer``."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import torch

from hora import runtime
from hora.core.ops import GRADIENT_PRIORITY, ReduceOp
from hora.errors import UsageError
from hora.membership import detect
from hora.process_sets import ProcessSet
from hora.torch.compression import Compression
from hora.torch.operations.default_codec import default_codec, dtype_obstacle, report_compression
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.optimizer.reducer.buckets import DEFAULT_BUCKET_CAP_MB
from hora.torch.optimizer.reducer.encoding import CompressionOption, GradientEncoding


class OptimizerSettings(NamedTuple):
    """The constructor's options. They are pickled as a tuple, so new fields go at the end."""

    compression: CompressionOption
    passes: int
    op: int
    predivide: float
    groups: list[list[int]]
    sparse_as_dense: bool
    process_set: ProcessSet
    views: bool = False  # gradient_as_bucket_view
    overlap: bool | None = None
    pruned: torch.nn.Module | None = None
    check_replicas: bool = True
    independent_parameters: bool = False
    bucket_cap_mb: float = DEFAULT_BUCKET_CAP_MB

    def op_options(self) -> Options:
        """Returns the allreduce options for gradients. Raises ``UsageError`` if invalid."""
        predivide = self.predivide
        if not (isinstance(predivide, (int, float)) and predivide > 0):
            raise UsageError(f"gradient_predivide_factor={predivide!r} must be a positive number")
        if predivide != 1.0 and self.op != ReduceOp.AVERAGE:
            raise UsageError("gradient_predivide_factor requires op=Average")
        return Options(
            ALLREDUCE,
            reduce_op=self.op,
            prescale=1.0 / predivide,
            postscale=float(predivide),
            process_set=self.process_set,
            priority=GRADIENT_PRIORITY,
        )

    @property
    def is_compressed(self) -> bool:
        """Whether compression was requested explicitly; False for "auto"."""
        return self.compression not in (None, Compression.none, "auto")

    def encoding(self, names: Collection[str]) -> GradientEncoding:
        """Returns the encoding for the gradients of the parameters with these names."""
        return GradientEncoding(
            self.op_options(),
            self.compression,
            self.sparse_as_dense,
            self.process_set,
            names=names,
            pruned=self.pruned,
        )


def checked_bucket_cap(cap_mb: float) -> float:
    """Returns ``cap_mb``. Raises ``UsageError`` unless it is a positive number."""
    if not (isinstance(cap_mb, (int, float)) and cap_mb > 0):
        raise UsageError(f"bucket_cap_mb={cap_mb!r} must be a positive number of MiB")
    return cap_mb


def compression_or_default(
    compression: CompressionOption, op: int, process_set: ProcessSet, parameters: list[torch.Tensor]
) -> CompressionOption:
    """Returns the codec of ``horarun --compress`` if it applies, and otherwise ``compression``."""
    if (codec := default_codec()) is None:
        return compression
    is_placed = runtime.is_initialized()  # a script may wrap the optimizer before init()
    obstacle = dtype_obstacle(parameters)
    if compression not in (None, Compression.none):
        obstacle = "it has its own compression"
    elif op not in (ReduceOp.AVERAGE, ReduceOp.SUM):
        obstacle = "codecs need op=Average or op=Sum"
    elif is_placed and runtime.local_size() == runtime.size() and not detect.is_elastic():
        obstacle = "its ranks are on one host"
    is_first = not is_placed or (process_set.included() and process_set.rank() == 0)
    if is_first and obstacle:
        report_compression("an optimizer", None, obstacle)
    elif is_first and codec != "auto":  # "auto" reports its choice after the first step
        report_compression("an optimizer", codec)
    return compression if obstacle else codec


def checked_passes(passes: int) -> int:
    """Returns ``passes``. Raises ``UsageError`` unless it is a positive integer."""
    if not isinstance(passes, int) or passes < 1:
        raise UsageError(f"backward_passes_per_step={passes!r} must be a positive integer")
    return passes
