"""Gives all pieces of a call one dense gradient of each embedding, instead of one each.

That gradient has the size of the whole table, so it takes longer than a short piece. The node of
the first piece, which runs last, computes it. The other nodes pass their rows to that node.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

NODE_TYPE = "EmbeddingBackward0"


def share_dense_gradients(nodes: Sequence[Any]) -> None:
    """Connects the nodes of ``torch.nn.functional.embedding`` that have the same table."""
    by_table: dict[Any, list[Any]] = {}
    for node in nodes:
        # Reading a tensor that a checkpoint has saved would start a recomputation.
        is_plain = getattr(node._raw_saved_indices, "unpack_hook", True) is None
        if is_plain and not (node._saved_sparse or node._saved_scale_grad_by_freq):
            by_table.setdefault(node.next_functions[0], []).append(node)
    for group in by_table.values():
        first, *others = sorted(group, key=lambda node: node._sequence_nr())
        rows = _DeferredRows()
        for node in others:
            lookup = node._saved_indices, node._saved_padding_idx
            node.register_prehook(partial(rows.defer, first, *lookup))
        if others:
            first.register_hook(rows.add_to)


class _DeferredRows:
    """The gradients of the later pieces, in one backward pass at a time."""

    def __init__(self) -> None:
        self._rows: list[tuple[int, torch.Tensor, int, torch.Tensor]] = []
        self._finished_pass = -1

    def defer(
        self, first: Any, indices: torch.Tensor, padding: int, gradients: Sequence[Any]
    ) -> tuple[None] | None:
        """Takes the gradient away from its node, if the node ``first`` is still to run."""
        current = torch._C._current_graph_task_id()
        if gradients[0] is None or torch.is_grad_enabled() or current == self._finished_pass:
            return None
        if not torch._C._will_engine_execute_node(first):
            return None
        self._rows.append((current, indices, padding, gradients[0]))
        return (None,)

    def add_to(self, results: Sequence[Any], _gradients: Sequence[Any]) -> None:
        """Adds the deferred rows to the dense gradient of the table."""
        self._finished_pass = current = torch._C._current_graph_task_id()
        deferred, self._rows = self._rows, []
        table = results[0]
        for task, indices, padding, gradient in deferred:
            if task != current:  # that pass has raised
                continue
            flat, rows = indices.reshape(-1), gradient.reshape(-1, table.shape[1])
            if 0 <= padding < len(table):
                rows = rows.masked_fill((flat == padding)[:, None], 0)
            table.index_add_(0, flat, rows)
