"""The collectives on dense tensors, with their gradients, which are those of ``hora.torch``.

Each function resolves its process set when the collective runs, so a graph stays valid after the
group has changed. ``hora.frameworks.tensorflow.operations`` has the public signatures.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy
import tensorflow as tf

from hora import _core, runtime
from hora.core import numpy_ops
from hora.core.ops import Average, Join, ReduceOp, Sum
from hora.errors import HoraError
from hora.frameworks.buckets import BucketedAllreduce
from hora.frameworks.tensorflow.errors import usage_error
from hora.frameworks.tensorflow.execution import (
    Collective,
    Name,
    Submitted,
    forget_executions,
    query,
    run,
)
from hora.process_sets import ProcessSet, rank_in_set

AnyName = Name | str | None


class Reduction(NamedTuple):
    """The parameters of an allreduce or reducescatter."""

    process_set: ProcessSet
    op: int = Average
    prescale: float = 1.0
    postscale: float = 1.0
    error_context: Callable[[], Any] = contextlib.nullcontext  # encloses the wait of an allreduce
    buckets: Sequence[Sequence[int]] = ()  # of a named allreduce without scale factors

    def options(self, kind: int) -> _core.Options:
        """Returns the parameters in the form of the engine."""
        return _core.Options(
            kind,
            reduce_op=self.op,
            prescale=self.prescale,
            postscale=self.postscale,
            process_set=self.process_set,
        )


def allreduce(tensors: Sequence[Any], reduction: Reduction, name: AnyName) -> list[Any]:
    """Reduces the tensors in one operation, or between hosts in the buckets of ``reduction``."""
    bucketed = BucketedAllreduce(str(name), reduction.op, reduction.process_set, reduction.buckets)

    def submit(name: str | None, arrays: list[Any], will_wait: bool) -> Submitted:
        if reduction.buckets:
            handle, finish = bucketed.submit(arrays, will_wait)
        else:
            targets = [numpy.empty_like(array) for array in arrays]
            options = reduction.options(_core.ALLREDUCE)
            handle = numpy_ops.submit(
                "allreduce", name, options, arrays, targets, will_wait=will_wait
            )
            finish = _writing_to(targets, handle).finish

        def finish_in_context() -> list[Any]:
            with reduction.error_context():
                return finish()

        return Submitted([handle], finish_in_context)

    def gradient(name: Name, _: list[Any], upstream: Sequence[Any]) -> list[Any]:
        if reduction.op not in (Average, Sum):
            return _undefined_gradient("allreduce", reduction.op, tensors, upstream)
        whole = reduction._replace(buckets=())
        return _map_present(lambda present: allreduce(present, whole, name), upstream)

    specs = [tf.TensorSpec(tensor.shape, tensor.dtype) for tensor in tensors]
    collective = Collective("allreduce", reduction.process_set, specs, submit, gradient)
    collective.bucketed = bucketed if reduction.buckets else None
    return run(collective, name, tensors)


def reducescatter(tensors: Sequence[Any], reduction: Reduction, name: AnyName) -> list[Any]:
    """Reduces the tensors in one operation and returns this rank's rows of each."""
    process_set = reduction.process_set

    def submit(name: str | None, arrays: list[Any], will_wait: bool) -> Submitted:
        rank, size = rank_in_set(process_set)
        targets = [numpy_ops.reducescatter_target(array, rank, size) for array in arrays]
        options = reduction.options(_core.REDUCESCATTER)
        return _writing_to(
            targets,
            numpy_ops.submit("reducescatter", name, options, arrays, targets, will_wait=will_wait),
        )

    def gradient(name: Name, _: list[Any], upstream: Sequence[Any]) -> list[Any]:
        if reduction.op not in (Average, Sum):
            return _undefined_gradient("reducescatter", reduction.op, tensors, upstream)

        def gather(present: list[Any]) -> list[Any]:
            gathered, rows = allgather(present, process_set, name)
            size = tf.cast(tf.size(rows[0]), tf.float64) if reduction.op == Sum else 1.0
            factor = tf.constant(reduction.prescale * reduction.postscale, tf.float64) * size
            return [each * tf.cast(factor, each.dtype) for each in gathered]

        return _map_present(gather, upstream)

    specs = [_with_unknown_rows(tensor) for tensor in tensors]
    return run(Collective("reducescatter", process_set, specs, submit, gradient), name, tensors)


