"""A gradient tape whose gradients are averaged over the ranks."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from hora._internal.autograph import without_autograph
from hora.compression import Compression
from hora.core.ops import Average
from hora.frameworks.double_reduction import record_tape_reduction
from hora.frameworks.gradients import (
    GradientOptions,
    check_groups,
    trainable_weights_of,
    variable_id,
)
from hora.frameworks.tensorflow.errors import as_tensorflow_errors, usage_error
from hora.frameworks.tensorflow.gradients import TensorFlowReducer
from hora.process_sets import ProcessSet, global_process_set

__all__ = ["DistributedGradientTape", "PartialDistributedGradientTape"]


class DistributedGradientTape:
    """A wrapper for a ``tf.GradientTape``, which may be recording or finished.

    ``gradtape`` is Horovod's name for ``tape``. See ``hora.keras.DistributedOptimizer`` for the
    other arguments.
    """

    def __init__(
        self,
        tape: Any = None,
        op: int = Average,
        *,
        gradtape: Any = None,
        device_dense: str = "",
        device_sparse: str = "",
        compression: Any = Compression.none,
        sparse_as_dense: bool = False,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: Any = None,
        process_set: ProcessSet = global_process_set,
        scale_local_gradients: bool = True,
    ) -> None:
        tape = gradtape if tape is None else tape
        if not hasattr(tape, "gradient"):
            raise usage_error(f"DistributedGradientTape: expected a tf.GradientTape, got {tape!r}")
        is_wrapped = isinstance(tape, DistributedGradientTape)  # Gradients are reduced only once.
        self._tape: Any = tape._tape if is_wrapped else tape
        self._local_sources: dict[int, Any] = dict(tape._local_sources) if is_wrapped else {}
        with as_tensorflow_errors():
            check_groups(groups, num_groups)
            options = GradientOptions(
                compression=compression,
                sparse_as_dense=sparse_as_dense,
                op=op,
                gradient_predivide_factor=gradient_predivide_factor,
                process_set=process_set,
                scale_local_gradients=scale_local_gradients,
            )
        self._reducer = TensorFlowReducer(options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tape, name)

    def __enter__(self) -> DistributedGradientTape:
        self._tape.__enter__()
        return self

    def __exit__(self, *exc_info: Any) -> Any:
        return self._tape.__exit__(*exc_info)

    @without_autograph
    def register_local_source(self, source: Any) -> None:
        """Excludes the gradient of a variable that differs between ranks from the reduction."""
        self._local_sources[variable_id(source)] = source

    @without_autograph
    def gradient(self, target: Any, sources: Any, *args: Any, **kwargs: Any) -> Any:
        """Computes the gradients like ``tf.GradientTape`` and reduces them over all ranks."""
        kwargs.pop("use_generic_names", None)  # Horovod's option; names never depend on variables.
        gradients = self._tape.gradient(target, sources, *args, **kwargs)
        sources = tf.nest.flatten(sources)
        is_local = [self._is_local(source) for source in sources]
        with as_tensorflow_errors():
            reduced = self._reducer.reduce(tf.nest.flatten(gradients), sources, is_local)
        record_tape_reduction(self._reducer.options, sources, is_local)
        return tf.nest.pack_sequence_as(gradients, reduced)

    @without_autograph
    def get_local_and_global_gradients(
        self, target: Any, sources: Any, *args: Any, **kwargs: Any
    ) -> tuple[list[Any], list[Any]]:
        """Calls ``gradient``. Returns (source, gradient) pairs for local and for other sources."""
        flat = tf.nest.flatten(sources)
        pairs = list(zip(flat, self.gradient(target, flat, *args, **kwargs), strict=True))
        local = [pair for pair in pairs if self._is_local(pair[0])]
        return local, [pair for pair in pairs if not self._is_local(pair[0])]

    def _is_local(self, source: Any) -> bool:
        return variable_id(source) in self._local_sources


@without_autograph
def PartialDistributedGradientTape(
    gradtape: Any, *, local_layers: Any = None, **options: Any
) -> DistributedGradientTape:
    """Returns a ``DistributedGradientTape`` that does not reduce the weights of some layers."""
    tape = DistributedGradientTape(gradtape, **options)
    with as_tensorflow_errors():
        for weight in trainable_weights_of(local_layers):
            tape.register_local_source(weight)
    return tape
