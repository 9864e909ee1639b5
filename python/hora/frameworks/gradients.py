"""The options and steps of a gradient reduction, for TensorFlow tapes and Keras optimizers."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from hora._internal.script_warnings import warn
from hora.compression import Compression
from hora.core.ops import Average, ReduceOp
from hora.diagnosis.call_site import waits_for_gradients
from hora.errors import ErrorReason, MismatchError, UsageError
from hora.frameworks.replica_check import ArrayReplicaCheck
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
    check_replicas: bool = True

    def __post_init__(self) -> None:
        factor = self.gradient_predivide_factor
        passes = self.backward_passes_per_step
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


# Returns a context manager that adds an explanation to the errors of a collective.
ErrorContext = Callable[[], contextlib.AbstractContextManager[None]]


class GradientListReducer:
    """Reduces lists of gradients. A subclass supplies the tensor operations of a framework."""

    def __init__(self, options: GradientOptions) -> None:
        self.options = options
        self._name = "gradients" if options.name is None else f"{options.name}.gradients"

    def reduce(
        self,
        gradients: Sequence[Any],
        variables: Sequence[Any],
        is_local: Sequence[bool],
        *,
        share_overflow: bool = False,
        check: ArrayReplicaCheck | None = None,
        learning_rate: Any = None,
    ) -> list[Any]:
        """Returns the reduced gradients. None stays None, and local gradients are only scaled.

        With ``share_overflow``, a local gradient that is not finite on one rank makes a result
        non-finite on all ranks, so that loss scaling skips the same steps everywhere. The ranks
        also compare the variables that are not local if ``check`` is enabled and due. If they
        differ, the ranks compare the variable ``learning_rate`` too.
        """
        results = list(gradients)
        present = [index for index, gradient in enumerate(results) if gradient is not None]
        if not present or not self._is_member():
            return results
        local = [index for index in present if is_local[index]]
        shared = [index for index in range(len(results)) if not is_local[index]]
        flags = {}  # float32 scalars that are reduced with the gradients, without compression
        if share_overflow and any(is_local):
            flags["overflow"] = self._zero_or_nan([results[index] for index in local])
        replicas = [variables[index] for index in shared]
        if check is not None and self.options.check_replicas and replicas:
            key = hash(tuple(map(variable_id, replicas)))
            flags["is_due"] = self._flag_from_host(functools.partial(check.is_due, key))
        if shared or flags:
            pairs = [(results[index], variables[index]) for index in shared]
            reduced, flags = self._reduce_shared(pairs, flags)
            for index, gradient in zip(shared, reduced, strict=True):
                results[index] = gradient
        if "overflow" in flags:
            results[present[0]] = self.scale(results[present[0]], 1 + flags["overflow"])
        if check is not None and "is_due" in flags:
            compare = functools.partial(check.compare, [*map(path_of, replicas)])
            rates = [] if learning_rate is None else [learning_rate]
            self._call_on_host_if(flags["is_due"] > 0, compare, [*replicas, *rates])
        if local and self.options.scale_local_gradients:
            factor = 1 / self._size()
            for index in local:
                results[index] = self.scale(results[index], factor)
        return results

    def share_overflow(self, gradients: Sequence[Any]) -> list[Any]:
        """Returns the gradients, of which one is not finite if any rank has such a gradient."""
        results = list(gradients)
        present = [index for index, gradient in enumerate(results) if gradient is not None]
        if present and self._is_member():
            flag = self._zero_or_nan([results[index] for index in present])
            (flag,) = self._allreduce([flag], f"{self._name}.overflow", contextlib.nullcontext, ())
            results[present[0]] = self.scale(results[present[0]], 1 + flag)
        return results

    def _is_member(self) -> bool:
        process_set = self.options.process_set
        return process_set == global_process_set or process_set.included()

    def _reduce_shared(
        self, pairs: list[tuple[Any, Any]], flags: dict[str, Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Reduces the gradients of (gradient, variable) pairs together with the flags."""
        options = self.options
        compressor = self.options.compressor()
        factor = options.gradient_predivide_factor
        operands = []
        contexts = {}
        for index, (gradient, variable) in enumerate(pairs):
            # An empty tensor stands in for a missing gradient, so that a mismatch is detected.
            operand = self._empty(variable.dtype) if gradient is None else gradient
            if gradient is not None and factor != 1:
                operand = self.scale(operand, 1 / factor)
            operand = self.densify(operand) if options.sparse_as_dense else operand
            if not self._is_sparse(operand):
                operand, contexts[index] = compressor.compress(operand)
            operands.append(operand)
        missing = [path_of(variable) for gradient, variable in pairs if gradient is None]
        explain = functools.partial(_explaining_errors, missing)
        variables = [variable for _, variable in pairs]
        reduced = self._allreduce([*operands, *flags.values()], self._name, explain, variables)

        def restore(index: int) -> Any:
            result = reduced[index]
            result = compressor.decompress(result, contexts[index]) if index in contexts else result
            return result if factor == 1 else self.scale(result, factor)

        results = [None if pair[0] is None else restore(i) for i, pair in enumerate(pairs)]
        return results, dict(zip(flags, reduced[len(pairs) :], strict=True))

    def scale(self, gradient: Any, factor: Any) -> Any:
        """Multiplies a gradient by a scalar."""
        raise NotImplementedError

    def densify(self, gradient: Any) -> Any:
        """Returns a sparse gradient as a dense tensor, and any other value unchanged."""
        return gradient

    def _is_sparse(self, gradient: Any) -> bool:
        return False

    def _empty(self, dtype: Any) -> Any:
        """Returns a tensor of shape [0]."""
        raise NotImplementedError

    def _allreduce(
        self, tensors: list[Any], name: str, error_context: ErrorContext, variables: Sequence[Any]
    ) -> list[Any]:
        """Reduces the tensors, of which the first ones are the gradients of ``variables``."""
        raise NotImplementedError

    def _size(self) -> Any:
        """Returns the size of the process set."""
        return len(self.options.process_set.ranks)

    def _zero_or_nan(self, gradients: list[Any]) -> Any:
        """Returns a float32 scalar: 0 if all gradients are finite, else NaN."""
        raise NotImplementedError

    def _flag_from_host(self, function: Callable[[], bool]) -> Any:
        """Returns ``function()`` as a float32 scalar. A compiled step calls it on every run."""
        raise NotImplementedError

    def _call_on_host_if(
        self, condition: Any, function: Callable[[Sequence[Any]], None], variables: Sequence[Any]
    ) -> None:
        """Calls ``function`` with the variables as NumPy arrays, if the scalar tensor is true."""
        raise NotImplementedError


