"""Starts the reduction of gradients during the backward pass, on Keras' PyTorch backend."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils.hooks import unserializable_hook

from hora.frameworks.buckets import BucketedAllreduce, Started
from hora.torch.operations.grouped import grouped_allreduce_async


class TensorAllreduce(BucketedAllreduce):
    """A ``BucketedAllreduce`` of PyTorch tensors."""

    def _submit(self, name: str, sources: list[Any], will_wait: bool) -> Started:
        handle = grouped_allreduce_async(
            sources, name=name, op=self.op, process_set=self.process_set
        )
        return Started(sources, handle, handle.wait)

    def _copy(self, array: Any) -> Any:
        return array.detach().clone(memory_format=torch.contiguous_format)

    def _floats(self, values: list[float], like: Any) -> Any:
        return torch.tensor(values, dtype=torch.float32, device=like.device)

    def _have_same_bits(self, first: Any, second: Any) -> bool:
        return torch.equal(
            *(a.detach().contiguous().view(-1).view(torch.uint8) for a in (first, second))
        )


class BackwardHooks:
    """Starts each bucket in the next backward pass. The hooks are removed with this object."""

    def __init__(
        self, allreduce: TensorAllreduce, weights: Sequence[Any], encode: Callable[[Any], Any]
    ) -> None:
        handles: list[Any] = []
        weakref.finalize(self, lambda: [each.remove() for each in handles]).atexit = False
        mark: Any = unserializable_hook  # torch.save would warn about the hook
        arrived: list[dict[int, Any]] = [{} for _ in allreduce.buckets]
        lock = threading.Lock()  # autograd runs the hooks of CPU and GPU weights on two threads

        def collect(number: int, index: int, gradient: Any) -> None:
            bucket = allreduce.buckets[number]
            gradients = arrived[number]
            if gradient is None or gradient.is_sparse:
                return
            with lock:
                gradients[index] = gradient.detach()
                if len(gradients) == len(bucket):
                    allreduce.start(number, [encode(gradients.pop(each)) for each in bucket])

        for number, bucket in enumerate(allreduce.buckets):
            for index in bucket:
                if weights[index].requires_grad:
                    hook = mark(functools.partial(collect, number, index))
                    handles.append(weights[index].register_hook(hook))
