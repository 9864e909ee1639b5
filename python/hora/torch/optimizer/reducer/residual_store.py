"""Access to the engine's residuals by gradient, even if several gradients share an operation."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from hora import _core
from hora.process_sets import ProcessSet, id_of
from hora.torch.optimizer.replica_check import digest_of

# The name of an operation without its prefix, and the index of a tensor in that operation.
Key = tuple[str, int]

_SHARED = "compressed("


def shared_name(names: Sequence[str]) -> str:
    """Returns the name of the one operation that compresses these gradients."""
    return f"{_SHARED}{names[0]} and {len(names) - 1} more, {digest_of(names):x})"


class ResidualStore:
    """The residuals of one optimizer, as buffers of float32. Not thread-safe.

    The engine stores residuals by operation, but they must outlast the buckets. Callers therefore
    use the key that a gradient has when it is sent alone, and this class moves its residual to the
    operation that sends it. An operation must not be in flight when its residuals change.

    Attributes:
        prefix: The prefix of the operation names; None until the first step.
    """

    def __init__(self, process_set: ProcessSet) -> None:
        self._process_set = process_set
        self.prefix: str | None = None
        self._members: dict[str, list[Key]] = {}  # by shared operation
        self._locations: dict[Key, Key] = {}  # the engine's key of each member
        self._copies: dict[str, _core.SavedResiduals] = defaultdict(_core.SavedResiduals)
        self._saved: set[str] = set()  # the operations whose copies are valid

    def read(self) -> list[tuple[Key, bytes]]:
        """Returns all residuals, sorted by key."""
        if not self._is_available():
            return []
        prefix = str(self.prefix)
        stored = _core.compression_errors(id_of(self._process_set), prefix)
        found = ((self._key_at(op.removeprefix(prefix), i), values) for op, i, values in stored)
        return sorted((key, values) for key, values in found if key is not None)

    def write(self, key: Key, values: Any) -> None:
        """Replaces one residual."""
        operation, index = self._locations.get(key, key)
        _core.set_compression_errors(*self._address(operation), index, values)

    def zero(self, name: str) -> None:
        """Zeroes a gradient's saved residuals, or its current ones if none are saved."""
        self.separate([name])
        if name in self._saved:
            self._copies[name].zero()
            return
        for key, values in self._read_operations([name]).items():
            self.write(key, bytes(len(values)))

    def save(self, name: str) -> None:
        """Copies the residuals of the gradient's operation, unless they are saved."""
        if (operation := self._operation_of(name)) not in self._saved:
            self._copies[operation].save(*self._address(operation))
            self._saved.add(operation)

    def restore(self, name: str) -> None:
        """Restores the residuals of the gradient's operation, if they are saved."""
        if (operation := self._operation_of(name)) in self._saved:
            self._copies[operation].restore()
            self._saved.remove(operation)

    def drop_saved(self) -> None:
        """Invalidates the copies. The next step reuses their memory."""
        self._saved.clear()

    def read_restored(self) -> list[tuple[Key, bytes]]:
        """Returns what ``read`` would after restoring all saved residuals."""
        found = {key: v for key, v in self.read() if self._operation_of(key[0]) not in self._saved}
        for operation in self._saved:
            found |= self._by_key(operation, self._copies[operation])
        return sorted(found.items())

    def share(self, operation: str, keys: list[Key]) -> None:
        """Moves residuals to an operation with a ``shared_name``, in the order of its tensors."""
        if self._members.get(operation) != keys:
            self._move({self._operation_of(name) for name, _ in keys}, {operation: keys})

    def separate(self, names: Iterable[str]) -> None:
        """Undoes ``share`` for the operations of these gradients."""
        for operation in self._members.keys() & map(self._operation_of, names):
            self._move({operation}, {})

    def _move(self, sources: set[str], targets: dict[str, list[Key]]) -> None:
        """Moves the current and saved residuals. Those without a target go to their own keys."""
        current = self._read_operations(sources)
        saved: dict[Key, bytes] = {}
        saved_names = set()
        for key in current:
            self.write(key, b"")
        for operation in sources:
            if operation in self._saved:
                saved |= self._by_key(operation, self._copies[operation])
                saved_names |= {name for name, _ in self._members.get(operation, [(operation, 0)])}
            self._copies.pop(operation, None)
        self._saved -= sources
        self._members = {op: keys for op, keys in self._members.items() if op not in sources}
        self._members |= targets
        self._locations = {
            key: (op, index) for op, keys in self._members.items() for index, key in enumerate(keys)
        }
        for key, values in current.items():
            self.write(key, saved.get(key, b"") if key[0] in saved_names else values)
        for name in saved_names if self._is_available() else ():
            self.save(name)
        for key, values in current.items():
            if key[0] in saved_names:
                self.write(key, values)

    def _read_operations(self, operations: Iterable[str]) -> dict[Key, bytes]:
        found: dict[Key, bytes] = {}
        copy = _core.SavedResiduals()
        for operation in operations if self._is_available() else ():
            copy.save(*self._address(operation))
            found |= self._by_key(operation, copy)
        return found

    def _by_key(self, operation: str, copy: _core.SavedResiduals) -> dict[Key, bytes]:
        found = enumerate(copy.values())
        return {key: values for i, values in found if (key := self._key_at(operation, i))}

    def _key_at(self, operation: str, index: int) -> Key | None:
        """Returns the key of the residual at a location, or None if the location is unused."""
        if operation.startswith(_SHARED):
            keys = self._members.get(operation, [])
            return keys[index] if index < len(keys) else None
        return None if (operation, index) in self._locations else (operation, index)

    def _operation_of(self, name: str) -> str:
        return self._locations.get((name, 0), (name, 0))[0]

    def _address(self, operation: str) -> tuple[int, str]:
        return id_of(self._process_set), f"{self.prefix}{operation}"

    def _is_available(self) -> bool:
        return self.prefix is not None and _core.is_initialized() and self._process_set.included()
