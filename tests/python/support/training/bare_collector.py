"""The C++ gradient hooks, without an optimizer."""

from __future__ import annotations

from hora import _core
from hora.torch.optimizer.reducer.gradient_memory import make_sender


def collector_for(parameters, overlaps):
    """Returns a collector that sums in place, its sender, and the indices left to Python."""
    records = _core.GradientRecords()
    callbacks = []
    options = _core.Options(_core.ALLREDUCE, reduce_op=_core.SUM)
    sender = make_sender(records, options)
    collector = _core.GradientCollector(
        records,
        sender,
        on_first_pass=lambda _: None,
        on_first_ready=lambda: None,
        on_ready=callbacks.append,
        on_further_pass=callbacks.append,
        on_foreign=callbacks.append,
        on_unknown_pass=None,
        is_last_hook=None,
    )
    overlap = _core.Overlap.IN_PLACE if overlaps else _core.Overlap.NONE
    for index, parameter in enumerate(parameters):
        collector.set_parameter(index, parameter)
        sender.set_route(index, f"gradient.{index}", True, overlap)
    return collector, sender, callbacks
