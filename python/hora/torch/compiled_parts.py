"""Keeps the parts of a split graph from overwriting tensors that a backward pass needs."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.fx.experimental.symbolic_shapes import statically_known_true

# The values of this option only enter Inductor's cache key. Unlike torch.compiler's cache_key_tag,
# an option also applies to the backward pass, which is compiled later.
_KEY_OPTION = "unsafe_marked_cacheable_functions"


def compile_part(
    inductor: Any, graph: torch.fx.GraphModule, inputs: list[Any]
) -> Callable[..., Any]:
    """Compiles a whole graph as usual, and a part of a split graph without donated buffers.

    A donated buffer is a saved tensor that the backward pass may overwrite. PyTorch assigns the
    lists of these tensors on the assumption that all parts run backward, from last to first.
    Otherwise, a part gets the list of another one, and computes wrong gradients.
    """
    context: Any = torch._guards.TracingContext.try_get()
    compiled: Callable[..., Any]
    if context is None or not context.fakify_first_call:  # the splitter sets it for each part
        compiled = inductor(graph, inputs)
        return compiled
    with torch._functorch.config.patch(donated_buffer=False):
        compiled = _with_own_cache_key(inductor)(graph, inputs)
    if context.fw_metadata is not None:
        context.fw_metadata.bw_donated_idxs = []  # with None, PyTorch rejects retain_graph=True
    return compiled


def _with_own_cache_key(inductor: Any) -> Any:
    """Avoids cached code with wrong donated buffers, which are not part of Inductor's cache key."""
    from torch._inductor import config

    keys = inductor.config.get(_KEY_OPTION, getattr(config, _KEY_OPTION, None))
    options: dict[str, Any] = {"fx_graph_cache": False}  # for a PyTorch without the option
    if keys is not None:
        options = {_KEY_OPTION: {**keys, "hora": "no donated buffers"}}
    inductor = copy.copy(inductor)
    inductor.config = inductor.config | options
    return inductor


class SavedTensorGuard:
    """Keeps a part from modifying a tensor that an earlier part has saved for its backward pass.

    Inductor removes a ``clone`` that its own part does not need, such as that of a buffer which the
    model updates later. The guard observes the splitter, which calls each part with fake tensors.
    If the earlier part only reads the tensor, it gets a copy. Otherwise, the split fails.
    """

    def __init__(self) -> None:
        self._is_observing = True
        self._nodes: set[Any] = set()
        # For each part that has saved the storage: the indices of the inputs that the part copies,
        # and those that it must add to protect the storage (none if a copy would not help).
        self._savers: dict[torch.UntypedStorage, list[tuple[set[int], list[int]]]] = {}

    def wrap(self, part: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a function that calls ``part``. Until ``close``, it may raise RuntimeError."""
        copied: set[int] = set()

        def call(*inputs: Any) -> Any:
            if self._is_observing:
                return self._observe(part, inputs, copied)
            if copied:
                inputs = tuple(x.clone() if i in copied else x for i, x in enumerate(inputs))
            return part(*inputs)

        return call

    def close(self) -> None:
        """Ends the observation, and releases the fake tensors."""
        self._is_observing = False
        self._nodes.clear()
        self._savers.clear()

    def _observe(self, part: Callable[..., Any], inputs: tuple[Any, ...], copied: set[int]) -> Any:
        versions = [(x, x._version) for x in _dense(inputs) if not x.is_inference()]
        outputs = part(*inputs)
        modified = _storages(x for x, version in versions if x._version != version)
        for storage in modified:
            for copied_earlier, indices in self._savers.pop(storage, ()):
                if not indices:
                    raise RuntimeError("a part modifies a tensor that an earlier part has saved")
                copied_earlier.update(indices)
        # A copy would lose a modification, an alias or the strides.
        fixed = modified | _storages(outputs)
        fixed |= _storages(x for x in _dense(inputs) if not _keeps_strides(x))
        readers: dict[torch.UntypedStorage, list[int]] = {}
        for index, each in enumerate(inputs):
            for storage in _storages([each]) - fixed:
                readers.setdefault(storage, []).append(index)
        for storage in _storages(self._newly_saved((*inputs, *outputs))):
            self._savers.setdefault(storage, []).append((copied, readers.get(storage, [])))
        return outputs

    def _newly_saved(self, results: Iterable[Any]) -> Iterator[Any]:
        nodes: list[Any] = [each.grad_fn for each in _dense(results)]
        while nodes:
            node = nodes.pop()
            if node is not None and node not in self._nodes:
                self._nodes.add(node)
                nodes += [earlier for earlier, _ in node.next_functions]
                yield from getattr(node, "saved_tensors", ())


def _keeps_strides(tensor: torch.Tensor) -> bool:
    """Returns whether a clone has the same strides, without adding a guard on a dynamic size."""
    strides = zip(tensor.stride(), tensor.detach().clone().stride(), strict=True)
    return all(statically_known_true(own == other) for own, other in strides)


def _storages(values: Iterable[Any]) -> set[torch.UntypedStorage]:
    return {each.untyped_storage() for each in _dense(values)}


def _dense(values: Iterable[Any]) -> list[torch.Tensor]:
    return [x for x in values if isinstance(x, torch.Tensor) and x.layout == torch.strided]
