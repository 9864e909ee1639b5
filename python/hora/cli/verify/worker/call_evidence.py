"""Measures the difference of a divided call, and runs the function again to find its cause."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch
from torch import nn

from hora.cli.verify import call_causes
from hora.cli.verify.difference import Cause
from hora.cli.verify.distances import tolerance_for
from hora.cli.verify.records import CallDifference, PaddingFault, TermGradient
from hora.cli.verify.worker import padding
from hora.cli.verify.worker.session import Session
from hora.cli.verify.worker.sketches import sketch
from hora.cli.verify.worker.trials import Term, Trial, Trials
from hora.torch.divided.arguments.arguments import Arguments
from hora.torch.divided.balancing.division import Division, Piece
from hora.torch.divided.leaves import ARRAYS, Leaf, Samples
from hora.torch.divided.options import Options, dim_of
from hora.torch.operations.autograd import graph_nodes
from hora.torch.parts.containers import Path, flatten, path_text

_ROUNDING = 2e-6  # the relative distance that float32 explains
_SMALLEST_VALUE = 1e-3  # a smaller result counts as this large, because it may be a cancellation
_MIN_SHARE = 1 / 30  # of a distance; an experiment that leaves less of it has removed its cause
_LARGEST_DISTANCE = 1e-2  # of parts that give the undivided results, if no distance is known
_MAX_LEAVES = 8  # the arguments for which other dimensions are tried


def piece_rows(division: Division, piece: Piece) -> Sequence[int]:
    """Returns the rows of the batch that a piece has."""
    return division.part.positions[piece.first : piece.first + piece.size]


class DividedCall(NamedTuple):
    """A call that has divided its arguments."""

    function: str  # its name
    options: Options
    arguments: Arguments
    leaves: list[Leaf]  # of the arguments, with all rows even for a field of parallel_loader
    division: Division


class Experiments:
    """Runs the function of one call on other rows and with other padding, in this process alone."""

    def __init__(self, call: DividedCall, trials: Trials, whole: Trial) -> None:
        self._function, self._options, self._arguments, self._leaves, self._division = call
        self._trials, self._whole = trials, whole
        self._total, self._padding = call.division.part.total, call.arguments.padding

    def record(self, session: Session, results: dict[Any, Any], *, has_other_draws: bool) -> None:
        """Records the result that differs most, unless the step already has a similar one."""
        measured = [
            (self._distance(path, self._whole.results[path], value), path)
            for path, value in results.items()
            if path in self._whole.results
        ]
        distance, path = max(measured, key=lambda each: each[0], default=(0.0, ()))
        known = session.step.call_differences.get(self._function)
        is_equal = distance <= _ROUNDING
        if is_equal and (has_other_draws or not (session.task.examines_totals and measured)):
            return
        if known is not None and distance <= 2 * known.distance:
            return
        tolerance = tolerance_for(has_16_bits=session.has_16_bits())
        name = path_text("result", path)
        found = CallDifference(self._function, name, distance, tolerance, has_other_draws)
        if is_equal:
            self._measure_terms(found)
            session.step.call_differences[self._function] = found
            return
        expected, actual = self._whole.results[path], results[path]
        if isinstance(actual, ARRAYS) and isinstance(expected, ARRAYS):
            dim = dim_of("out_dims", self._options.out_dims, path)
            if dim is not None and actual.shape != expected.shape:
                has_rows = -expected.ndim <= dim < expected.ndim
                if not (has_rows and expected.shape[dim] == self._total):
                    found.shapes = tuple(expected.shape), tuple(actual.shape)
                    session.hint = _hint(call_causes.wrong_out_dim(found))
        if again := self._trials.run(*self._whole.arguments):
            distance = self._distance(path, expected, again.results.get(path))
            found.is_repeatable = distance <= min(found.distance, 1) * _MIN_SHARE + _ROUNDING
        if found.is_repeatable and not found.shapes:
            if has_other_draws:  # most models draw only in training
                self._trials = self._trials.for_evaluation()
                self._explain_padding(found)
            else:
                self._explain(found)
        session.step.call_differences[self._function] = found

    def explain_error(self) -> str:
        """Returns the cause for which the function fails only on a part, as a hint, or ""."""
        names = self._lists_of_rows(_LARGEST_DISTANCE)
        return _hint(call_causes.whole_lists(names)) if names else ""

    def _measure_terms(self, found: CallDifference) -> None:
        found.has_unequal_samples = any(map(_has_unequal_samples, self._leaves))
        found.whole_terms = self._gradients(self._whole)
        for rows, widths in self._pieces():
            trial = self._run(rows, widths)
            found.piece_terms.append(self._gradients(trial) if trial else [])

    def _explain(self, found: CallDifference) -> None:
        self._measure_terms(found)
        self._explain_padding(found)
        if not found.padding and (base := self._distance_of_halves(self._leaves)) > _ROUNDING:
            limit = min(base, 1) * _MIN_SHARE
            found.whole_lists = self._lists_of_rows(limit)
            for dims in () if found.whole_lists else self._other_dims():
                leaves = [x._replace(dim=dims.get(x.path, x.dim)) for x in self._leaves]
                if self._distance_of_halves(leaves) < limit:
                    found.in_dims = {x.name: x.dim for x in leaves if x.path in dims}
                    return

    def _explain_padding(self, found: CallDifference) -> None:
        """Sets the mask whose removed positions change a result, and a mistake in ``padded``."""
        for rows, widths in self._pieces():
            if widths != self._padding.widths and (full := self._run(rows, self._padding.widths)):
                differs = partial(self._differs_from, found, full, rows)
                if differs(widths) is True:
                    found.padding = self._padding_fault(differs, widths)
                    if found.padding.cut or found.padding.omitted:
                        return

    def _padding_fault(
        self, differs: Callable[..., bool | None], widths: tuple[int, ...]
    ) -> PaddingFault:
        masks, full = self._padding.masks, self._padding.widths
        for mask, width in zip(masks, widths, strict=True):
            for leaf in self._leaves if width < mask.width else ():
                changed = padding.without_cut_data(leaf, mask, width)
                if changed is not None and differs(full, [changed]):
                    return PaddingFault(mask.name, cut=leaf.name)
        for trimmed in padding.trimmed_alike(self._leaves, self._padding, widths):
            if differs(widths, trimmed) is False:
                return PaddingFault("", omitted=tuple(each.name for each in trimmed))
        for index, mask in enumerate(masks if len(masks) > 1 else ()):
            if differs((*full[:index], widths[index], *full[index + 1 :])):
                return PaddingFault(mask.name)
        return PaddingFault("")

    def _lists_of_rows(self, limit: float) -> list[str]:
        """Returns the lists whose division lets two parts give the undivided results."""
        lists = _lists_with_length(self._leaves, self._total)
        for chosen in [[each] for each in lists[:_MAX_LEAVES]] + [lists] * (len(lists) > 1):
            paths = {each.path for each in chosen}
            others = [x for x in self._leaves if not {x.path, x.path[:-1]} & paths]
            if self._distance_of_halves(others + chosen) < limit:
                return [each.name for each in chosen]
        return []

    # --- the runs --------------------------------------------------------------------------------

    def _pieces(self) -> list[tuple[Sequence[int], tuple[int, ...]]]:
        """Returns the rows and the widths of each piece of this rank."""
        pieces = self._division.pieces if self._division.part.size else []
        return [(piece_rows(self._division, each), each.widths) for each in pieces]

    def _run(
        self, rows: Sequence[int], widths: tuple[int, ...], changed: Sequence[Leaf] = ()
    ) -> Trial | None:
        """Runs the function on these rows of each argument, of which some may be changed."""
        by_path = {each.path: each for each in (*self._leaves, *changed)}
        return self._run_with(list(by_path.values()), rows, widths, self._total)

    def _run_with(
        self, leaves: Sequence[Leaf], rows: Sequence[int], widths: tuple[int, ...], total: int
    ) -> Trial | None:
        part = self._division.part._replace(keys=list(rows))
        division = self._division._replace(part=part, pieces=[Piece(0, len(rows), widths)])
        own = {x.path: x.value for x in leaves if isinstance(x.value, torch.Tensor)}
        own |= {x.path: division.select(x.value, x.dim) for x in leaves if x.dim is not None}
        ((args, kwargs),) = self._arguments.pieces(leaves, division, own)
        return self._trials.run(args, kwargs, self._whole, rows, total)

    def _other_dims(self) -> Iterator[dict[Path, int | None]]:
        """Yields other values of ``in_dims``: first for one argument, and then for all."""
        leaves = [x for x in self._leaves if x.dim is not None]
        arrays = [each for each in leaves if isinstance(each.value, ARRAYS)]
        for leaf in arrays[:_MAX_LEAVES] if len(leaves) > 1 else ():
            dims = [i for i, size in enumerate(leaf.value.shape) if size == self._total]
            yield from ({leaf.path: each} for each in (None, *dims) if each != leaf.dim)
        for dim in 0, 1:
            if others := {x.path: dim for x in arrays if dim != x.dim and dim < x.value.ndim}:
                yield dict(others)

    def _distance_of_halves(self, leaves: Sequence[Leaf]) -> float:
        """Returns how much the results change if two parts divide these arguments."""
        total, *others = {each.rows for each in leaves if each.dim is not None}
        if others or total < 2:
            return math.inf
        parts = range(total // 2), range(total // 2, total)
        widths = self._padding.widths
        first, second = (self._run_with(leaves, rows, widths, total) for rows in parts)
        whole = self._whole
        if not (first and second and len(first.terms) == len(second.terms) == len(whole.terms)):
            return math.inf
        if _are_equal(first, second):  # no argument that the function reads is divided
            return math.inf
        distances = [
            _distance_of_join(value, first.results.get(path), second.results.get(path))
            for path, value in whole.results.items()
            if isinstance(value, ARRAYS) and value.ndim
        ]
        for term, one, other in zip(whole.terms, first.terms, second.terms, strict=True):
            value = one.value * one.weight + other.value * other.weight
            divisor = one.weight + other.weight if term.call == "batch_mean" else 1
            distances.append(_distance(term.value, value / divisor))
        return max(distances, default=math.inf)

    # --- the distances ---------------------------------------------------------------------------

    def _differs_from(
        self,
        found: CallDifference,
        full: Trial,
        rows: Sequence[int],
        widths: tuple[int, ...],
        changed: Sequence[Leaf] = (),
    ) -> bool | None:
        """Compares a further run with ``full``, which has the same rows with all their padding.

        Returns None if that run fails, or draws other numbers. A loss changes much less than its
        gradient.
        """
        other = self._run(rows, widths, changed)
        if other is None or (found.has_other_draws and not other.has_draws_of(full)):
            return None
        terms = list(zip(full.terms, other.terms, strict=False))
        distances = [_distance(first.value, second.value) for first, second in terms]
        for path, value in other.results.items():
            distances.append(self._distance(path, full.results.get(path), value, rows))
        size = 0 if found.has_other_draws else min(found.distance, 1)
        limit = max(size * _MIN_SHARE, found.tolerance / 10)
        if any(limit < each < math.inf for each in distances):
            return True
        pairs = zip(self._gradients(full), self._gradients(other), strict=False)
        return any(_distance(x.gradient, y.gradient) > found.tolerance for x, y in pairs)

    def _gradients(self, trial: Trial) -> list[TermGradient]:
        parameters = _parameters_of(self._whole.terms)
        return [_gradient_of(each, parameters) for each in trial.terms]

    def _distance(
        self, path: Path, expected: Any, actual: Any, rows: Sequence[int] | None = None
    ) -> float:
        """Compares two values of a result, except for the padded positions of ``expected``."""
        if isinstance(expected, Samples) and isinstance(actual, Samples):
            pairs = zip(flatten(expected), flatten(actual), strict=False)
            return max((_distance(x, y) for (_, x), (_, y) in pairs), default=0.0)
        real = padding.real_elements(self._options, self._padding, path, expected, rows)
        if real is not None and isinstance(actual, ARRAYS) and actual.ndim == expected.ndim:
            kept = tuple(map(slice, actual.shape))
            if expected[kept].shape == actual.shape:
                real, both = real.expand(expected.shape)[kept], (expected[kept], actual)
                expected, actual = (x[real.to(x.device)] for x in map(torch.as_tensor, both))
        return _distance(expected, actual)


def _hint(cause: Cause) -> str:
    return f"\n\n{cause.text}. {cause.remedy}."


def _lists_with_length(leaves: Sequence[Leaf], length: int) -> list[Leaf]:
    """Returns the lists and tuples of undivided items that have a length, as ``Samples``."""
    lists = {x.path: list(x.value) for x in leaves if type(x.value) in (list, tuple)}
    for leaf in leaves:  # a call takes apart a short list of other items, such as NumPy's numbers
        if leaf.dim is None and len(leaf.path) > 1 and leaf.path[-1].key == leaf.path[-1].position:
            lists.setdefault(leaf.path[:-1], []).append(leaf.value)
    return [Leaf(path, Samples(items), 0) for path, items in lists.items() if len(items) == length]


def _distance(expected: Any, actual: Any) -> float:
    """Returns the relative distance of two arrays or numbers, and 0 for any other values."""
    first, second = _as_numbers(expected), _as_numbers(actual)
    if first is None or second is None:
        return 0.0
    if first.shape != second.shape:
        return math.inf
    is_finite = first.isfinite()
    first, second = first[is_finite], second.to(first.device)[is_finite]
    size = max(float(first.norm()), _SMALLEST_VALUE * math.sqrt(max(len(first), 1)))
    distance = float((first - second).norm()) / size
    return distance if math.isfinite(distance) else math.inf


def _as_numbers(value: Any) -> torch.Tensor | None:
    if isinstance(value, numpy.ndarray) and value.dtype.kind in "biufc":
        value = torch.from_numpy(value.copy())
    elif isinstance(value, int | float):
        value = torch.tensor(float(value), dtype=torch.float64)
    if type(value) is not torch.Tensor or value.layout is not torch.strided or value.is_nested:
        return None
    return value.detach() if value.is_complex() else value.detach().double()


def _are_equal(first: Trial, second: Trial) -> bool:
    terms = zip(first.terms, second.terms, strict=True)
    return not any(_distance(x.value, y.value) for x, y in terms) and not any(
        _distance(value, second.results.get(path)) for path, value in first.results.items()
    )


def _distance_of_join(whole: Any, first: Any, second: Any) -> float:
    """Returns the distance from two parts, in the dimension in which they have the right size."""
    expected, one, other = map(_as_numbers, (whole, first, second))
    if expected is None:
        return 0.0
    if one is None or other is None or not expected.ndim == one.ndim == other.ndim:
        return math.inf
    dims = [
        i for i, size in enumerate(expected.shape) if not size == one.shape[i] == other.shape[i]
    ]
    if not dims:
        return max(_distance(expected, one), _distance(expected, other))
    return _distance(expected, torch.cat([one, other], dims[0])) if len(dims) == 1 else math.inf


def _parameters_of(terms: Sequence[Term]) -> list[nn.Parameter]:
    """Returns the parameters that the terms depend on, in an order that all ranks share."""
    leaves = (getattr(node, "variable", None) for each in terms for node in _nodes_of(each))
    return list({each: None for each in leaves if isinstance(each, nn.Parameter)})


def _nodes_of(term: Term) -> list[Any]:
    return [] if term.value.grad_fn is None else list(graph_nodes([term.value.grad_fn]))


def _gradient_of(term: Term, parameters: Sequence[nn.Parameter]) -> TermGradient:
    """Returns sketches that are linear in the term's gradients for the parameters, if any."""
    value, gradient = term.value, None
    # A backward pass through another divided call would be collective.
    is_local = not any(hasattr(each, "crossing") for each in _nodes_of(term))
    if is_local and parameters and _parameters_of([term]) and not value.is_complex():
        factors = torch.linspace(1, 2, value.numel(), device=value.device).view(value.shape)
        try:
            gradients = torch.autograd.grad(
                value, parameters, factors.to(value.dtype), retain_graph=True, allow_unused=True
            )
            gradient = numpy.stack([sketch(factors * 0 if x is None else x) for x in gradients])
        except RuntimeError:  # a reentrant checkpoint supports only backward()
            pass
    return TermGradient(term.call, term.weight, gradient)


def _has_unequal_samples(leaf: Leaf) -> bool:
    items = leaf.value if isinstance(leaf.value, Samples) else ()
    return len({each.shape for each in items if isinstance(each, ARRAYS)}) > 1
