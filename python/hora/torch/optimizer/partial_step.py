"""Optimizer steps on a subset of the parameters, and the check that such steps are safe.

``ShardedUpdate`` and ``step_in_backward`` split one step into several. That changes the result of
an optimizer that combines values of several parameters, such as a global gradient norm. They
therefore split only the steps that the tests verify, or that the user declares independent.

A partial step runs on a shallow copy of the optimizer. A signal handler or another thread therefore
always finds all parameters in the ``state`` and ``param_groups`` of the script's optimizer.
"""

from __future__ import annotations

import functools
import inspect
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import optim

from hora import _core
from hora._internal.script_warnings import warn
from hora.errors import UsageError
from hora.torch.optimizer.aliases import refers_to_itself
from hora.torch.optimizer.independence import combines_parameters, creates_aliases
from hora.torch.optimizer.nested_optimizers import inner_optimizers
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.parameter_names import distinct_parameters, parameters_of
from hora.torch.optimizer.step_hooks import has_step_hooks, without_step_hooks

# Subclasses are not included, because they can compute anything in their step.
ELEMENTWISE = frozenset({
    optim.Adadelta, optim.Adagrad, optim.Adam, optim.Adamax, optim.AdamW, optim.ASGD, optim.NAdam,
    optim.RAdam, optim.RMSprop, optim.Rprop, optim.SGD,
})  # fmt: skip
VERIFIED = ELEMENTWISE | {optim.Adafactor} | ({optim.Muon} if hasattr(optim, "Muon") else set())

# The modules that define the steps of the verified classes, their decorators, and the wrapper that
# a learning-rate scheduler adds.
_STEP_MODULES = ("torch.optim.", "torch.utils._contextlib")
_SCHEDULER_MODULE = "torch.optim.lr_scheduler"

_PARAMETER_KEYS = ("params", "param_names")  # of a group
_STEP_HOOK_TABLES = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")

_DECLARE = (
    "If the step updates each parameter independently of all others, pass "
    "independent_parameters=True when you wrap the optimizer"
)
_CANNOT_DECLARE = "The option independent_parameters=True does not change this"

_dynamo_callback = getattr(torch._C._dynamo.eval_frame, "get_eval_frame_callback", lambda: None)


def is_compiling() -> bool:
    """Returns whether the caller runs inside ``torch.compile``, even after a graph break."""
    return torch.compiler.is_compiling() or _dynamo_callback() is not None


