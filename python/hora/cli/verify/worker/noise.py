"""Gives the random operations of a step results that do not depend on the division of a batch.

Most results become constant, so dropout drops nothing. Outside a module, noise with one row for
each sample gets one value for each position in the whole batch. Otherwise, the generator of a GAN
would have the same gradient for every sample, and so would agree even if it were not averaged.

A script without a ``DataLoader`` may draw its batches, so its draws outside a module keep their
results, except for dropout and for functions such as ``randn_like``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hora.cli.verify.records import Draw, Reason
from hora.cli.verify.worker.session import Session, patch
from hora.torch.loader.passes import divide

_CONSTANT = 0.5
_GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples are evenly distributed modulo 1
_MAX_DRAWS = 200_000  # between two batches or steps
_DROPOUT_ARGUMENTS = "dropout", "dropout_p"  # of the fused kernels for attention and RNNs
_DROPOUT = "bernoulli_", "native_dropout"
_NUMPY_FUNCTIONS = (
    "normal", "rand", "randint", "randn", "random", "random_sample", "standard_normal", "uniform",
)  # fmt: skip

Arguments = dict[str, Any]


def install(session: Session) -> None:
    """Patches NumPy's global functions, and registers the hooks that ``FixedNoise`` needs."""
    for name in _NUMPY_FUNCTIONS:
        patch(numpy.random, name)(functools.partial(_draw_with_numpy, session))
    torch.nn.modules.module.register_module_parameter_registration_hook(
        lambda *_: session.batch_sizes.clear()  # a new model needs its random initial values
    )


