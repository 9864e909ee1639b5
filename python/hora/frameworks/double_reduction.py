"""The warning for gradients that a ``DistributedGradientTape`` and an optimizer both reduce.

Horovod's Keras optimizer does not reduce in ``apply_gradients``, so its scripts may combine the
two. A second average over the same ranks changes nothing, and causes no warning.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hora._internal.script_warnings import warn
from hora.core.ops import ReduceOp
from hora.frameworks.gradients import GradientOptions, path_of, variable_id
from hora.process_sets import ProcessSet


@dataclass(frozen=True)
class _TapeReduction:
    process_set: ProcessSet
    is_local: bool


_by_variable: dict[int, _TapeReduction] = {}  # the latest one, by variable_id


def record_tape_reduction(
    options: GradientOptions, sources: Sequence[Any], is_local: Sequence[bool]
) -> None:
    """Records that a tape has reduced the gradients of ``sources``."""
    for source, local in zip(sources, is_local, strict=True):
        if not hasattr(source, "assign"):  # no optimizer updates a tensor
            continue
        key = variable_id(source)
        if key not in _by_variable:
            weakref.finalize(source, _by_variable.pop, key, None)
        _by_variable[key] = _TapeReduction(options.process_set, local)


def warn_about_second_reduction(
    options: GradientOptions, variables: Sequence[Any], is_local: Sequence[bool]
) -> None:
    """Warns if an optimizer's reduction changes gradients that a tape has already reduced."""
    for variable, local in zip(variables, is_local, strict=True):
        tape = _by_variable.get(variable_id(variable))
        if tape is None:
            continue
        if local:
            is_changed = tape.is_local and options.scale_local_gradients
        else:
            is_cumulative = options.op in (ReduceOp.SUM, ReduceOp.PRODUCT)
            is_changed = is_cumulative or tape.is_local or tape.process_set != options.process_set
        if is_changed:
            warn(
                "DistributedOptimizer: a DistributedGradientTape has already reduced the gradient "
                f"of '{path_of(variable)}', and the optimizer's own reduction changes it. Apply "
                "the tape's gradients with a plain optimizer, or use a plain tape"
            )
            return
