"""Finds what the gradient of each result of a divided call reaches on this rank."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import torch
from torch import nn
from torch.autograd.graph import get_gradient_edge

from hora import _core
from hora.torch.divided import optimizers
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

    Call ``mask_of`` for all results before you read anything else.

    Attributes:
        earlier: The crossings of earlier calls that the gradients reach.
        has_checkpoint: A reentrant checkpoint hides a part of the graph until the backward pass.
    """

    def __init__(self, owner: Owner, first_node: int) -> None:
        self.earlier: list[Crossing] = []
        self.has_checkpoint = False
        self._owner = owner
        self._first_node = first_node
        self._has_earlier_function = False
        self._search = _core.GraphSearch(nn.Parameter, PARAMETER)

    def mask_of(self, tensors: Sequence[torch.Tensor]) -> int:
        """Returns what the gradients of these tensors reach. No node is visited twice."""
        result = 0
        for tensor in tensors:
            root = tensor.grad_fn or get_gradient_edge(tensor).node
            result |= HAS_GRAD | self._search.mask_of(root, self._on_function)
        return result

    @cached_property
    def leaves(self) -> list[torch.Tensor]:
        """The leaves from before the call that the gradients reach without passing a crossing."""
        return self.without_new(self._search.leaves)

    @property
    def has_others(self) -> bool:
        """Whether the call has read a value with a gradient that is no argument or parameter."""
        search = self._search
        if self.earlier or self._has_earlier_function or search.first_number < self._first_node:
            return True
        return search.has_plain_leaf and not all(isinstance(x, nn.Parameter) for x in self.leaves)

    def without_new(self, leaves: list[torch.Tensor]) -> list[torch.Tensor]:
        """Omits the leaves that the call has created, which belong to this rank's part."""
        assert self._owner.new_tensors is not None
        new = self._owner.new_tensors.select(optimizers.unhooked(leaves))
        return [each for each in leaves if id(each) not in new] if new else leaves

    def nodes_of_type(self, name: str) -> list[Any]:
        """Returns the visited nodes of one type that the call has created."""
        found = [each for each in self._search.nodes() if type(each).__name__ == name]
        return [each for each in found if each._sequence_nr() >= self._first_node]

    def _on_function(self, node: Any) -> tuple[int, bool]:
        """Returns the bits of a Python function's node, and whether to follow its edges."""
        if (crossing := getattr(node, "crossing", None)) is None:
            self._has_earlier_function |= node._sequence_nr() < self._first_node
            self.has_checkpoint |= is_checkpoint(node)
            return 0, True
        if crossing.owner is not self._owner:
            self.earlier.append(crossing)
            return 0, False
        return bit_of(crossing), isinstance(crossing, Exit)
