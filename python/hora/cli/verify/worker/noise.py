"""Gives the random operations of a step results that do not depend on the division of a batch.

Most results become constant, so dropout drops nothing. Outside a module, noise with one row for
each sample gets one value for each position in the whole batch. Otherwise, the generator of a GAN
would have the same gradient for every sample, and so would agree even if it were not averaged.
``Session.batches`` has those positions, which may be any rows of the batch. A piece of a divided
call gets its rows of the undivided function's numbers from ``Session.replay``.

A script without a ``DataLoader`` may draw its batches, so its draws outside a module keep their
results, except for dropout and for functions such as ``randn_like``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from statistics import NormalDist
from typing import Any

import numpy
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hora.cli.verify.records import Draw, Reason
from hora.cli.verify.worker.random_operators import Arguments, Rule, rule_for
from hora.cli.verify.worker.replay import Source
from hora.cli.verify.worker.seeds import identity
from hora.cli.verify.worker.session import Session, patch
from hora.torch.generators import gpu_generator

_GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples are evenly distributed modulo 1
_MAX_DRAWS = 200_000  # between two batches or steps
_DROPOUT = "bernoulli_", "native_dropout", "_fused_dropout"

Array = numpy.ndarray[Any, Any]


def install(session: Session) -> None:
    """Patches NumPy's global functions, and registers the hooks that ``FixedNoise`` needs."""
    if session.task.keeps_noise:
        return
    for name, value_at in _NUMPY_FUNCTIONS.items():
        patch(numpy.random, name)(functools.partial(draw_with_numpy, session, value_at))
    torch.nn.modules.module.register_module_parameter_registration_hook(
        lambda *_: session.batches.clear()  # a new model needs its random initial values
    )