def allgather(
    tensors: Sequence[Any], process_set: ProcessSet, name: AnyName
) -> tuple[list[Any], list[Any]]:
    """Gathers the tensors in one operation. Also returns the row counts of each, by rank."""
    count = len(tensors)

    def submit(name: str | None, arrays: list[Any], will_wait: bool) -> Submitted:
        arrays = [array.reshape(array.shape or 1) for array in arrays]
        options = _core.Options(_core.ALLGATHER, process_set=process_set)
        handle = numpy_ops.submit("allgather", name, options, arrays, will_wait=will_wait)
        return _gathering(arrays, handle)

    def gradient(name: Name, outputs: list[Any], upstream: Sequence[Any]) -> list[Any]:
        reduction = Reduction(process_set)
        means = _map_present(lambda present: allreduce(present, reduction, name), upstream[:count])
        rank = query("allgather", lambda: rank_in_set(process_set)[0])

        def own_rows(mean: Any, rows: Any, tensor: Any) -> Any:
            start = tf.reduce_sum(rows[:rank])
            return tf.reshape(mean[start : start + rows[rank]], tf.shape(tensor))

        parts = zip(means, outputs[count:], tensors, strict=True)
        return [None if part[0] is None else own_rows(*part) for part in parts]

    specs = [*map(_with_unknown_rows, tensors), *[tf.TensorSpec([None], tf.int32)] * count]
    outputs = run(Collective("allgather", process_set, specs, submit, gradient), name, tensors)
    return outputs[:count], outputs[count:]


def alltoall(tensor: Any, splits: Any, process_set: ProcessSet, name: AnyName) -> list[Any]:
    """Returns the received rows and their counts by rank. ``splits`` None divides rows evenly."""
    inputs = [tensor] if splits is None else [tensor, splits]

    def submit(name: str | None, arrays: list[Any], will_wait: bool) -> Submitted:
        source = arrays[0]
        counts = arrays[1].tolist() if arrays[1:] else None
        options = _core.Options(_core.ALLTOALL, process_set=process_set, splits=counts)
        if source.ndim == 0:
            raise usage_error("alltoall: a 0-dim tensor has no rows to send")
        sources = [source if counts is None else source[: sum(counts)]]
        handle = numpy_ops.submit("alltoall", name, options, sources, will_wait=will_wait)
        return _gathering(sources, handle)

    def gradient(name: Name, outputs: list[Any], upstream: Sequence[Any]) -> list[Any]:
        returned, _ = alltoall(tf.convert_to_tensor(upstream[0]), outputs[1], process_set, name)
        unsent = tf.zeros_like(tensor[tf.shape(returned)[0] :], returned.dtype)
        return [tf.concat([returned, unsent], 0), None][: len(inputs)]

    specs = [_with_unknown_rows(tensor), tf.TensorSpec([None], tf.int32)]
    return run(Collective("alltoall", process_set, specs, submit, gradient), name, inputs)


