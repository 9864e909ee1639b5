"""The differences between the reducers of ``DistributedOptimizer`` and ``wrap_optimizer``."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Contract:
    """What the call that has wrapped an optimizer promises to the script."""

    call: str  # its name, which selects the wording of messages
    owns_gradients: bool  # the script sees no ready gradient, so each is reduced in place
    leaves_unused_none: bool  # a gradient that no rank has stays None, instead of becoming zeros
    may_undo_reductions: bool  # the residuals stay revocable until the script applies the result
    shares_parameters: bool  # another optimizer of this kind may hold some of the parameters
    reports_memory_shortage: bool  # all ranks raise if one lacks the memory for the reduction


REDUCES_IN_STEP = Contract(
    call="DistributedOptimizer",
    owns_gradients=False,
    leaves_unused_none=False,
    may_undo_reductions=False,
    shares_parameters=False,
    reports_memory_shortage=False,
)
REDUCES_IN_BACKWARD = Contract(
    call="wrap_optimizer",
    owns_gradients=True,
    leaves_unused_none=True,
    may_undo_reductions=True,
    shares_parameters=True,
    reports_memory_shortage=True,
)
