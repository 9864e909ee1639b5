"""Runs a collective on NumPy arrays as a TensorFlow operation, eagerly or in a graph.

In a graph, a collective has three steps: a Python operation submits it, an asynchronous kernel
waits for it, and a second Python operation returns the results. No thread of TensorFlow's executor
blocks, so ranks may start their collectives in different orders.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy
import tensorflow as tf

from hora import _core
from hora.core.ops import reset_count
from hora.errors import MismatchError
from hora.frameworks.buckets import BucketedAllreduce
from hora.frameworks.tensorflow import completion, ordering
from hora.frameworks.tensorflow.errors import as_tensorflow_errors, check_not_compiled, usage_error
from hora.membership.root_cause import recording_errors
from hora.process_sets import ProcessSet, id_of

_FORWARD = -1  # the execution number of a collective that is not a gradient


class Name(NamedTuple):
    """The name of a collective.

    TensorFlow may run the gradients of several calls of a function in any order. In a graph, the
    name of a gradient therefore ends with ``execution``, which counts the runs of its collective.
    """

    text: str | None
    execution: Any = None


class Submitted(NamedTuple):
    """A collective in flight. ``finish`` waits for it and returns the output arrays."""

    handles: Sequence[_core.Handle]
    finish: Callable[[], list[Any]]


@dataclass
class Collective:
    """The description of a collective.

    Attributes:
        kind: The operation, such as "allreduce".
        process_set: The ranks that take part.
        outputs: A ``tf.TensorSpec`` for each output.
        submit: Takes the name, the input arrays, and whether the caller waits next.
        gradient: Takes a name, the outputs and their gradients, and returns the inputs' gradients.
        bucketed: The allreduce whose buckets a graph starts as soon as their inputs are ready.
    """

    kind: str
    process_set: ProcessSet
    outputs: list[Any]
    submit: Callable[[str | None, list[Any], bool], Submitted]
    gradient: Callable[[Name, list[Any], Sequence[Any]], list[Any]] | None = None
    bucketed: BucketedAllreduce | None = None


class _InFlight:
    """The collectives that graphs have submitted in the current group. The GIL guards it."""

    def __init__(self) -> None:
        self._submitted: dict[int, tuple[Submitted, completion.Signal]] = {}
        self._completions = completion.CompletionThread()
        self._tokens = itertools.count()
        self._executions: dict[int, collections.Counter[str]] = {}
        self._group = reset_count()

    def add(self, submitted: Submitted) -> tuple[int, bytes]:
        """Returns the argument for ``finish``, and the serialized signal of the completion."""
        if self._group != reset_count():
            # A failed graph leaves entries behind, and new ranks count their executions from 0.
            self._group = reset_count()
            self._submitted.clear()
            self._executions.clear()
        token = next(self._tokens)
        signal = self._completions.watch(submitted.handles)
        self._submitted[token] = submitted, signal
        return token, signal.serialized

    def count_execution(self, name: str, process_set: ProcessSet) -> int:
        counts = self._executions.setdefault(id_of(process_set), collections.Counter())
        counts[name] += 1
        return counts[name]

    def forget_executions(self, process_set: ProcessSet) -> None:
        self._executions.pop(id_of(process_set), None)

    def finish(self, token: Any) -> Any:
        submitted, signal = self._submitted.pop(int(token))
        self._completions.release(signal)
        return submitted.finish()


_in_flight = _InFlight()
forget_executions = _in_flight.forget_executions


def run(collective: Collective, name: Name | str | None, tensors: Sequence[Any]) -> list[Any]:
    """Runs the collective, or adds it to the graph that is being traced. Returns its outputs."""
    text, execution = name if isinstance(name, Name) else (name, None)
    gradient = collective.gradient
    with as_tensorflow_errors():
        if tf.executing_eagerly():
            if gradient is None:
                return _run_eagerly(collective, text, tensors)

            def eager(*inputs: Any) -> Any:
                outputs = _run_eagerly(collective, text, inputs)
                gradient_name = Name(text and f"{text}.grad")
                return outputs, lambda *upstream: gradient(gradient_name, outputs, upstream)

            return list(tf.custom_gradient(eager)(*tensors))

        check_not_compiled(collective.kind)
        _check_process_set(collective)
        stable = text or ordering.generate_name(collective.kind, collective.process_set)
    number = tf.constant(_FORWARD, tf.int64) if execution is None else execution
    if gradient is None:
        return _add_to_graph(collective, stable, number, tensors)[1]

    def traced(number: Any, *inputs: Any) -> Any:
        number, outputs = _add_to_graph(collective, stable, number, inputs)
        gradient_name = Name(f"{stable}.grad", number)
        return outputs, lambda *upstream: [None, *gradient(gradient_name, outputs, upstream)]

    return list(tf.custom_gradient(traced)(number, *tensors))


def query(kind: str, value: Callable[[], int], name: str | None = None) -> Any:
    """Returns ``value()`` as an int32 tensor. A graph calls ``value`` each time that it runs."""
    if tf.executing_eagerly():
        with as_tensorflow_errors():
            return tf.constant(value(), tf.int32)
    check_not_compiled(kind)
    result = tf.numpy_function(lambda: numpy.int32(value()), [], tf.int32, name=name)
    result.set_shape([])
    return result


def call_on_host(function: Callable[[Sequence[Any]], None], tensors: Sequence[Any]) -> None:
    """Calls ``function`` with the tensors as arrays. A graph calls it each time that it runs."""
    if tf.executing_eagerly():
        with as_tensorflow_errors():
            function([tensor.numpy() for tensor in tensors])
        return
    _add_callback(lambda *arrays: function(arrays), tensors, [])


def _add_callback(function: Callable[..., Any], tensors: Sequence[Any], dtypes: list[Any]) -> Any:
    """Adds a Python operation whose errors the retry loop recognizes inside TensorFlow's."""

    def call(*arrays: Any) -> Any:
        with recording_errors():
            return function(*arrays)

    return tf.numpy_function(call, tensors, dtypes)