def broadcast(tensors: Sequence[Any], root: int, process_set: ProcessSet, name: AnyName) -> Any:
    """Returns the tensors of the global rank ``root``."""

    def submit(name: str | None, arrays: list[Any], will_wait: bool) -> Submitted:
        options = _core.Options(_core.BROADCAST, root_rank=root, process_set=process_set)
        targets = [array.copy() for array in arrays]
        names = [name] if len(arrays) == 1 else [name and f"{name}.{i}" for i in range(len(arrays))]
        handles = [
            numpy_ops.submit("broadcast", each, options, [target], [target], will_wait=will_wait)
            for each, target in zip(names, targets, strict=True)
        ]
        return _writing_to(targets, *handles)

    def gradient(name: Name, _: list[Any], upstream: Sequence[Any]) -> list[Any]:
        reduction = Reduction(process_set)
        means = _map_present(lambda present: allreduce(present, reduction, name), upstream)
        is_root = query("broadcast", lambda: runtime.rank() == root)
        return [None if mean is None else mean * tf.cast(is_root, mean.dtype) for mean in means]

    specs = [tf.TensorSpec(tensor.shape, tensor.dtype) for tensor in tensors]
    return run(Collective("broadcast", process_set, specs, submit, gradient), name, tensors)


def barrier(process_set: ProcessSet) -> None:
    """Waits for all ranks. Barriers run in program order, so they are matched by that order."""

    def submit(_name: str | None, _arrays: list[Any], will_wait: bool) -> Submitted:
        options = _core.Options(_core.BARRIER, process_set=process_set)
        return _writing_to([], _core.submit(None, None, None, options, False, will_wait))

    run(Collective("barrier", process_set, [], submit), None, [])


def join(process_set: ProcessSet) -> Any:
    """Waits until all ranks have joined, and returns the last of them."""

    def submit(_name: str | None, _arrays: list[Any], will_wait: bool) -> Submitted:
        call = Join(process_set)

        def finish() -> list[Any]:
            last = call.wait()
            forget_executions(process_set)
            return [numpy.int32(last)]

        return Submitted([call.submit(will_wait)], finish)

    return run(Collective("join", process_set, [tf.TensorSpec([], tf.int32)], submit), None, [])[0]


def _writing_to(targets: list[Any], *handles: _core.Handle) -> Submitted:
    def finish() -> list[Any]:
        for handle in handles:  # No name stays in use after an error.
            with contextlib.suppress(HoraError):
                handle.wait()
        for handle in handles:
            handle.wait()
        return targets

    return Submitted(handles, finish)


def _gathering(sources: list[Any], handle: _core.Handle) -> Submitted:
    def finish() -> list[Any]:
        results, rows = zip(*numpy_ops.wait_gathered(handle, sources), strict=True)
        return [*results, *(numpy.array(counts, numpy.int32) for counts in rows)]

    return Submitted([handle], finish)


def _with_unknown_rows(tensor: Any) -> Any:
    return tf.TensorSpec(tf.TensorShape([None]).concatenate(tensor.shape[1:]), tensor.dtype)


def _map_present(collective: Callable[[list[Any]], list[Any]], values: Sequence[Any]) -> list[Any]:
    """Applies a grouped collective to the values that are not None."""
    present = [tf.convert_to_tensor(value) for value in values if value is not None]
    results = iter(collective(present) if present else ())
    return [None if value is None else next(results) for value in values]


def _undefined_gradient(
    kind: str, op: int, tensors: Sequence[Any], upstream: Sequence[Any]
) -> list[Any]:
    """Returns zeros if the loss does not depend on the reduction, and fails otherwise.

    TensorFlow traces the gradients of all outputs of a function, and passes zeros for unused ones.
    """
    message = (
        f"{kind}: op={ReduceOp(op).name.title()} has no gradient; only Sum and Average have one. "
        "Wrap the result in tf.stop_gradient"
    )
    present = [tf.convert_to_tensor(each) for each in upstream if each is not None]
    is_unused = tf.reduce_all([tf.reduce_all(tf.equal(each, 0)) for each in present])
    if tf.executing_eagerly() and not is_unused:
        raise usage_error(message)
    with tf.control_dependencies([tf.debugging.Assert(is_unused, [message])]):
        return [tf.identity(tf.zeros_like(tensor)) for tensor in tensors]
