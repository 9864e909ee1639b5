"""The options and steps of a gradient reduction, for TensorFlow tapes and Keras optimizers."""

from __future__ import annotations

import dataclasses
import sys
import warnings
from collections.abc import Iterable, Sequence
from typing import Any

from hora.compression import Compression
from hora.errors import UsageError
from hora.ops import Average, ReduceOp
from hora.process_sets import ProcessSet, global_process_set

# Compressor classes by name, including those defined in functions.
_compressors: dict[str, Any] = {}


@dataclasses.dataclass(frozen=True)
class GradientOptions:
    """The arguments of ``DistributedOptimizer`` and ``DistributedGradientTape``."""

    name: str | None = None
    compression: Any = Compression.none  # a compressor, or the name of one from a saved model
    sparse_as_dense: bool = False
    op: int = Average
    gradient_predivide_factor: float = 1.0
    backward_passes_per_step: int = 1
    average_aggregated_gradients: bool = False
    process_set: ProcessSet = global_process_set
    scale_local_gradients: bool = True

    def __post_init__(self) -> None:
        factor, passes = self.gradient_predivide_factor, self.backward_passes_per_step
        if self.op not in list(ReduceOp):
            raise UsageError(f"op={self.op!r} is invalid. Pass hvd.Average or hvd.Sum")
        if factor <= 0 or (factor != 1 and self.op != Average):
            raise UsageError(
                f"gradient_predivide_factor={factor!r} must be positive, and needs op=hvd.Average"
            )
        if passes < 1 or passes != int(passes):
            raise UsageError(f"backward_passes_per_step={passes!r} is not a positive integer")
        if not isinstance(self.process_set, ProcessSet):
            raise UsageError(
                f"process_set={self.process_set!r} is not a ProcessSet. Create one with "
                "hvd.add_process_set(ranks)"
            )
        if not isinstance(self.compression, str) and not hasattr(self.compression, "compress"):
            raise UsageError(
                f"compression={self.compression!r} is not a compressor. Pass hvd.Compression.fp16 "
                "or a subclass of hvd.Compressor"
            )

    def non_defaults(self) -> dict[str, Any]:
        """Returns the options that differ from their defaults."""
        values = {field: getattr(self, field.name) for field in dataclasses.fields(self)}
        return {field.name: value for field, value in values.items() if value != field.default}

    def to_config(self) -> dict[str, Any]:
        """Returns the options that differ from their defaults, as JSON values."""
        config = self.non_defaults()
        if "process_set" in config:
            config["process_set"] = self.process_set.ranks
        if "compression" in config and not isinstance(self.compression, str):
            owner = self.compression
            owner = owner if isinstance(owner, type) else type(owner)
            config["compression"] = f"{owner.__module__}:{owner.__qualname__}"
            _compressors[config["compression"]] = self.compression
        return {key: getattr(value, "tolist", lambda v=value: v)() for key, value in config.items()}

    @classmethod
    def from_config(cls, config: dict[str, Any]) -> GradientOptions:
        """Returns the options for a result of ``to_config``."""
        if "process_set" in config:
            config = config | {"process_set": ProcessSet(config["process_set"])}
        return cls(**config)

    def compressor(self) -> Any:
        """Returns the compressor. A name from a saved model never causes an import."""
        if not isinstance(self.compression, str):
            return self.compression
        module, _, name = self.compression.partition(":")
        found = _compressors.get(self.compression) or getattr(sys.modules.get(module), name, None)
        if not hasattr(found, "compress"):
            raise UsageError(
                f"DistributedOptimizer: the compressor {self.compression} is not defined. Import "
                "its module, or pass compression= to hvd.load_model"
            )
        return found


class GradientReducer:
    """Reduces lists of gradients. A subclass supplies the tensor operations of a framework."""

    def __init__(self, options: GradientOptions) -> None:
        self.options = options

    def reduce(
        self, gradients: Sequence[Any], is_local: Sequence[bool], *, share_overflow: bool = False
    ) -> list[Any]:
        """Returns the reduced gradients. None stays None, and local gradients are only scaled.

        With ``share_overflow``, a local gradient that is not finite on one rank makes a result
        non-finite on all ranks, so that loss scaling skips the same steps everywhere.
        """
        options, results = self.options, list(gradients)
        if options.process_set != global_process_set and not options.process_set.included():
            return results
        present = [index for index, gradient in enumerate(results) if gradient is not None]
        if not present:
            return results
        local = [index for index in present if is_local[index]]
        shared = [index for index in range(len(results)) if not is_local[index]]
        operands = [results[index] for index in shared]
        has_probe = share_overflow and any(is_local)
        if has_probe:
            operands.append(self._zero_or_nan([results[index] for index in local]))
        reduced = self._reduce_shared(operands) if operands else []
        for index, gradient in zip(shared, reduced, strict=False):
            results[index] = gradient
        if has_probe:
            results[present[0]] = self.scale(results[present[0]], 1 + reduced[-1])
        if local and options.scale_local_gradients:
            factor = 1 / self._size()
            for index in local:
                results[index] = self.scale(results[index], factor)
        return results

    def _reduce_shared(self, gradients: list[Any]) -> list[Any]:
        name = "gradients" if self.options.name is None else f"{self.options.name}.gradients"
        factor = self.options.gradient_predivide_factor
        if factor == 1:
            return self._allreduce(gradients, name)
        divided = [None if each is None else self.scale(each, 1 / factor) for each in gradients]
        reduced = self._allreduce(divided, name)
        return [None if each is None else self.scale(each, factor) for each in reduced]

    def scale(self, gradient: Any, factor: Any) -> Any:
        """Multiplies a gradient by a scalar."""
        raise NotImplementedError

    def densify(self, gradient: Any) -> Any:
        """Returns a sparse gradient as a dense tensor, and any other value unchanged."""
        return gradient

    def _allreduce(self, gradients: list[Any], name: str) -> list[Any]:
        """Compresses and reduces the gradients. Ranks must have None at the same positions."""
        raise NotImplementedError

    def _size(self) -> Any:
        """Returns the size of the process set."""
        raise NotImplementedError

    def _zero_or_nan(self, gradients: list[Any]) -> Any:
        """Returns a float32 scalar: 0 if all gradients are finite, else NaN."""
        raise NotImplementedError


def check_groups(groups: Any, num_groups: int) -> None:
    """Validates Horovod's fusion hints. They have no effect: all gradients form one operation."""
    if num_groups:
        warnings.warn("num_groups is deprecated; use groups", DeprecationWarning, stacklevel=3)
    if not (groups is None or isinstance(groups, list) or (isinstance(groups, int) and groups > 0)):
        raise UsageError(
            f"groups={groups!r} is neither a positive integer nor a list of lists of variables"
        )


def variable_id(variable: Any) -> int:
    """Returns an identity that a Keras 3 variable shares with the ``tf.Variable`` inside it."""
    inner = getattr(variable, "_value", None)
    return id(inner if hasattr(inner, "handle") else variable)


def trainable_weights_of(local_layers: Any) -> list[Any]:
    """Returns the trainable weights of None, a Keras layer, or a list of layers."""
    if local_layers is None:
        return []
    layers = list(local_layers) if isinstance(local_layers, Iterable) else [local_layers]
    for layer in layers:
        if not hasattr(layer, "trainable_weights"):
            raise UsageError(f"local_layers: {layer!r} is not a Keras layer")
        if not layer.built:
            raise UsageError(
                f"local_layers: layer '{layer.name}' has no weights yet. Build the model first"
            )
    return [weight for layer in layers for weight in layer.trainable_weights]
