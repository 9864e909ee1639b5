"""The gradients of earlier passes on a rank whose weight has since become 0.

No rescaling can keep them in an average that multiplies them by 0. The rank therefore *carries*
them: it multiplies them by 1, and adds nothing to the sum of the weights. Hooks replace the
gradients of its further passes with zeros.

The state belongs to the parameter, because two optimizers may reduce the same one in turn.
"""

from __future__ import annotations

from collections.abc import Iterable, MutableMapping

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import RemovableHandle, unserializable_hook
from torch.utils.weak import WeakIdKeyDictionary

_hooks: MutableMapping[torch.Tensor, RemovableHandle | None]
_hooks = WeakIdKeyDictionary()  # type: ignore[no-untyped-call,unused-ignore]


def carry(parameter: torch.Tensor) -> None:
    """Keeps the parameter's present gradient for the next reduction, and ignores further passes."""
    hook: RemovableHandle | None = None
    if parameter.requires_grad and not is_lazy(parameter):
        hook = parameter.register_hook(_zeros)  # type: ignore[no-untyped-call]
    _hooks[parameter] = hook


def is_carried(parameter: torch.Tensor) -> bool:
    """Returns whether this rank carries the parameter's gradient."""
    return parameter in _hooks


def carries_any(parameters: Iterable[torch.Tensor]) -> bool:
    """Returns whether this rank carries one of the gradients."""
    return bool(_hooks) and any(map(is_carried, parameters))


def release(parameters: Iterable[torch.Tensor]) -> None:
    """Stops carrying these gradients."""
    for parameter in parameters if _hooks else ():
        if (hook := _hooks.pop(parameter, None)) is not None:
            hook.remove()


@unserializable_hook  # type: ignore[untyped-decorator,unused-ignore]
def _zeros(gradient: torch.Tensor | None) -> torch.Tensor | None:
    if gradient is None:
        return None
    # A product would keep a NaN, but with create_graph=True the result must stay in the graph.
    return gradient * 0 if gradient.requires_grad else torch.zeros_like(gradient)
