"""Finds a generator that all ranks share, and from which a divided function draws for each row.

Each rank then draws the same numbers for other rows. A draw that is independent of the rows, as
that of LayerDrop, is correct.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch

from hora.cli.verify.worker.replay import Replay
from hora.cli.verify.worker.seeds import identity, is_global
from hora.cli.verify.worker.session import Session
from hora.torch.divided.leaves import Leaf
from hora.torch.divided.options import Dims, dim_of


def is_own(generator: Any, leaves: Sequence[Leaf], in_dims: Dims) -> bool:
    """Returns whether a call gives each rank its own numbers from a generator."""
    key = identity(generator)
    paths = (each.path for each in leaves if identity(each.value) == key)
    return is_global(generator) or any(
        dim_of("in_dims", in_dims, path) is not None for path in paths
    )


def torch_generators_of_rows(whole: Replay, piece: Replay) -> Iterator[torch.Generator]:
    """Yields the generators whose draws in a piece depend on its number of rows."""
    counts = [
        Counter((identity(x.generator), x.seed) for x in each.sources) for each in (whole, piece)
    ]
    for own in piece.sources:
        key = identity(own.generator), own.seed
        shapes = [each.shape for each in whole.sources if each.seed == own.seed]
        has_rows = own.shape not in shapes and any(piece.row_dims(x, own.shape) for x in shapes)
        if has_rows or counts[0][key] > counts[1][key]:
            yield own.generator


def describe(generator: Any, function: Callable[..., Any], session: Session) -> str:
    """Returns the type of a generator, and the variable or attribute that holds it, if any."""
    holders: list[tuple[str, Any]] = [
        (f"{type(each).__name__}.", vars(each)) for each in session.models.modules()
    ]
    with suppress(TypeError, ValueError):  # a module or another callable object, or an empty cell
        variables = inspect.getclosurevars(function)
        holders += ("", variables.nonlocals), ("", function.__globals__)
    key = identity(generator)
    names = (x + name for x, items in holders for name, y in items.items() if identity(y) == key)
    library = type(generator).__module__.partition(".")[0].replace("numpy", "numpy.random")
    kind = f"{library}.{type(generator).__name__}"
    return f"the {kind} {name}" if (name := next(names, "")) else f"a {kind}"
