"""The parameters of a reducer, with their names, hooks, groups and views."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Any, ClassVar

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import RemovableHandle

from hora import _core
from hora.codecs import Codec
from hora.errors import UsageError
from hora.torch.optimizer.reducer.bucket_views import allocate_gradient_views
from hora.torch.optimizer.reducer.contract import Contract
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.gradient_memory import make_sender
from hora.torch.optimizer.reducer.overlap import OverlapPolicy
from hora.torch.optimizer.reducer.parameter_state import GradientGroup, ParameterState
from hora.torch.optimizer.reducer.phase import Phase, StepPhase
from hora.torch.optimizer.reducer.usage_errors import SHARED_CAUSE
from hora.torch_patches.dynamo import never_compile

_requires_grad = attrgetter("parameter.requires_grad")


@dataclass(slots=True)
class HookSettings:
    """What the hooks do. The callbacks hold the reducer weakly, and most take an index."""

    is_active: bool  # if False, there are no hooks
    passes: int
    counts_passes: bool
    bucket_bytes: float | None  # None if GPU gradients have no buckets
    has_views: bool
    on_first_pass: Callable[[int], None]
    on_first_ready: Callable[[], None]
    on_ready: Callable[[int], None]
    on_further_pass: Callable[[int], None]
    on_suspend: Callable[[], None]  # another reducer takes over a parameter
    on_gradient: Callable[[int], None] | None = None  # may replace the gradient
    on_every_pass: Callable[[int], None] | None = None  # precedes on_gradient
    on_unknown_pass: Callable[[], None] | None = None  # set if the owner counts whole passes


class TrackedParameters:
    """Owns the parameters' hooks, which its destruction removes, and their C++ state.

    Attributes:
        prefix: The prefix of the operation names; empty until ``set_prefix``.
        settings: ``configure`` applies changes to them.
        parameters: The parameter of each of the ``states``, and likewise ``names``.
        ids: The ``id`` of each parameter.
        groups: The groups that the script or a strategy has declared.
        buckets: The groups of the other GPU parameters, on which the ranks have agreed.
        without_view: The parameters whose gradient view is not allocated yet.
    """

    instances: ClassVar[weakref.WeakSet[TrackedParameters]] = weakref.WeakSet()
    weights_set: ClassVar[int] = 0  # how often an instance for all ranks has got a weight

    def __init__(
        self,
        encoding: GradientEncoding,
        step: StepPhase,
        overlap: OverlapPolicy,
        settings: HookSettings,
        contract: Contract,
    ) -> None:
        self.contract = contract
        self._encoding = encoding
        self._step = step
        self._overlap = overlap
        self.settings = settings
        self.prefix = ""
        self.states: list[ParameterState] = []
        self.parameters: list[torch.Tensor] = []
        self.names: list[str] = []
        self.ids: set[int] = set()
        self.groups: list[GradientGroup] = []
        self.buckets: list[GradientGroup] = []
        self._may_all_be_direct = True
        self.weight: float | None = None  # this rank's, in the averages
        self.has_loader = False  # wrap_loader has set the weight, or would for unequal parts
        self.hooks: dict[int, RemovableHandle] = {}  # by parameter index
        self.without_view: list[ParameterState] = []
        self._without_hook: list[ParameterState] = []  # frozen or lazy so far
        self.is_suspended = False  # the hooks have been removed in favor of another reducer
        self.is_in_no_sync = False  # only for an optimizer that does not count whole passes
        self._sharing: weakref.WeakSet[TrackedParameters] = weakref.WeakSet()  # see claim
        self.records = _core.GradientRecords()
        self.sender = make_sender(self.records, encoding.op_options)
        self.collector = _core.GradientCollector(
            self.records,
            self.sender,
            on_first_pass=settings.on_first_pass,
            on_first_ready=settings.on_first_ready,
            on_ready=settings.on_ready,
            on_further_pass=settings.on_further_pass,
            on_foreign=weak_callback(self._move_into_view),
            on_unknown_pass=settings.on_unknown_pass,
            is_last_hook=partial(_is_last_hook, self.parameters, self.hooks),
        )
        self.configure()
        weakref.finalize(self, _remove_hooks, self.hooks).atexit = False
        self.instances.add(self)

    @property
    def set_id(self) -> int:
        """The process set over which the gradients are reduced."""
        return self._encoding.op_options.process_set

    @property
    def are_direct(self) -> bool:
        """Whether the sender may submit every gradient as it is, without Python."""
        return self._may_all_be_direct and self.weight is None

    @property
    def has_in_place_hook(self) -> bool:
        """Whether any hook starts a reduction in place."""
        return any(state.overlap == _core.Overlap.IN_PLACE for state in self.states)

    def configure(self) -> None:
        """Passes ``settings`` to the hooks."""
        settings = self.settings
        self.collector.configure(
            settings.passes, settings.counts_passes, settings.on_gradient, settings.on_every_pass
        )

    def add(self, name: str, parameter: torch.Tensor, sparse_dim: int, may_be_direct: bool) -> None:
        """Adds a parameter, without a hook so far."""
        encoding = self._encoding.for_parameter(name, parameter)
        is_direct = may_be_direct and encoding.is_plain
        state = ParameterState(len(self.states), name, parameter, sparse_dim, encoding, is_direct)
        self.states.append(state)
        self.parameters.append(parameter)
        self.names.append(name)
        self.ids.add(id(parameter))
        self._may_all_be_direct &= is_direct
        self._register_parameter(state)
        self._without_hook.append(state)
        if self.settings.has_views and sparse_dim == 0:
            self.without_view.append(state)

    def replace(self, state: ParameterState, parameter: torch.Tensor) -> None:
        """Replaces a parameter, and keeps its name and its group."""
        if state.index in self.hooks:
            self.hooks.pop(state.index).remove()
            self._without_hook.append(state)
        state.encoding = self._encoding.for_parameter(state.name, parameter)
        state.parameter = self.parameters[state.index] = parameter
        self.ids = set(map(id, self.parameters))
        state.view = None
        self._register_parameter(state)
        if self.settings.has_views and state not in self.without_view:
            self.without_view.append(state)

    def group(self, groups: Iterable[Sequence[int]]) -> list[GradientGroup]:
        """Adds groups of parameter indices, split by codec, and returns them."""
        added: list[GradientGroup] = []
        for indices in groups:
            by_codec: dict[Codec | None, list[ParameterState]] = {}
            for state in (self.states[index] for index in indices):
                by_codec.setdefault(state.encoding.codec, []).append(state)
            added += map(GradientGroup, by_codec.values())
        self.disable_direct_path([state for group in added for state in group.states])
        self.groups += added
        return added

    def needs_bucket(self, state: ParameterState) -> bool:
        """Returns whether the parameter's gradient is reduced in a bucket, once it has one."""
        parameter = state.parameter
        if self.settings.bucket_bytes is None or not parameter.is_cuda or is_lazy(parameter):
            return False
        return state.group is None or state.group.is_bucket

    def set_buckets(self, buckets: Iterable[list[ParameterState]]) -> None:
        """Replaces the buckets. Reductions in flight continue."""
        for state in self.states:
            if state.group is not None and state.group.is_bucket:
                state.group = None
        self.buckets = [GradientGroup(states, is_bucket=True) for states in buckets]
        self.sender.set_buckets(
            [(self.key(bucket.name), [s.index for s in bucket.states]) for bucket in self.buckets]
        )

    def set_prefix(self, prefix: str) -> None:
        """Names the operations."""
        self.prefix = prefix
        self.update_routes(self.states)

    def key(self, name: str) -> str:
        """Returns the operation name of a parameter's gradient, or of another operation."""
        return f"{self.prefix}{name}"

    def update_routes(self, states: Sequence[ParameterState]) -> None:
        """Tells the sender the names of these gradients, and how to send them."""
        for state in states:
            state.overlap = self._overlap.overlap_of(state)
            self.sender.set_route(state.index, self.key(state.name), state.is_direct, state.overlap)

    def set_weight(self, weight: float | None) -> None:
        """Records the rank's weight, by which the gradients must be multiplied."""
        self.weight = weight
        if weight is not None and not self.set_id:
            TrackedParameters.weights_set += 1
        self.sender.set_weighted(weight is not None)

    def disable_direct_path(self, states: Sequence[ParameterState]) -> None:
        """Routes these gradients through Python from now on."""
        for state in states:
            self._may_all_be_direct = state.is_direct = False
        self.update_routes(states)

    def claim(self) -> None:
        """Suspends the hooks of the reducers that share a parameter, and registers its own.

        The script may have dropped the other optimizer, which a reference cycle keeps alive.
        If both contracts permit it, the other one continues for its further parameters.
        """
        own = {state.parameter for state in self.states}
        for other in self._rivals():
            may_share = self.contract.shares_parameters and other.contract.shares_parameters
            if may_share and any(state.parameter not in own for state in other.states):
                self._sharing.add(other)
                other._sharing.add(self)
                continue
            _remove_hooks(other.hooks)
            other._without_hook = list(other.states)
            other.is_suspended = True
            other.settings.on_suspend()
        self.is_suspended = False
        self.register_hooks()

    @property
    def is_shared(self) -> bool:
        """Whether the hooks of another reducer access some of the gradients."""
        return bool(self._sharing) and not all(other.is_suspended for other in self._sharing)

    def claim_gradients(self) -> None:
        """Like ``claim``, but raises ``UsageError`` if a gradient cannot be reduced twice."""
        for other in self._rivals():
            may_have_summed = other.settings.is_active and not self._encoding.is_average
            if may_have_summed or (other._is_ready and other.has_in_place_hook):
                raise UsageError(f"a gradient cannot be reduced: {SHARED_CAUSE}")
        self.claim()

    def register_hooks(self) -> None:
        """Hooks the trainable parameters that have no hook yet, such as newly unfrozen ones."""
        if self.is_suspended or not self.settings.is_active:
            return
        if not any(map(_requires_grad, self._without_hook)):
            return
        candidates, self._without_hook = self._without_hook, []
        for state in candidates:
            if not state.can_train:
                self._without_hook.append(state)
                continue
            register = state.parameter.register_post_accumulate_grad_hook
            # Compiled autograd warns about a plain C++ function. This wrapper runs no Python code.
            hook = staticmethod(self.collector.hook(state.index))
            self.hooks[state.index] = register(hook)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        """Removes the hooks."""
        _remove_hooks(self.hooks)
        self.instances.discard(self)

    def allocate_views(self) -> None:
        """Allocates the missing gradient views. Collective if there are any."""
        if not self.without_view:
            return
        # Symmetric memory is CPU memory.
        ready = [s for s in self.without_view if s.can_train and s.parameter.is_cpu]
        self.without_view = [state for state in self.without_view if not state.parameter.is_cuda]
        for state, view in allocate_gradient_views(ready, self._encoding.process_set):
            state.view = view
            self.collector.set_view(state.index, view)
            self.without_view.remove(state)

    def renew_views(self) -> None:
        """Makes ``allocate_views`` replace all views; symmetric memory belongs to one group."""
        missing = set(self.without_view)
        self.without_view = [s for s in self.states if s in missing or s.view is not None]

    def separate_gradients(self) -> None:
        """Gives new memory to each gradient that overlaps another one that awaits its reduction."""
        others = self.instances if len(self.instances) > 1 else ()
        pending = [
            x.records for x in others if x is not self and x._is_ready and not x.is_suspended
        ]
        self.sender.separate(pending)

    @property
    def _is_ready(self) -> bool:
        return self._step.phase is Phase.READY

    def _register_parameter(self, state: ParameterState) -> None:
        self.collector.set_parameter(state.index, state.parameter)
        self.update_routes([state])

    def _move_into_view(self, index: int) -> None:
        self.states[index].move_into_view()

    def _rivals(self) -> list[TrackedParameters]:
        """Returns the other instances that have one of these parameters."""
        ids = {id(state.parameter) for state in self.states}
        others = (other for other in self.instances if other is not self)
        return [other for other in others if any(id(s.parameter) in ids for s in other.states)]


def weak_callback(method: Callable[..., None]) -> Callable[..., None]:
    """Wraps a bound method weakly, so that a model does not keep its old optimizers alive."""
    reference = weakref.WeakMethod(method)

    @never_compile  # compiled autograd calls the hooks while Dynamo is active
    def call(*args: Any) -> None:
        if (bound := reference()) is not None:
            bound(*args)

    return call


def _is_last_hook(
    parameters: list[torch.Tensor], hooks: dict[int, RemovableHandle], index: int
) -> bool:
    return bool(next(reversed(parameters[index]._post_accumulate_grad_hooks)) == hooks[index].id)


def _remove_hooks(hooks: dict[int, RemovableHandle]) -> None:
    while hooks:
        hooks.popitem()[1].remove()
