"""Takes apart what a divided function has returned, in the same way on all ranks.

The results of a part may not show how to join them, as when the part has one row. The ranks'
layouts then differ, and their collective fails. They compare descriptions, and repeat it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from hora.torch.divided.history import History
from hora.torch.divided.leaves import ARRAYS, has_leaves, leaves_of
from hora.torch.divided.options import Dims
from hora.torch.divided.reports import first_difference
from hora.torch.divided.results.results import SHAPE_REMEDY, Context, NotJoined, Result, result_of
from hora.torch.divided.unjoined import Unjoined
from hora.torch.parts.containers import Path, items_of, path_text, replace

_FIELDS_REMEDY = (
    "Return the same fields for all rows, or a list with one item per row as hvd.Samples(items)"
)


class _Description(NamedTuple):
    """One rank's container or leaf, as plain data."""

    layout: str  # what must be equal on all ranks
    shapes: Sequence[Sequence[int]] = ()  # of an array, in each piece
    lacks_rows: bool = False  # its shape has not fitted this part, or that of an earlier call
    message: str = ""  # why this rank cannot join it


class Outputs:
    """The return values of this rank's pieces. Call ``classify`` before the other methods.

    Attributes:
        paths: Those of the leaves.
        columns: The values of each leaf in the pieces.
        results: The handler of each leaf.
    """

    def __init__(
        self, outputs: Sequence[Any], out_dims: Dims, combine: Callable[[list[Any]], list[Any]]
    ) -> None:
        """``combine`` gets the values of a leaf in all pieces, and returns the values to join."""
        pieces = [leaves_of(each, "out_dims", out_dims) for each in outputs]
        if len(pieces) > 1 and len({tuple(_name(x) for x, _ in each) for each in pieces}) > 1:
            outputs = _with_common_fields(outputs)
            pieces = [leaves_of(each, "out_dims", out_dims) for each in outputs]
        self._template = outputs[0]
        self.paths = [path for path, _ in pieces[0]]
        self.columns = [combine([x[i][1] for x in pieces]) for i in range(len(self.paths))]
        self._attempts = 0
        self.results: list[Result] = []

    def classify(self, context: Context) -> None:
        """Chooses the handlers."""
        pairs = zip(self.paths, self.columns, strict=True)
        self.results = [result_of(context, path, values) for path, values in pairs]

    def joined(self, values: Sequence[Any]) -> Any:
        """Returns the function's result, given the joined value of each leaf."""
        return replace(self._template, zip(self.paths, values, strict=True))

    def reconcile(self, context: Context) -> bool:
        """Replaces the handlers on which the ranks disagree. Returns whether it has. Collective.

        The first attempt classifies arrays again, with the shapes of all ranks. What still differs
        in the second attempt cannot be joined.
        """
        assert context.batch.gather_descriptions is not None
        own = dict(self._describe(context.history))
        gathered = context.batch.gather_descriptions({_name(x): tuple(y) for x, y in own.items()})
        self._attempts += 1
        if self._attempts > 2:
            return False
        leaves = dict(zip(self.paths, zip(self.columns, self.results, strict=True), strict=True))
        changed: list[Path] = []
        for path in own:
            name = _name(path)
            if any(path[: len(each)] == each for each in changed):
                continue
            found = [_Description(*each[name]) for each in gathered]
            if len({each.layout for each in found}) == 1:
                continue
            changed.append(path)
            if self._attempts == 1 and all(each.shapes for each in found):
                _learn(context.history, name, found)
                values = leaves.pop(path)[0]
                leaves[path] = values, result_of(context, path, values)
            else:
                leaves = {x: y for x, y in leaves.items() if x[: len(path)] != path}
                leaves[path] = [None], NotJoined(_message(name, found))
        if changed:
            self.paths = sorted(leaves, key=_name)
            self.columns = [leaves[each][0] for each in self.paths]
            self.results = [leaves[each][1] for each in self.paths]
        return bool(changed)

    def _describe(self, history: History) -> Iterator[tuple[Path, _Description]]:
        """Yields each container before its items."""
        indices = {path: index for index, path in enumerate(self.paths)}
        leaf: Path | None = None  # the latest one, which may be a container that is not joined
        for path, text in _outline(self._template):
            if (index := indices.get(path)) is not None:
                leaf, values, result = path, self.columns[index], self.results[index]
                message = result.message if isinstance(result, NotJoined) else ""
                has_shapes = all(isinstance(x, ARRAYS) and not _is_nested(x) for x in values)
                shapes = [tuple(each.shape) for each in values] if has_shapes else []
                lacks_rows = _name(path) in history.shapes_without_rows
                yield path, _Description(result.layout, shapes, lacks_rows, message)
            elif leaf is None or path[: len(leaf)] != leaf:
                yield path, _Description(text)


def _name(path: Path) -> str:
    return path_text("result", path)


def _is_nested(array: Any) -> bool:
    return getattr(array, "is_nested", False)


def _outline(value: Any, path: Path = ()) -> Iterator[tuple[Path, str]]:
    """Yields each container with a description of its fields, and each leaf with ""."""
    if not has_leaves(value):
        yield path, ""
        return
    items = items_of(value)
    if isinstance(value, Mapping) or (items and items[0][0].is_field):
        keys = ", ".join(sorted(path_text("", (step,)) for step, _ in items))
        yield path, f"a container with the fields {keys or None}"
    else:
        yield path, f"a container of length {len(items)}"
    for step, item in items:
        yield from _outline(item, (*path, step))


def _with_common_fields(outputs: Sequence[Any]) -> list[Any]:
    """Replaces the containers whose fields differ between the pieces."""
    outlines = [{_name(path): (path, text) for path, text in _outline(each)} for each in outputs]
    differing = {
        name: Unjoined(
            f"data_parallel: {name} has other fields for different rows. {_FIELDS_REMEDY}"
        )
        for name, (_, text) in outlines[0].items()
        if all(name in each for each in outlines) and any(x[name][1] != text for x in outlines)
    }
    return [
        replace(output, [(outline[name][0], value) for name, value in differing.items()])
        for output, outline in zip(outputs, outlines, strict=True)
    ]


def _learn(history: History, name: str, found: Sequence[_Description]) -> None:
    """Records whether all parts have one shape, of which a rank knows that it lacks rows."""
    shapes = {tuple(shape) for each in found for shape in each.shapes}
    if len(shapes) == 1 and any(each.lacks_rows for each in found):
        history.shapes_without_rows[name] = shapes.pop()
    else:
        history.shapes_without_rows.pop(name, None)


def _message(name: str, found: Sequence[_Description]) -> str:
    if message := next((each.message for each in found if each.message), None):
        return message
    difference = first_difference([(rank, {name: x.layout}) for rank, x in enumerate(found)])
    assert difference is not None
    remedy = SHAPE_REMEDY if all(each.shapes for each in found) else _FIELDS_REMEDY
    return f"data_parallel: {name} is {difference[1]}. {remedy}"