def _run_eagerly(collective: Collective, name: str | None, tensors: Sequence[Any]) -> list[Any]:
    # Unlike numpy(), _numpy() does not copy.
    arrays = [numpy.asarray(tensor._numpy(), order="C") for tensor in tensors]
    return [tf.convert_to_tensor(array) for array in collective.submit(name, arrays, True).finish()]


def _check_process_set(collective: Collective) -> None:
    process_set = collective.process_set
    if _core.is_initialized() and id_of(process_set) not in _core.process_sets():
        raise usage_error(
            f"{collective.kind}: {process_set!r} does not exist. Create it with hvd.add_process_set"
        )


def _add_to_graph(
    collective: Collective, name: str, execution: Any, tensors: Sequence[Any]
) -> tuple[Any, list[Any]]:
    """Adds the operations of a collective. Returns the execution number and the outputs."""
    process_set = collective.process_set
    specs = collective.outputs

    def submit(number: Any, *arrays: Any) -> list[Any]:
        full_name = name if number == _FORWARD else f"{name}.{number}"
        inputs = [numpy.asarray(array, order="C") for array in arrays]
        token, signal = _in_flight.add(collective.submit(full_name, inputs, False))
        if number == _FORWARD:
            number = _in_flight.count_execution(name, process_set)
        return [numpy.int64(token), numpy.int64(number), signal]

    def collect(token: Any, number: Any) -> list[Any]:
        try:
            return [b"", number, *_in_flight.finish(token)]
        except MismatchError as error:
            message = f"\n\nMismatchError: {error}\n\n".encode()
            return [message, number, *(numpy.empty(0, each.dtype.as_numpy_dtype) for each in specs)]

    scope = (
        ordering.ordered_by_name(name, process_set)
        if tensors
        else ordering.ordered_with_side_effects()
    )
    with scope, tf.device("/CPU:0"):
        if collective.bucketed is not None:
            _start_buckets(collective.bucketed, tensors)
        dtypes = [tf.int64, tf.int64, tf.string]
        token, number, signal = _add_callback(submit, [execution, *tensors], dtypes)
        dtypes = [tf.string, tf.int64, *(spec.dtype for spec in specs)]
        with tf.control_dependencies([completion.wait_for(signal)]):
            mismatch, *results = _add_callback(collect, [token, number], dtypes)
        with tf.control_dependencies([_fail_precondition(mismatch)]):
            number, *outputs = tf.identity_n(results)
    number.set_shape([])
    for output, spec in zip(outputs, specs, strict=True):
        output.set_shape(spec.shape)
    return number, outputs


def _start_buckets(bucketed: BucketedAllreduce, tensors: Sequence[Any]) -> None:
    """Adds an operation for each bucket. The enclosing scope orders them before the collective."""
    for number, bucket in enumerate(bucketed.early_buckets()):
        inputs = [tensors[index] for index in bucket]
        _add_callback(lambda *arrays, n=number: bucketed.start(n, arrays), inputs, [])


def _fail_precondition(message: Any) -> Any:
    """Returns an operation that raises ``FailedPreconditionError`` unless ``message`` is empty.

    A Python operation cannot raise that class, which Horovod uses for mismatches. A hash table
    raises it, and quotes the key, if one key has two values.
    """
    table = tf.raw_ops.AnonymousHashTable(key_dtype=tf.string, value_dtype=tf.int32)
    keys, values = tf.stack([message, message]), tf.stack([0, tf.strings.length(message)])
    return tf.raw_ops.LookupTableImportV2(table_handle=table, keys=keys, values=values)
