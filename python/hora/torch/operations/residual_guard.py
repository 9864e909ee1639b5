"""Detects the steps whose residuals must not enter the next step, for ``horarun --compress``."""

from __future__ import annotations

import functools
import math
import statistics
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import unserializable_hook

from hora.codecs import Codec
from hora.torch.operations.default_codec import default_codec
from hora.torch.operations.tensor_lists import read_all
from hora.torch_patches.dynamo import never_compile

_OUTLIER_FACTOR = 4.0
_HISTORY_LENGTH = 9

_hook_lock = threading.RLock()  # autograd runs the hooks of CPU and GPU parameters on two threads


class ResidualGuard:
    """Tells whether the residuals of a model are stale. Call it from the backward pass or after it.

    A residual is a share of a gradient, and is valid only if the program has applied that gradient.
    An unedited program does not say so, and the guard therefore observes two things:

    - The program has discarded a step if it has reset the gradients and no parameter has changed.
    - It may have clipped a reduced gradient whose norm is far above the median of the recent ones.
      The first gradient counts as such an outlier, and so does one that is not finite.
    """

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self._parameters: list[Any] = [p for p in parameters if p.requires_grad and not is_lazy(p)]
        self._accumulated: set[torch.Tensor] = set()  # the parameters with a gradient in this step
        self._sums: list[float] = []  # of the parameters, when this step began
        self._parts: list[torch.Tensor] = []  # the norms of the parts of the last reduction
        self._norms: deque[float] = deque(maxlen=_HISTORY_LENGTH)
        self._is_stale = False
        before_accumulation(self, self._parameters, ResidualGuard._start_step_if_reset)
        after = functools.partial(_call, weakref.ref(self), ResidualGuard._record_accumulation)
        _remove_with(self, [p.register_post_accumulate_grad_hook(after) for p in self._parameters])

    def observe(self, reduced: Iterable[torch.Tensor | None]) -> None:
        """Records some or all parts of a reduced gradient. Any thread may call this."""
        for part in reduced:
            if part is not None and not part.is_sparse:
                dtype = torch.promote_types(part.dtype, torch.float32)
                with suppress(torch.cuda.OutOfMemoryError):  # other ranks would wait for this one
                    self._parts.append(torch.linalg.vector_norm(part.detach(), dtype=dtype))

    def poll(self) -> bool:
        """Returns whether to discard the residuals. Call it before each reduction starts."""
        self._check_norm()
        is_stale, self._is_stale = self._is_stale, False
        return is_stale

    def state_dict(self) -> dict[str, Any]:
        """Returns the observations. No reduction may be in flight."""
        self._check_norm()
        return {"sums": self._sums, "norms": list(self._norms), "is_stale": self._is_stale}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a result of ``state_dict``, or forgets all observations if ``state`` is empty."""
        self._sums = list(state.get("sums", ()))
        self._is_stale = state.get("is_stale", False)
        self._norms = deque(state.get("norms", ()), maxlen=_HISTORY_LENGTH)
        self._accumulated = set(self._parameters)
        self._parts = []

    def _check_norm(self) -> None:
        if not self._parts:
            return
        norm, self._parts = math.hypot(*sorted(read_all(self._parts))), []
        usual = statistics.median(self._norms or [0.0])
        self._is_stale |= not norm <= _OUTLIER_FACTOR * usual
        if math.isfinite(norm):
            self._norms.append(norm)

    def _start_step_if_reset(self, parameter: torch.Tensor) -> None:
        if self._sums and parameter not in self._accumulated:
            return
        self._accumulated.clear()
        gradient = parameter.grad
        if self._sums and gradient is not None and (gradient.is_sparse or gradient.any()):
            return  # the program accumulates several passes
        sums = [each.detach().sum(dtype=torch.float32) for each in self._parameters]
        previous, self._sums = self._sums, read_all(sums)
        self._is_stale |= previous == self._sums

    def _record_accumulation(self, parameter: torch.Tensor) -> None:
        self._accumulated.add(parameter)


def guard_for(compression: object, parameters: Iterable[torch.Tensor]) -> ResidualGuard | None:
    """Returns a guard if ``--compress`` has selected ``compression``, which leaves residuals."""
    codec = default_codec()
    has_residuals = codec.feedback if isinstance(codec, Codec) else codec == "auto"
    return ResidualGuard(parameters) if has_residuals and compression == codec else None


def before_accumulation(
    owner: Any, parameters: Iterable[torch.Tensor], call: Callable[[Any, torch.Tensor], None]
) -> None:
    """Calls ``call(owner, parameter)`` before each update of a ``grad``, while ``owner`` lives.

    The calls of all owners run one at a time, so they must not wait for other ranks.
    """

    def hook_for(parameter: weakref.ref[torch.Tensor]) -> Any:
        return mark(lambda _: _call(reference, call, parameter()))

    mark: Any = unserializable_hook  # torch.save would warn about the hook
    reference = weakref.ref(owner)
    trainable: list[Any] = [each for each in parameters if each.requires_grad]
    _remove_with(owner, [each.register_hook(hook_for(weakref.ref(each))) for each in trainable])


@never_compile
def _call(owner: weakref.ref[Any], call: Callable[..., None], parameter: Any) -> None:
    if (alive := owner()) is not None:
        with _hook_lock:
            call(alive, parameter)


def _remove_with(owner: Any, handles: list[Any]) -> None:
    weakref.finalize(owner, lambda: [handle.remove() for handle in handles]).atexit = False