@contextlib.contextmanager
def _explaining_errors(missing: Sequence[str]) -> Iterator[None]:
    token = waits_for_gradients.set(True)
    try:
        yield
    except MismatchError as error:
        if error.reason is ErrorReason.SHAPE_MISMATCH:
            own = f" Gradients that are None on this rank: {str(missing)[1:-1]}" if missing else ""
            error.args = (
                f"{error} The shape [0] means that the gradient is None, because that rank's loss "
                'does not depend on the variable. Pass unconnected_gradients="zero" to '
                f"tape.gradient, or replace None with zeros.{own}",
            )
        raise
    finally:
        waits_for_gradients.reset(token)


def check_groups(groups: Any, num_groups: int) -> None:
    """Validates Horovod's fusion hints. They have no effect: hora forms its own buckets."""
    if num_groups:
        warn("num_groups is deprecated; use groups", DeprecationWarning)
    if not (groups is None or isinstance(groups, list) or (isinstance(groups, int) and groups > 0)):
        raise UsageError(
            f"groups={groups!r} is neither a positive integer nor a list of lists of variables"
        )


def variable_id(variable: Any) -> int:
    """Returns an identity that a Keras 3 variable shares with the ``tf.Variable`` inside it."""
    inner = getattr(variable, "_value", None)
    return id(inner if hasattr(inner, "handle") else variable)


def path_of(variable: Any) -> str:
    """Returns a name such as "sequential/dense/kernel". An eager tensor has none."""
    path = getattr(variable, "path", None)
    return str(path or getattr(variable, "name", "unnamed").partition(":")[0])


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