class FixedNoise(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """The mode that replaces the results of PyTorch's random operations, and counts the others."""

    supports_higher_order_operators = True

    def __init__(self, session: Session) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._session = session
        self._place = 0, 0  # the numbers of steps and of batches
        self._draws = 0  # at that place

    def __torch_dispatch__(
        self, function: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        session, kwargs = self._session, kwargs or {}
        is_higher_order = isinstance(function, torch._ops.HigherOrderOperator)
        if session.task.keeps_noise or is_higher_order:
            return function(*args, **kwargs)
        rule = rule_for(function)
        if rule is not None and rule.is_composite:
            with self:
                return function.decompose(*args, **kwargs)
        result = (
            function(*args, **kwargs) if rule is None else self._run(rule, function, args, kwargs)
        )
        if session.task.size > 1 and not session.is_suspended:
            session.computation.count(function.overloadpacket.__name__, args, result)
        return result

    def _run(self, rule: Rule, function: Any, args: Sequence[Any], kwargs: Any) -> Any:
        session = self._session
        arguments = rule.defaults | dict(zip(rule.parameters, args, strict=False)) | kwargs

        def run(**changes: Any) -> Any:
            changed = [changes.pop(x, y) for x, y in zip(rule.parameters, args, strict=False)]
            return function(*changed, **kwargs | changes)

        if rule.without_noise is not None:
            if changes := rule.without_noise(arguments):
                session.count_noise()
            with _without_advancing(arguments.get("generator")):
                return run(**changes)
        if session.is_suspended:  # only the global generator has the seed of the sample
            generator, found = arguments.get("generator"), session.found_generators
            is_replaced = generator is not None and (found is None or identity(generator) in found)
            return run(generator=None) if is_replaced else run()
        result = self._draw(rule, arguments, run)
        generator, first = (
            arguments.get("generator"),
            result[0] if type(result) is tuple else result,
        )
        if session.replay is not None and generator is not None:
            session.replay.sources.append(Source(generator, generator.initial_seed(), first.shape))
        return result

    def _draw(self, rule: Rule, arguments: Arguments, run: Callable[[], Any]) -> Any:
        session, name = self._session, rule.name
        if name.endswith("_") and isinstance(arguments.get("self"), torch.nn.Parameter):
            return run()
        session.count_noise()
        # Inside a module, the results are constant, and too large to keep.
        is_constant = session.forward_depth and rule.fill is not None and name != "randperm"
        if (replay := session.replay) is None or is_constant:
            return self._draw_alone(rule, arguments, run)
        if replay.is_recording:
            replay.record(name, result := self._draw_alone(rule, arguments, run))
        else:
            with _without_advancing(arguments.get("generator")):
                replay.repeat(name, result := run())
        return result

    def _draw_alone(self, rule: Rule, arguments: Arguments, run: Callable[[], Any]) -> Any:
        session, name = self._session, rule.name
        if rule.fill is None or not self._is_in_step(name):
            result = run()
            shape = f" with the shape {list(result.shape)}" if torch.is_tensor(result) else ""
            session.step.draws.add(Draw(f"torch.{name}{shape}"))
            return result
        self._count_draw(name)
        with _without_advancing(arguments.get("generator")):
            result = run()
        rule.fill(result, arguments, functools.partial(self._quantiles, name))
        return result

    def _is_in_step(self, name: str) -> bool:
        session = self._session
        is_never_a_batch = name in _DROPOUT or name.endswith("_like")
        is_in_training = session.is_training and is_never_a_batch
        return bool(session.forward_depth or session.batches or is_in_training)

    def _quantiles(self, name: str, result: torch.Tensor) -> torch.Tensor | None:
        if result.dim() < 2 or name.endswith("_like"):
            return None
        values = _quantiles_of_rows(self._session, result.shape)
        return None if values is None else torch.from_numpy(values)

    def _count_draw(self, name: str) -> None:
        place = self._session.steps, len(self._session.step.batches)
        self._draws = self._draws + (name not in _DROPOUT) if place == self._place else 0
        self._place = place
        if self._draws > _MAX_DRAWS:
            self._session.end(
                Reason.FAILURE,
                f"It called torch.{name} {_MAX_DRAWS} times in one step. hora verify makes random "
                "numbers constant, so a loop that waits for another value never ends.",
            )


@contextmanager
def _without_advancing(generator: torch.Generator | None) -> Iterator[None]:
    """Restores a generator, or else the default ones, because a draw's size depends on the part."""
    generators = [generator or torch.default_generator]
    if generator is None and (gpu := gpu_generator()) is not None:
        generators.append(gpu)
    states = [(each, each.get_state()) for each in generators]
    yield
    for each, state in states:
        each.set_state(state)


def _quantiles_of_rows(session: Session, shape: Sequence[int]) -> Array | None:
    """Returns a number between 0 and 1 for each row, if the rows are a recent part or batch."""
    for batch in () if session.forward_depth else session.batches:
        is_whole = session.uses_data_parallel and not batch.is_wrapped
        for positions in range(batch.size) if is_whole else batch.positions, range(batch.size):
            if len(positions) == shape[0]:
                values = (numpy.array(positions) + 1) * _GOLDEN_RATIO % 1
                return values.reshape([-1] + [1] * (len(shape) - 1))
    return None


def draw_with_numpy(
    session: Session,
    value_at: Callable[..., Array],
    original: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Gives each sample of a batch its quantile of the distribution. Other results stay random."""
    if session.is_suspended or not session.is_training:
        return original(*args, **kwargs)
    state, replay = numpy.random.get_state(), session.replay
    result = original(*args, **kwargs)
    if replay is not None and not replay.is_recording:
        return replay.repeat_numpy(result)
    is_array = isinstance(result, numpy.ndarray) and result.ndim and result.size
    if is_array and (quantiles := _quantiles_of_rows(session, result.shape)) is not None:
        session.count_noise()
        numpy.random.set_state(state)
        result[...] = value_at(quantiles, *args, **kwargs)
    if replay is not None:
        replay.record_numpy(result)
    return result


# Each of these functions takes the quantiles, and then the arguments of NumPy's function.
def _standard_uniform(quantiles: Array, *_: Any, **__: Any) -> Array:
    return quantiles


def _standard_normal(quantiles: Array, *_: Any, **__: Any) -> Array:
    return numpy.asarray(numpy.vectorize(NormalDist().inv_cdf)(quantiles))


def _normal(quantiles: Array, loc: Any = 0, scale: Any = 1, *_: Any, **__: Any) -> Array:
    return numpy.asarray(numpy.asarray(loc) + numpy.asarray(scale) * _standard_normal(quantiles))


def _uniform(quantiles: Array, low: Any = 0, high: Any = 1, *_: Any, **__: Any) -> Array:
    return numpy.asarray(numpy.asarray(low) * (1 - quantiles) + numpy.asarray(high) * quantiles)


def _integer(quantiles: Array, low: Any, high: Any = None, *_: Any, **__: Any) -> Array:
    bounds = (0, low) if high is None else (low, high)
    return numpy.floor(_uniform(quantiles, *bounds))


_NUMPY_FUNCTIONS: dict[str, Callable[..., Array]] = {
    "normal": _normal,
    "rand": _standard_uniform,
    "randint": _integer,
    "randn": _standard_normal,
    "random": _standard_uniform,
    "random_sample": _standard_uniform,
    "standard_normal": _standard_normal,
    "uniform": _uniform,
}
