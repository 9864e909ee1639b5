"""A rule for each random operator of PyTorch, which makes its result independent of the generator.

An operator with built-in dropout or a random slope gets other arguments. A composite operator runs
as its components. The result of any other one is overwritten with a typical value.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

Arguments = dict[str, Any]
# Returns a number between 0 and 1 for each row of a result, or None if the rows are no samples.
Quantiles = Callable[[torch.Tensor], torch.Tensor | None]
Fill = Callable[[Any, Arguments, Quantiles], None]

_CONSTANT = 0.5
_DROPOUT_ARGUMENTS = "dropout", "dropout_p"  # of the fused kernels for attention and RNNs
_WITHOUT_RANDOM_RESULT = (
    "_cudnn_attention_forward_no_dropout_inplace",
    "_cudnn_init_dropout_state",  # creates a generator, and rejects the probability 0
    "_nested_tensor_softmax_with_shape",
)


class Rule(NamedTuple):
    """How to run an operator. At most one of the last three fields is set.

    None of them is set for an unknown operator, as of an extension, whose result stays random.
    """

    name: str
    parameters: list[str]
    defaults: Arguments
    without_noise: Callable[[Arguments], Arguments] | None = None  # returns the changed arguments
    is_composite: bool = False  # a mode sees such an operator only if autograd is bypassed
    fill: Fill | None = None


@functools.cache
def rule_for(operator: Any) -> Rule | None:
    """Returns the rule for an overload of an operator, or None if it is not random."""
    name, schema = operator.overloadpacket.__name__, operator._schema.arguments
    defaults = {each.name: each.default_value for each in schema if each.has_default_value()}
    rule = Rule(name, [each.name for each in schema], defaults)
    if name in _WITHOUT_RANDOM_RESULT:
        return None
    if any(each in _DROPOUT_ARGUMENTS for each in rule.parameters):  # also a backward operator
        return rule._replace(without_noise=_without_dropout)
    if torch.Tag.nondeterministic_seeded not in operator.tags:
        return None
    if operator.has_kernel_for_dispatch_key(torch.DispatchKey.CompositeImplicitAutograd):
        return rule._replace(is_composite=True)
    if name.startswith("rrelu"):
        return rule._replace(without_noise=_with_mean_slope)
    stem = name.strip("_").removesuffix("_like").removesuffix("_functional")
    return rule._replace(fill=_FILLS.get(stem))


def _without_dropout(arguments: Arguments) -> Arguments:
    return {name: 0.0 for name in _DROPOUT_ARGUMENTS if arguments.get(name)}


def _with_mean_slope(arguments: Arguments) -> Arguments:
    return dict.fromkeys(("lower", "upper"), (arguments["lower"] + arguments["upper"]) / 2)


def _bounds(arguments: Arguments, default_high: int | None) -> tuple[Any, Any]:
    low = arguments.get("from", arguments.get("low", 0))
    return low, arguments.get("to", arguments.get("high", default_high))


def _uniform(result: torch.Tensor, arguments: Arguments, quantiles: Quantiles) -> None:
    (low, high), share = _bounds(arguments, 1), quantiles(result)
    _assign(result, low + (high - low) * (_CONSTANT if share is None else share))


def _normal(result: torch.Tensor, arguments: Arguments, quantiles: Quantiles) -> None:
    share = quantiles(result)
    value = _CONSTANT if share is None else torch.special.ndtri(share).to(result.device)
    _assign(result, arguments.get("mean", 0) + arguments.get("std", 1) * value)


def _bernoulli(result: torch.Tensor, arguments: Arguments, _quantiles: Quantiles) -> None:
    _assign(result, arguments["p" if "p" in arguments else "self"] > 0)


def _native_dropout(results: Sequence[torch.Tensor], arguments: Arguments, _: Quantiles) -> None:
    if arguments["train"] is not False and arguments["p"] < 1:
        _keep_all(results, arguments["input"], 1 - arguments["p"])


def _fused_dropout(results: Sequence[torch.Tensor], arguments: Arguments, _: Quantiles) -> None:
    _keep_all(results, arguments["self"], arguments["p"])


def _keep_all(results: Sequence[torch.Tensor], input: torch.Tensor, kept_share: float) -> None:
    output, mask = results
    _assign(output, input / kept_share)
    _assign(mask, 1)


def _most_likely(arguments: Arguments) -> torch.Tensor:
    count = 1 if arguments["replacement"] else arguments["num_samples"]
    order: torch.Tensor = arguments["self"].argsort(dim=-1, descending=True, stable=True)
    return order[..., :count]


def _middle_integer(arguments: Arguments) -> Any:
    low, high = _bounds(arguments, None)
    return low + 1 if high is None else (low + high) // 2


def _value(compute: Callable[[Arguments], torch.Tensor | float]) -> Fill:
    """Returns a fill that assigns a function of the arguments to the first result."""

    def fill(result: Any, arguments: Arguments, _quantiles: Quantiles) -> None:
        _assign(result[0] if isinstance(result, tuple) else result, compute(arguments))

    return fill


def _assign(result: torch.Tensor, value: torch.Tensor | float) -> None:
    if isinstance(value, torch.Tensor):
        result.copy_(value)
    else:
        result.fill_(value)


# The keys omit the underscores at both ends of a name, and the suffixes _like and _functional.
_FILLS: dict[str, Fill] = {
    "bernoulli": _bernoulli,
    "binomial": _value(lambda x: (x["count"] * x["prob"]).round()),
    "cauchy": _value(lambda x: x["median"] + x["sigma"] * _CONSTANT),
    "exponential": _value(lambda x: 1 / x["lambd"]),
    "fused_dropout": _fused_dropout,
    "geometric": _value(lambda x: round(1 / x["p"])),
    "log_normal": _value(lambda x: math.exp(x["mean"] + x["std"] * _CONSTANT)),
    "multinomial": _value(_most_likely),
    "native_dropout": _native_dropout,
    "normal": _normal,
    "philox_rand": _value(lambda _: _CONSTANT),
    "poisson": _value(lambda x: x["self"].round()),
    "rand": _uniform,
    "randint": _value(_middle_integer),
    "randn": _normal,
    "random": _value(_middle_integer),
    "randperm": _value(lambda x: torch.arange(x["n"])),
    "sample_dirichlet": _value(lambda x: x["self"] / x["self"].sum(-1, keepdim=True)),
    "standard_gamma": _value(lambda x: x["self"]),
    "uniform": _uniform,
}
