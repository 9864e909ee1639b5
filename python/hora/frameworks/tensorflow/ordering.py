"""The names of unnamed collectives in a graph, and the order of collectives that share a name.

TensorFlow runs independent operations in any order, so collectives are matched by name. Two
collectives with one name, such as those in two calls of the same function, must run in program
order. ``tf.function`` orders the operations that use the same resource, so this module reports each
name to it as a resource. A real resource would keep ``tf.saved_model.save`` from saving the graph.
"""

from __future__ import annotations

import collections
import functools
import re
import weakref
from collections.abc import Hashable, Iterable
from types import SimpleNamespace
from typing import Any

import tensorflow as tf
from tensorflow.python.framework.auto_control_deps import register_acd_resource_resolver

from hora.core.ops import SequenceCounter
from hora.process_sets import ProcessSet, id_of

_SCOPE = re.compile(r"hora\.(\d+)\.collective")
_FENCE = 0  # the number of the scope of barrier and join
_CALL_TYPES = frozenset(["StatefulPartitionedCall", "If", "While", "Case"])
# The operations of a collective that TensorFlow would otherwise order with all side effects.
_STATEFUL_TYPES = frozenset(
    ["PyFunc", "QueueDequeueV2", "AnonymousHashTable", "LookupTableImportV2"]
)

_scope_numbers: dict[Hashable, int] = {}
_scopes_by_function: dict[str, frozenset[int]] = {}
_unnamed_counts: weakref.WeakKeyDictionary[Any, collections.Counter[Hashable]] = (
    weakref.WeakKeyDictionary()
)
_dataset_collectives = SequenceCounter("dataset collectives")


def generate_name(kind: str, process_set: ProcessSet) -> str:
    """Returns a name such as "train_step.allreduce.0" for an unnamed collective being traced.

    The name depends only on the position in the enclosing ``tf.function``, so it stays the same if
    one rank traces the function more often than the others.
    """
    graph = tf.compat.v1.get_default_graph()
    while getattr(graph, "is_control_flow_graph", False):
        graph = graph.outer_graph
    function = getattr(graph, "name", "graph")
    if function.startswith("Dataset_"):
        # Several datasets may run one function at the same time. They never trace it again.
        return f"{function}.{kind}.{_dataset_collectives.next(id_of(process_set))}"
    if function.startswith("__"):  # A backward function has rank-specific numbers in its name.
        function = re.sub(r"_\d+", "", function)
    counts = _unnamed_counts.setdefault(graph, collections.Counter())
    counts[kind, process_set] += 1
    return f"{function}.{kind}.{counts[kind, process_set] - 1}"


def ordered_by_name(name: str, process_set: ProcessSet) -> Any:
    """Returns a name scope whose operations run in program order with others of this name."""
    number = _scope_numbers.setdefault((name, process_set), len(_scope_numbers) + 1)
    return _scope(number)


def ordered_with_side_effects() -> Any:
    """Returns a name scope whose operations run in program order with all collectives and I/O."""
    return _scope(_FENCE)


def _scope(number: int) -> Any:
    _register_resolver()
    return tf.name_scope(f"hora.{number}.collective")


@functools.cache
def _register_resolver() -> None:
    register_acd_resource_resolver(_add_hora_resources)


@functools.cache
def _resource(key: Hashable) -> Any:
    """Returns an object with the attributes of a resource tensor that TensorFlow reads."""
    return SimpleNamespace(_id=key, op=SimpleNamespace(type="Placeholder"))


def _add_hora_resources(op: Any, reads: Any, writes: Any) -> bool:
    """Adds the resources of the collectives that ``op`` is a part of, or calls."""
    is_call = op.type in _CALL_TYPES
    scopes = _scopes_of(op.node_def, op.graph) if is_call else _parse(op.type, op.name)
    writes.update(_resource(("hora", number)) for number in scopes)
    if _FENCE in scopes:
        writes.add(_resource(None))  # TensorFlow's key for stateful operations such as tf.print
    elif scopes:
        reads.add(_resource(("hora", _FENCE)))
    return False  # No other resolver needs to run again.


def _parse(op_type: str, name: str) -> frozenset[int]:
    """Returns the numbers of the scopes of an operation that is a part of a collective.

    The name alone does not suffice: for the gradient of a loop, TensorFlow adds an input to the
    loop and names it after a tensor in the body. To order it after the loop would form a cycle.
    """
    return frozenset(map(int, _SCOPE.findall(name) if op_type in _STATEFUL_TYPES else ()))


def _scopes_of(node: Any, graph: Any) -> frozenset[int]:
    """Returns the numbers of the scopes of a node and of the functions that it calls."""
    scopes = _parse(node.op, node.name)
    for name in _called_functions(node) if node.op in _CALL_TYPES else ():
        if name not in _scopes_by_function:
            function = graph._get_function(name)
            nodes = () if function is None else function.cached_definition.node_def
            _scopes_by_function[name] = frozenset().union(*(_scopes_of(n, graph) for n in nodes))
        scopes |= _scopes_by_function[name]
    return scopes


def _called_functions(node: Any) -> Iterable[str]:
    for value in node.attr.values():
        yield from (function.name for function in (value.func, *value.list.func) if function.name)