class SplitCheck:
    """Decides whether the step of an optimizer may be split.

    After the first rejection, the first rank of the process set issues one warning.
    """

    def __init__(
        self,
        optimizer: optim.Optimizer,
        settings: OptimizerSettings,
        fallback: str,
        *,
        moves_state: bool = False,
    ) -> None:
        """``fallback`` is the start of the warning. It says what happens after a rejection.

        With ``moves_state``, the caller gives separate memory to each tensor of the state.
        """
        self._moves_state = moves_state
        self._optimizer = optimizer
        self._settings = settings
        self._fallback = fallback
        self._name = f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"
        self._has_warned = False
        self._is_in_whole_step = False

    def accepts_class(self) -> bool:
        """Returns whether the classes of the optimizer and its parameters are safe."""
        optimizer = self._optimizer
        name = self._name
        if isinstance(optimizer, optim.LBFGS):
            return self.reject(f"{name} needs all parameters at once", _CANNOT_DECLARE)
        if _is_wrapper(optimizer):
            return self.reject(f"{name} wraps another optimizer", _CANNOT_DECLARE)
        for parameter in filter(_has_custom_dispatch, parameters_of(optimizer)):
            return self.reject(f"a parameter is a {type(parameter).__name__}", _CANNOT_DECLARE)
        if type(optimizer) in VERIFIED or self._settings.independent_parameters:
            return True
        return self.reject(f"{name} is not one of the verified classes of torch.optim")

    def accepts_step(self, *, is_compiled: bool = False) -> bool:
        """Returns whether the current step is safe. The result can differ between ranks."""
        if self._is_in_whole_step:
            return False
        if _is_patched_on_instance(self._optimizer):
            return self.reject(f"the step of {self._name} is patched or compiled", _CANNOT_DECLARE)
        if self._settings.independent_parameters:
            reason = self._objection_to_declaration
            return not reason or self.reject(reason, "Remove independent_parameters=True")
        if is_compiled:
            return self.reject("step() runs inside torch.compile")
        if not has_original_step(self._optimizer):
            return self.reject(f"the step of {self._name} is patched or compiled")
        return True

    def accepts_hooks(self) -> bool:
        """Returns whether the optimizer has no step hooks, which expect one call per step."""
        if has_step_hooks(self._optimizer):
            return self.reject(f"{self._name} has step hooks", _CANNOT_DECLARE)
        return True

    def is_elementwise(self) -> bool:
        """Returns whether an accepted step may also be split within a parameter."""
        may_be_patched = self._settings.independent_parameters
        return type(self._optimizer) in ELEMENTWISE and not may_be_patched

    def run_whole(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        """Runs a step that is not split. ``accepts_step`` returns False during its closure."""
        self._is_in_whole_step = True
        try:
            return step(closure)
        finally:
            self._is_in_whole_step = False

    def reject(self, reason: str, advice: str = _DECLARE) -> bool:
        """Issues the warning if it is due, and returns False."""
        if not self._has_warned and self._is_first_rank():
            message = f"{self._fallback}, because {reason}. {advice}"
            warn(message)
        self._has_warned = True
        return False

    @functools.cached_property
    def _objection_to_declaration(self) -> str:
        optimizer = self._optimizer
        name = self._name
        is_unverified = type(optimizer) not in VERIFIED
        if is_unverified and combines_parameters(optimizer):
            return f"in a test, the step of {name} depended on other parameters or ranks"
        if refers_to_itself(optimizer) or hasattr(optimizer, "__del__"):
            return f"{name} refers to itself or has a finalizer, so a copy cannot run its step"
        if is_unverified and self._moves_state and creates_aliases(optimizer):
            return f"in a test, the state of {name} shared memory with a parameter or other state"
        return ""

    def _is_first_rank(self) -> bool:
        process_set = self._settings.process_set
        return not _core.is_initialized() or _core.topology().rank == process_set.ranks[0]


def has_original_step(optimizer: optim.Optimizer) -> bool:
    """Returns whether ``optimizer.step`` runs only PyTorch's code for the optimizer's class."""
    *wrappers, innermost = _layers(optimizer.step)
    *class_wrappers, original = _layers(type(optimizer).step)
    layers = (*wrappers, *class_wrappers, original)
    return innermost is original and all(_module_of(x).startswith(_STEP_MODULES) for x in layers)


@contextmanager
def restricted_copy(
    optimizer: optim.Optimizer, tensors: Sequence[tuple[torch.Tensor, torch.Tensor]]
) -> Iterator[optim.Optimizer]:
    """Yields a shallow copy without step hooks, whose parameter groups hold only some tensors.

    Each pair is a parameter and the tensor that takes its place: itself or a part of it. The order
    of the parameters is kept, and "param_names" still corresponds to "params". At the end, the
    optimizer gets the attributes and options that have changed in the copy, such as step counters.
    """
    replacements = defaultdict(list)
    for parameter, tensor in tensors:
        replacements[id(parameter)].append(tensor)
    originals = list(optimizer.param_groups)
    groups = [dict(group) for group in originals]
    for group in groups:
        kept = [
            (index, tensor)
            for index, parameter in enumerate(group["params"])
            for tensor in replacements.get(id(parameter), ())
        ]
        group["params"] = [tensor for _, tensor in kept]
        if "param_names" in group:
            group["param_names"] = [group["param_names"][index] for index, _ in kept]
    part = object.__new__(type(optimizer))
    vars(part).update(vars(optimizer), param_groups=list(groups))
    vars(part).update({name: OrderedDict() for name in _STEP_HOOK_TABLES})
    vars(part).pop("step", None)  # a scheduler's wrapper, which calls the original
    attributes = dict(vars(part))
    options = [dict(group) for group in groups]
    try:
        yield part
    finally:
        _apply_changes(vars(optimizer), attributes, vars(part), ("state", "param_groups"))
        for original, before, after in zip(originals, options, groups, strict=True):
            _apply_changes(original, before, after, _PARAMETER_KEYS)


def step_on(
    optimizer: optim.Optimizer, work: Sequence[tuple[torch.Tensor, torch.Tensor, dict[Any, Any]]]
) -> None:
    """Runs the optimizer's step, without hooks, on (parameter, tensor, state) triples.

    The step updates each tensor in place of its parameter, and the state in place of that
    parameter's entry in ``optimizer.state``.
    """
    before = global_state(optimizer)
    with restricted_copy(optimizer, [(parameter, tensor) for parameter, tensor, _ in work]) as part:
        part.state = defaultdict(dict, before | {tensor: state for _, tensor, state in work})
        _step_without_hooks(part)
    _apply_changes(optimizer.state, before, global_state(part))
    for _, tensor, state in work:
        if (replacement := part.state[tensor]) is not state:
            _apply_changes(state, dict(state), replacement)
        for value in filter(_has_custom_dispatch, state.values()):
            raise UsageError(
                f"the state of {type(optimizer).__name__} holds a {type(value).__name__}, "
                "which the ranks cannot share. Remove independent_parameters=True"
            )


def step_on_all(optimizer: optim.Optimizer) -> None:
    """Runs the optimizer's step on all parameters, without hooks."""
    pairs = [(parameter, parameter) for parameter in distinct_parameters(optimizer)]
    with restricted_copy(optimizer, pairs) as part:
        _step_without_hooks(part)


def global_state(optimizer: optim.Optimizer) -> dict[Any, Any]:
    """Returns the entries of ``optimizer.state`` that belong to no parameter, such as a counter."""
    entries = list(optimizer.state.items())  # a lookup in another thread may add an entry
    return {key: each for key, each in entries if not isinstance(key, torch.Tensor)}


def _apply_changes(
    target: dict[Any, Any],
    before: dict[Any, Any],
    after: dict[Any, Any],
    ignored: Sequence[str] = (),
) -> None:
    """Repeats in ``target`` the assignments and deletions that turned ``before`` into ``after``."""
    for key, value in after.items():
        if (key not in before or before[key] is not value) and key not in ignored:
            target[key] = value
    for key in before.keys() - after.keys():
        target.pop(key, None)


def _is_patched_on_instance(optimizer: optim.Optimizer) -> bool:
    """Returns whether the step runs code that is bound to this instance, which a copy lacks."""
    kind = type(optimizer)
    attributes = list(vars(optimizer).items())
    if any(name[0] == "_" and callable(v) and hasattr(kind, name) for name, v in attributes):
        return True
    layers = (each for each in _layers(optimizer.step) if _module_of(each) != _SCHEDULER_MODULE)
    return list(layers) != list(_layers(kind.step))


def _module_of(function: Any) -> str:
    # functools.wraps copies __module__, but not __globals__.
    return str(getattr(function, "__globals__", {}).get("__name__", ""))


def _step_without_hooks(optimizer: optim.Optimizer) -> None:
    if has_original_step(optimizer):
        step: Any = type(optimizer).step
        (step.__wrapped__ if getattr(step, "hooked", False) else step)(optimizer)
        return
    with without_step_hooks(optimizer):  # a patch or a subclass calls a step that runs them
        optimizer.step()


def _is_wrapper(optimizer: optim.Optimizer) -> bool:
    """Returns whether an attribute, or an item of one, is another optimizer."""
    skips_constructor = not hasattr(optimizer, "_optimizer_step_pre_hooks")
    return skips_constructor or next(inner_optimizers(optimizer), None) is not None


def _has_custom_dispatch(value: object) -> bool:
    """Returns whether a value is a tensor that implements its own operators, like a DTensor."""
    plain = torch.Tensor.__torch_dispatch__
    return isinstance(value, torch.Tensor) and type(value).__torch_dispatch__ is not plain


def _layers(function: Any) -> Iterator[Any]:
    """Yields a function and the functions that it wraps."""
    while function is not None:
        function = function.__func__ if inspect.ismethod(function) else function
        yield function
        function = getattr(function, "__wrapped__", None)
