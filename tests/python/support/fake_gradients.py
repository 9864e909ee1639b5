"""A Python implementation of ``hora._core.GradientCollector`` for the fake engine."""

from __future__ import annotations

import sys
from dataclasses import dataclass

import torch
from hora.errors import HoraError


@dataclass(eq=False)
class Slot:
    parameter: torch.Tensor
    direct: bool
    passes_left: int
    key: str = ""
    state: str = "awaited"  # then "noted", then "in flight" or "expected"
    view: torch.Tensor | None = None
    gradient: torch.Tensor | None = None
    version: int = 0
    handle: object = None
    reduction: object = None


def is_direct(gradient):
    return (
        gradient.layout is torch.strided
        and not gradient.requires_grad
        and gradient.is_contiguous()
        and gradient.is_floating_point()
    )


class GradientCollector:
    """See ``_core.pyi`` for the contract of each member."""

    def __init__(
        self, core, reduce_op, prescale, postscale, process_set, passes, ready, overrun, foreign
    ):
        self.core = core
        self.options = sys.modules["hora._core"].Options(
            0, reduce_op=reduce_op, prescale=prescale, postscale=postscale, process_set=process_set
        )
        self.passes = passes
        self.on_ready, self.on_overrun, self.on_foreign = ready, overrun, foreign
        self.slots: list[Slot] = []
        self.reduced = self.early = self.accumulates_only = False

    def add(self, parameter, direct):
        self.slots.append(Slot(parameter, direct, self.passes))

    def exchange(self, index, parameter):
        self.slots[index] = Slot(
            parameter, self.slots[index].direct, self.passes, self.slots[index].key
        )

    def holds(self, groups):
        now = [id(parameter) for group in groups for parameter in group["params"]]
        return now == [id(slot.parameter) for slot in self.slots]

    def hook(self, index):
        return lambda parameter: self.on_gradient(index)

    def set_key(self, index, key):
        self.slots[index].key = key

    def set_direct(self, index, direct):
        self.slots[index].direct = direct

    def set_view(self, index, view):
        self.slots[index].view = view

    def view(self, index):
        return self.slots[index].view

    def set_passes(self, passes):
        self.passes = passes
        self.forget()

    def on_gradient(self, index):
        slot = self.slots[index]
        if slot.passes_left == 0:
            self.on_overrun(index)
            return
        self.reduced = False
        self.put_into_view(index)
        if self.accumulates_only:
            return
        slot.passes_left -= 1
        if slot.passes_left > 0:
            return
        self.keep(slot, slot.parameter.grad, "noted")
        if self.early and not self.submit_one(slot):
            self.on_ready(index)

    def keep(self, slot, gradient, state):
        slot.gradient, slot.version, slot.state = gradient, gradient._version, state

    def is_unmodified(self, slot):
        return slot.parameter.grad is slot.gradient and slot.gradient._version == slot.version

    def put_into_view(self, index):
        slot = self.slots[index]
        gradient = slot.parameter.grad
        if slot.view is None or gradient is None or gradient is slot.view:
            return
        if not is_direct(gradient) or gradient.dtype != slot.view.dtype:
            self.on_foreign(index)
            return
        slot.view.detach().copy_(gradient)
        slot.parameter.grad = slot.view

    def submit_one(self, slot):
        if not slot.direct or not is_direct(slot.gradient):
            return False
        try:
            slot.handle = self.core.start(slot.key, slot.gradient, slot.gradient, self.options)
        except HoraError:
            return False
        slot.state = "in flight"
        return True

    def submit(self):
        for slot in self.slots:
            if slot.state == "noted" and not self.submit_one(slot):
                slot.state, slot.gradient = "awaited", None
        return sum(slot.state in {"in flight", "expected"} for slot in self.slots)

    def wait(self):
        self.results = []
        for index, slot in enumerate(self.slots):
            if slot.handle is not None:
                is_unmodified = self.is_unmodified(slot)
                try:
                    slot.handle.wait()
                    error = None
                except HoraError as raised:
                    error = raised
                self.results.append((index, is_unmodified, error))

    def reduce_all(self):
        return False  # the caller's slow path has the same effect

    def failures(self):
        return [
            (index, error) for index, unmodified, error in self.results if error or not unmodified
        ]

    def mark_changed(self):
        reduced = [slot.gradient for slot in self.slots if slot.handle is not None]
        torch.autograd.graph.increment_version(reduced)

    def expect(self, index, gradient, reduction):
        self.keep(self.slots[index], gradient, "expected")
        self.slots[index].reduction = reduction

    def reclaim(self, indices=None):
        reclaimed = []
        for index in range(len(self.slots)) if indices is None else indices:
            slot = self.slots[index]
            if slot.reduction is not None:
                reclaimed.append((index, self.is_unmodified(slot), slot.reduction))
                slot.reduction = slot.gradient = None
        return reclaimed

    def is_in_flight(self, index):
        return self.slots[index].state in {"in flight", "expected"}

    def passes_left(self, index):
        return self.slots[index].passes_left

    @property
    def has_pending(self):
        return any(slot.state != "awaited" for slot in self.slots)

    def forget(self):
        for slot in self.slots:
            slot.passes_left, slot.state = self.passes, "awaited"
            slot.handle = slot.reduction = slot.gradient = None

    def reset_unsubmitted(self):
        for slot in self.slots:
            if slot.state not in {"in flight", "expected"}:
                slot.passes_left, slot.state, slot.gradient = self.passes, "awaited", None