class FixedNoise(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """The mode that replaces the results of PyTorch's random operations."""

    def __init__(self, session: Session) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._session = session
        self._place = 0, 0  # the numbers of steps and of batches
        self._draws = 0  # at that place

    def __torch_dispatch__(
        self, function: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        names, is_random, has_dropout = _describe(function)
        if has_dropout:
            args = [
                0.0 if x in _DROPOUT_ARGUMENTS else y for x, y in zip(names, args, strict=False)
            ]
            kwargs = {x: 0.0 if x in _DROPOUT_ARGUMENTS else y for x, y in kwargs.items()}
        if has_dropout or not is_random:
            return function(*args, **kwargs)
        session, name = self._session, function.overloadpacket.__name__
        if session.is_suspended:  # only the global generator has the seed of the sample
            return function(
                *args, **{x: None if x == "generator" else y for x, y in kwargs.items()}
            )
        arguments = dict(zip(names, args, strict=False)) | kwargs
        is_parameter = name.endswith("_") and isinstance(args[0], torch.nn.Parameter)
        fill = _FILLS.get(name.rstrip("_").removesuffix("_like"))
        if fill is None or is_parameter or not self._is_in_step(name):
            result = function(*args, **kwargs)
            if not is_parameter and isinstance(result, torch.Tensor):
                session.step.draws.add(Draw(f"torch.{name} with the shape {list(result.shape)}"))
            return result
        self._count_draw(name)
        with _without_advancing(kwargs.get("generator")):  # by a count that depends on the part
            result = function(*args, **kwargs)
        fill(result, arguments, functools.partial(self._quantile, name))
        return result

    def _is_in_step(self, name: str) -> bool:
        session = self._session
        is_never_a_batch = name in _DROPOUT or name.endswith("_like")
        is_in_training = session.is_training and is_never_a_batch
        return bool(session.forward_depth or session.batch_sizes or is_in_training)

    def _quantile(self, name: str, result: torch.Tensor) -> torch.Tensor | None:
        """Returns a number between 0 and 1 for each row, or None if the rows are no samples."""
        if result.dim() < 2 or name.endswith("_like"):
            return None
        if (rows := _rows_in_batch(self._session, len(result))) is None:
            return None
        values = [(row + 1) * _GOLDEN_RATIO % 1 for row in rows]
        shape = [-1] + [1] * (result.dim() - 1)
        return torch.tensor(values, dtype=torch.float64, device="cpu").reshape(shape)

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
    """Restores a generator, or else the default ones, at the end of the block."""
    generators = [generator or torch.default_generator]
    if generator is None and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        generators.append(torch.cuda.default_generators[torch.cuda.current_device()])
    states = [each.get_state() for each in generators]
    yield
    for each, state in zip(generators, states, strict=True):
        each.set_state(state)


@functools.cache
def _describe(function: Any) -> tuple[list[str], bool, bool]:
    """Returns an operator's argument names, and whether it is random and has built-in dropout."""
    names = [argument.name for argument in function._schema.arguments]
    is_random = torch.Tag.nondeterministic_seeded in function.tags
    return names, is_random, any(name in _DROPOUT_ARGUMENTS for name in names)


def _rows_in_batch(session: Session, count: int) -> Sequence[int] | None:
    """Returns the positions of ``count`` rows in a recent batch, if they are a part or all."""
    for size in () if session.forward_depth else session.batch_sizes:
        part = divide(list(range(size)), session.rank, session.task.size).keys
        if count in (len(part), size):
            return part if count == len(part) else range(size)
    return None


def _draw_with_numpy(
    session: Session, original: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Draws one value for each sample of a batch. Other results stay as they are."""
    if session.is_suspended or not session.is_training:
        return original(*args, **kwargs)
    state = numpy.random.get_state()
    result = original(*args, **kwargs)
    if not isinstance(result, numpy.ndarray) or result.ndim == 0 or result.size == 0:
        return result
    if (rows := _rows_in_batch(session, len(result))) is None:
        return result
    for index, row in enumerate(rows):
        numpy.random.seed(row)
        result[index] = original(*args, **kwargs).flat[0]
    numpy.random.set_state(state)
    return result


# Each of the following functions overwrites the result of an operator.
Quantile = Callable[[torch.Tensor], torch.Tensor | None]


def _uniform(result: torch.Tensor, arguments: Arguments, quantile: Quantile) -> None:
    low, high, share = arguments.get("from", 0), arguments.get("to", 1), quantile(result)
    _assign(result, low + (high - low) * (_CONSTANT if share is None else share))


def _normal(result: torch.Tensor, arguments: Arguments, quantile: Quantile) -> None:
    share = quantile(result)
    value = _CONSTANT if share is None else torch.special.ndtri(share).to(result.device)
    _assign(result, arguments.get("mean", 0) + arguments.get("std", 1) * value)


def _integer(result: torch.Tensor, arguments: Arguments, _quantile: Quantile) -> None:
    _assign(result, (arguments.get("low", 0) + arguments["high"]) // 2)


def _permutation(result: torch.Tensor, _arguments: Arguments, _quantile: Quantile) -> None:
    _assign(result, torch.arange(len(result)))


def _bernoulli(result: torch.Tensor, arguments: Arguments, _quantile: Quantile) -> None:
    is_in_place = result is arguments["self"]
    probability: Any = arguments.get("p", 0.5 if is_in_place else arguments["self"])
    _assign(result, probability > 0)


def _dropout(result: Sequence[torch.Tensor], arguments: Arguments, _quantile: Quantile) -> None:
    if arguments["train"] is not False and arguments["p"] < 1:
        _assign(result[0], arguments["input"] / (1 - arguments["p"]))
        _assign(result[1], 1)


def _multinomial(result: torch.Tensor, arguments: Arguments, _quantile: Quantile) -> None:
    count = 1 if arguments.get("replacement") else arguments["num_samples"]
    order = arguments["self"].argsort(dim=-1, descending=True, stable=True)
    _assign(result, order[..., :count])


def _exponential(result: torch.Tensor, arguments: Arguments, _quantile: Quantile) -> None:
    _assign(result, 1 / arguments.get("lambd", 1))


def _assign(result: torch.Tensor, value: torch.Tensor | float) -> None:
    if isinstance(value, torch.Tensor):
        result.copy_(value)
    else:
        result.fill_(value)


_FILLS: dict[str, Callable[[Any, Arguments, Quantile], None]] = {
    "bernoulli": _bernoulli,
    "exponential": _exponential,
    "multinomial": _multinomial,
    "native_dropout": _dropout,
    "normal": _normal,
    "rand": _uniform,
    "randint": _integer,
    "randn": _normal,
    "randperm": _permutation,
    "uniform": _uniform,
}
