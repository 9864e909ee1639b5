"""Reduces gradients over the ranks while the backward pass that makes them still runs."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import ClassVar

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import RemovableHandle

from hora import _core
from hora.codecs import Codec
from hora.errors import (
    HoraError,
    MismatchError,
    NotInitializedError,
    PeerFailedError,
    ShutDownError,
    UsageError,
)
from hora.ops import ReduceOp
from hora.torch.operations import race_check as checks
from hora.torch.operations.submission import Options
from hora.torch.optimizer.reducer.encoding import GradientForms
from hora.torch.optimizer.reducer.error_feedback import CompressionErrors
from hora.torch.optimizer.reducer.parameter_state import Group, Slot, counted_apart
from hora.torch.optimizer.reducer.usage_errors import changed, spoilt, too_often
from hora.torch.optimizer.reducer.weighted_average import (
    explained,
    start_each,
    start_one,
    start_together,
)
from hora.torch.optimizer.sending import Sending
from hora.torch.optimizer.weak_method import WeakMethod

__all__ = ["GradientReducer"]

# Is told the name and the parameter of a gradient that is there, on one of autograd's threads.
Listener = Callable[[str, torch.Tensor], None]

# Makes memory for the gradients of some parameters; place_gradients() for a process set.
Placing = Callable[[Sequence[Slot]], list[tuple[Slot, torch.Tensor]]]


class GradientReducer:
    """Owns the hooks on the parameters' gradients and the reductions that these start.

    A gradient that autograd has accumulated ``passes`` times is to be reduced, in place: at once
    where ``overlaps`` says so, else when ``finish`` is called, which also submits what is still
    missing (zeros where this rank has no gradient, because another rank may have one) and waits for
    all. Hooks run on autograd's threads, everything else on the caller's; backward passes of one
    model do not overlap. The hooks go when the reducer goes. One that is not ``active`` has none
    and reduces nothing.

    The hooks are C++ (``_core.GradientCollector``), and so is the way of a gradient that is reduced
    as it is: Python only sees those that are sparse, compressed, grouped, missing or otherwise odd.

    Where there is a ``listener``, that is told of every gradient instead, at once, and submits
    groups of them itself; ``finish`` then only waits.

    Attributes:
        holds: tells whether the parameters are those of some ``param_groups``, in their order.
        weight: how much this rank counts in averages; None as long as all count alike.
    """

    _living: ClassVar[weakref.WeakSet[GradientReducer]] = weakref.WeakSet()

    def __init__(
        self,
        next_prefix: Callable[[], str],
        terms: Options,
        forms: GradientForms,
        errors: CompressionErrors,
        passes: int,
        *,
        active: bool = True,
        overlaps: bool | None = None,
        place: Placing | None = None,
        listener: Listener | None = None,
    ) -> None:
        self._next_prefix = next_prefix
        self._prefix = ""
        self._is_named = False  # there is a prefix, and the slots' keys have it
        self._forms = forms
        self.errors = errors
        self._active = active
        self._place = place
        self._listener = None if listener is None else WeakMethod(listener)
        self.weight: float | None = None
        self._unplaced: list[Slot] = []  # whose gradients have no memory to lie in yet
        self._slots: list[Slot] = []
        self._sending = Sending(self._slots, terms, errors, overlaps)
        self._unwatched: list[Slot] = []  # frozen so far, or without memory
        self._groups: list[Group] = []
        self._overrun: set[str] = set()  # gradients that hold a backward pass too many …
        self._atoned: set[str] = set()  # … in a step before: the next gradient is another one
        # Weak, so that a model does not keep the optimizers that once were wrapped for it.
        self._collector = _core.GradientCollector(
            terms.reduce_op,
            terms.prescale,
            terms.postscale,
            terms.process_set,
            passes,
            WeakMethod(self._on_ready),
            WeakMethod(self._on_overrun),
            WeakMethod(self._on_foreign),
        )
        self._collector.early = listener is not None
        self.holds = self._collector.holds
        self._hooks: dict[int, RemovableHandle] = {}  # by the slot's index
        weakref.finalize(self, _remove, self._hooks).atexit = False
        self._living.add(self)

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The parameters, in the order in which they were added."""
        return [slot.parameter for slot in self._slots]

    @property
    def names(self) -> list[str]:
        """Their names."""
        return [slot.name for slot in self._slots]

    @property
    def names_by_parameter(self) -> dict[torch.Tensor, str]:
        """The same, for looking them up."""
        return {slot.parameter: slot.name for slot in self._slots}

    @classmethod
    def parameters_of_all(cls) -> list[torch.Tensor]:
        """Those of all reducers that there are in this process."""
        return [parameter for reducer in cls._living for parameter in reducer.parameters]

    @property
    def is_shared(self) -> bool:
        """Whether one of the parameters is another reducer's, too."""
        mine = set(map(id, self.parameters))
        others = (other for other in self._living if other is not self and other._active)
        return any(id(parameter) in mine for other in others for parameter in other.parameters)

    @property
    def pending(self) -> bool:
        """Whether gradients have come that nobody has waited for."""
        return self._collector.has_pending

    @property
    def is_reduced(self) -> bool:
        """Whether the gradients are those of all ranks, and none came since."""
        return self._collector.reduced

    def add(self, name: str, parameter: torch.Tensor, sparse_dim: int = 0) -> None:
        """Takes in a parameter under a name that no other one of this reducer has.

        ``sparse_dim`` is that of its gradients, where that is known before the first one.
        """
        slot = Slot(len(self._slots), name, parameter, sparse_dim, self._forms.of(name, parameter))
        is_direct = slot.forms.are_plain and self._listener is None and self.weight is None
        self._collector.add(parameter, is_direct and not checks.ENABLED)
        if self._is_named:
            self._collector.set_key(slot.index, self._key(slot))
        self._slots.append(slot)
        self._unwatched.append(slot)
        if self._place is not None and self._active and sparse_dim == 0:
            self._unplaced.append(slot)

    def exchange(self, index: int, parameter: torch.Tensor) -> None:
        """Puts a parameter in the place, and under the name, of another one.

        What ranks have begun with the old one's gradient ends before, on all of them.
        """
        slot = self._slots[index]
        if self.pending and self._active:
            self._submit_all()
            for group in self._groups:  # also those that a listener has not submitted yet
                self.submit_group(group)
                self.end_group(group)
            self._collector.wait()
            self._reclaimed([index])
        if index in self._hooks:
            self._hooks.pop(index).remove()
            self._unwatched.append(slot)
        self.errors.forget(slot.group.name if slot.group else slot.name)
        slot.parameter, slot.forms = parameter, self._forms.of(slot.name, parameter)
        self._collector.exchange(index, parameter)
        if self._place is not None and self._active and slot not in self._unplaced:
            self._unplaced.append(slot)

    def group(self, groups: Iterable[Sequence[int]]) -> list[Group]:
        """Says which parameters, by the order of ``add``, are reduced as one operation.

        Those that travel by another codec are another group.
        """
        added: list[Group] = []
        for indices in groups:
            by_codec: dict[Codec | None, list[Slot]] = {}
            for slot in (self._slots[index] for index in indices):
                by_codec.setdefault(slot.forms.codec, []).append(slot)
            added += map(Group, by_codec.values())
        for group in added:
            for slot in group.slots:
                self._collector.set_direct(slot.index, False)
        self._groups += added
        return added

    def watch(self) -> None:
        """Hooks the parameters that require grad and have no hook yet; some are thawed late."""
        if not (self._active and self._unwatched):
            return
        waiting, self._unwatched = self._unwatched, []
        for slot in waiting:
            if not slot.can_train:
                self._unwatched.append(slot)
                continue
            register = slot.parameter.register_post_accumulate_grad_hook
            hook = self._collector.hook(slot.index)
            self._hooks[slot.index] = register(hook)  # type: ignore[no-untyped-call]

    def name_now(self) -> None:
        """Settles the prefix of the names, which otherwise waits for the first submission."""
        if not self._is_named:
            self._prefix = self._next_prefix()
            for slot in self._slots:
                self._collector.set_key(slot.index, self._key(slot))
            self._is_named = True
            self.errors.begin(self._prefix)
            self._choose_start()

    def place(self) -> None:
        """Gives the gradients their memory, where there is to be some; collective if there is."""
        # Ranks see each other's memory on the CPU only.
        ready = [slot for slot in self._unplaced if slot.can_train and slot.parameter.is_cpu]
        self._unplaced = [slot for slot in self._unplaced if not slot.parameter.is_cuda]
        if self._place is None or not ready:
            return
        for slot, view in self._place(ready):
            self._collector.set_view(slot.index, view)
            self._unplaced.remove(slot)

    def set_passes(self, passes: int) -> None:
        """Changes how many backward passes make a gradient; takes effect at once."""
        if self.pending:
            raise UsageError("backward_passes_per_step cannot change between backward() and step()")
        self._collector.set_passes(passes)
        self._forget()

    def set_weight(self, weight: float) -> None:
        """Changes ``weight``; what makes no sense is refused on all ranks, when they average."""
        if self._forms.terms_of("", []).reduce_op != ReduceOp.AVERAGE:
            raise UsageError("set_weight() is for op=Average: other operators have no weights")
        if self.pending:
            raise UsageError(
                "set_weight() comes before the backward pass, not between it and step()"
            )
        before, self.weight = self.weight, float(weight)
        if before is None:
            self._see_all()

    @property
    def codec(self) -> Codec | None:
        """By which all gradients travel, if all do by one."""
        return self._forms.codec

    def use(self, codec: Codec | None) -> None:
        """Lets all gradients travel by it, from the next step on."""
        self._forms.use(codec)
        if codec is not None:
            self._see_all()

    @contextmanager
    def accumulating_only(self) -> Iterator[None]:
        """Within it, backward passes add to the local gradients and start nothing."""
        collector = self._collector
        before, collector.accumulates_only = collector.accumulates_only, True
        try:
            yield
        finally:
            collector.accumulates_only = before

    def finish(self) -> None:
        """Blocks until every gradient is reduced; a second call before new gradients does nothing.

        Raises the first error, after all reductions have ended.
        """
        collector = self._collector
        if collector.reduced or not self._active:
            return
        self.watch()
        self.name_now()
        if self._unplaced:
            self.place()
        if not (self._listener or self._groups or self._overrun) and collector.reduce_all():
            return
        try:
            self._submit_all()
            if self._atoned:
                self._overrun -= self._atoned
        finally:
            self._wait()
        collector.reduced = True

    def named_parameters(self) -> list[tuple[str, torch.Tensor]]:
        """All parameters that require grad, each under the name by which ranks meet for it."""
        self.name_now()
        return [
            (self._key(slot), slot.parameter)
            for slot in self._slots
            if slot.parameter.requires_grad
        ]

    def combine(
        self, tensors: Iterable[tuple[str, torch.Tensor]], weight: float | None = None
    ) -> None:
        """Reduces named tensors over the ranks, in place, the way gradients are; blocks.

        Each is started before the next one is asked for. ``weight`` is this rank's in an average,
        if that is not ``self.weight``.
        """
        self.start_combining(tensors, weight)()

    def start_combining(
        self, tensors: Iterable[tuple[str, torch.Tensor]], weight: float | None = None,
        exact: bool = False,
    ) -> Callable[[], None]:  # fmt: skip
        """The same; what it returns waits for the end, once. ``exact``: without compression."""
        self.name_now()
        weight = self._sending.factor(self._prefix, self.weight if weight is None else weight)
        if exact:
            return start_each(tensors, lambda _: GradientForms(self._sending.terms), weight)
        forms = {self._key(slot): slot.forms for slot in self._slots}
        return start_each(tensors, lambda name: forms.get(name, self._forms), weight)

    def completes(self, group: Group) -> bool:
        """Counts one more gradient of the group; whether all are there that will come."""
        return group.is_complete(self._collector.passes_left)

    def submit_group(self, group: Group) -> None:
        """Starts the reduction of a group's gradients, of zeros where there is none yet."""
        self.name_now()
        dense = []
        for slot in group.slots:
            if not self._is_missing(slot):
                continue
            gradient = slot.gradient_to_reduce(self._collector.view(slot.index))
            if slot.forms.goes_as_rows(gradient):
                self._submit(slot)  # a gathering is no part of an allreduce
            else:
                dense.append((slot, gradient))
        if not dense:
            return
        gradients = [counted_apart(gradient) for _, gradient in dense]
        try:
            key = f"{self._prefix}{group.name}"
            forms = [slot.forms for slot, _ in dense]
            factor = self._sending.factor_of_step(self._prefix, self.weight)
            handle, restores = start_together(key, gradients, forms, factor)
        except (PeerFailedError, ShutDownError, NotInitializedError):
            self._forget()
            raise
        for (slot, gradient), restore in zip(dense, restores, strict=True):
            self._collector.expect(slot.index, gradient, (handle, restore))

    def end_group(self, group: Group) -> list[torch.Tensor]:
        """Blocks until a group is reduced; the parameters whose gradients were."""
        indices = [slot.index for slot in group.slots if self._collector.is_under_way(slot.index)]
        problems = self._reclaimed(indices)
        if problems:
            raise problems[0]
        return [self._slots[index].parameter for index in indices]

    def fill_in(self) -> None:
        """Gives zeros to the parameters that ``finish`` would give zeros to."""
        for slot in self._slots if self._active else ():
            missing = slot.parameter.grad is None and self._is_missing(slot)
            if missing and not is_lazy(slot.parameter):
                slot.gradient_to_reduce(self._collector.view(slot.index))

    def start_next_step(self) -> None:
        """Says that the gradients have been used: ``finish`` will have work to do again."""
        self._collector.reduced = False

    def refuse_overrun(self) -> None:
        """Raises ``UsageError`` if a gradient is spoilt by a backward pass that came too soon."""
        if self._overrun:
            raise spoilt(min(self._overrun), self._collector.passes)

    def _see_all(self) -> None:
        """No gradient goes to the engine without Python from now on."""
        for slot in self._slots:
            self._collector.set_direct(slot.index, False)
        self._choose_start()

    def _choose_start(self) -> None:
        if self._is_named and self._listener is None:
            self._collector.early = self._sending.starts_early(self.weight)

    def _key(self, slot: Slot) -> str:
        """The name under which ranks meet."""
        return f"{self._prefix}{slot.name}"

    def _is_missing(self, slot: Slot) -> bool:
        """Whether this step needs a reduction that has not been started."""
        return slot.parameter.requires_grad and not self._collector.is_under_way(slot.index)

    def _on_overrun(self, index: int) -> None:
        slot = self._slots[index]
        self._overrun.add(slot.name)
        self._atoned.discard(slot.name)
        raise too_often(slot.name, self._collector.passes, self.is_shared)

    def _on_ready(self, index: int) -> None:
        slot = self._slots[index]
        try:
            if self._listener is not None:
                self._listener(slot.name, slot.parameter)
            elif slot.group is None:
                self._submit(slot)
            elif self.completes(slot.group):
                self.submit_group(slot.group)
        except HoraError:
            self._start_over()
            raise

    def _on_foreign(self, index: int) -> None:
        if (view := self._collector.view(index)) is not None:
            self._slots[index].put_into(view)

    def _submit_all(self) -> None:
        if self._listener is None and self._collector.submit() != len(self._slots):
            self._submit_missing()

    def _submit_missing(self) -> None:
        for group in self._groups:
            self.submit_group(group)
        for slot in self._slots:
            if self._is_missing(slot):
                self._submit(slot)

    def _submit(self, slot: Slot) -> None:
        self.name_now()
        try:
            gradient = slot.gradient_to_reduce(self._collector.view(slot.index))
            factor = self._sending.factor_of_step(self._prefix, self.weight)
            reduction = start_one(self._key(slot), counted_apart(gradient), slot.forms, factor)
        except (PeerFailedError, ShutDownError, NotInitializedError):
            self._forget()  # the group is gone, and with it every operation: leave nothing pending
            raise
        self._collector.expect(slot.index, gradient, reduction)

    def _wait(self) -> None:
        self._collector.wait()
        problems = []
        for index, error in self._collector.troubles():
            problems += self._told(index, error or self._theft(index))
        self._collector.mark_changed()
        problems += self._reclaimed(None)
        self._forget()
        if problems:
            raise problems[0]

    def _reclaimed(self, indices: Sequence[int] | None) -> list[HoraError]:
        """Ends reductions that Python has started, puts their results in place; what went wrong."""
        problems = []
        for index, is_ours, (handle, restore) in self._collector.reclaim(indices):
            try:
                handle.wait()
                if not is_ours:
                    raise self._theft(index)
                if restore is not None and (restored := restore()).is_sparse:
                    self._slots[index].parameter.grad = restored  # others are where they were
            except HoraError as problem:
                problems += self._told(index, problem)
        return problems

    def _theft(self, index: int) -> UsageError:
        slot = self._slots[index]
        return changed(slot.name, slot.parameter, self._hooks.get(index), self.is_shared)

    def _told(self, index: int, problem: HoraError) -> list[HoraError]:
        # Of a gradient that came too soon the hook has told.
        known = isinstance(problem, UsageError) and self._slots[index].name in self._overrun
        if isinstance(problem, MismatchError):
            problem = explained(problem)
        return [] if known else [problem]

    def _forget(self) -> None:
        self._collector.forget()
        self._sending.end_step()
        self._atoned = set(self._overrun)
        for group in self._groups:
            group.count_anew()

    def _start_over(self) -> None:
        """Lets the gradients that are not under way be computed anew."""
        self._collector.start_over()
        for group in self._groups:
            group.count_anew()


def _remove(hooks: Mapping[int, RemovableHandle]) -> None:
    for hook in hooks.values():
        hook.remove()
