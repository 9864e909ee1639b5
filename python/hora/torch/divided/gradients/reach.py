"""Finds what the gradient of each result of a divided call reaches on this rank."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.autograd.graph import get_gradient_edge

from hora.torch.divided.gradients.crossings import Crossing, Exit, Owner

# The bits of a mask. Those above them stand for the crossings of the call, by their index.
HAS_GRAD = 1
PARAMETER = 2


def bit_of(crossing: Crossing) -> int:
    """Returns the bit that stands for a crossing of the call."""
    return PARAMETER << crossing.index


def is_checkpoint(node: Any) -> bool:
    """Returns whether the node is a reentrant checkpoint, which runs a backward pass of its own."""
    return type(node).__name__ == "CheckpointFunctionBackward"


class Reach:
    """The graph of one call, up to its arguments and the results of earlier calls.

    Attributes:
        leaves: The tensors in which the gradients accumulate without passing a crossing.
        earlier: The crossings of earlier calls that the gradients reach.
        has_others: The call has read a value with a gradient that is neither an argument nor a
            parameter.
        has_checkpoint: A reentrant checkpoint hides a part of the graph until the backward pass.
    """

    def __init__(self, owner: Owner, first_node: int) -> None:
        self.leaves: list[torch.Tensor] = []
        self.earlier: list[Crossing] = []
        self.has_others = False
        self.has_checkpoint = False
        self._owner = owner
        self._first_node = first_node
        self._masks: dict[Any, int] = {None: 0}
        self._only_mask = 0

    def mask_of(self, tensors: Sequence[torch.Tensor]) -> int:
        """Returns what the gradients of these tensors reach. No node is visited twice."""
        masks, result = self._masks, 0
        for tensor in tensors:
            root = tensor.grad_fn or get_gradient_edge(tensor).node
            stack: list[tuple[Any, Any]] = [(root, None)]
            while stack:
                node, edges = stack.pop()
                if edges is not None:  # the nodes behind it are complete
                    mask = masks[node]
                    for each, _ in edges:
                        mask |= masks[each]
                    masks[node] = mask
                elif node not in masks and (edges := self._visit(node)):
                    stack.append((node, edges))
                    for each, _ in edges:
                        if each not in masks:
                            stack.append((each, None))
            result |= HAS_GRAD | masks[root]
        return result

    def mask_of_only_result(self, tensors: Sequence[torch.Tensor]) -> int:
        """Like ``mask_of``, in half the time. The call has no crossing and no other result."""
        masks = self._masks
        if len(masks) > 1:  # the ranks have classified the result again
            return self._only_mask
        nodes = [each.grad_fn or get_gradient_edge(each).node for each in tensors]
        for node in nodes:
            if node not in masks:
                for each, _ in self._visit(node):
                    nodes.append(each)
        self._only_mask = HAS_GRAD | max(masks.values())
        return self._only_mask

    def nodes_of_type(self, name: str) -> list[Any]:
        """Returns the visited nodes of one type that the call has created."""
        found = [each for each in self._masks if type(each).__name__ == name]
        return [each for each in found if each._sequence_nr() >= self._first_node]

    def _visit(self, node: Any) -> Any:
        """Sets the node's own bits, and returns the edges to follow."""
        edges = node.next_functions
        self._masks[node] = 0
        if not edges:
            leaf = getattr(node, "variable", None)
            if leaf is not None and leaf.numel():
                self.leaves.append(leaf)
                if isinstance(leaf, nn.Parameter):
                    self._masks[node] = PARAMETER
                else:
                    self.has_others = True
            return ()
        if (crossing := getattr(node, "crossing", None)) is None:
            self.has_others = self.has_others or node._sequence_nr() < self._first_node
            self.has_checkpoint = self.has_checkpoint or is_checkpoint(node)
            return edges
        if crossing.owner is not self._owner:
            self.earlier.append(crossing)
            self.has_others = True
            return ()
        self._masks[node] = bit_of(crossing)
        return edges if isinstance(crossing, Exit) else ()
