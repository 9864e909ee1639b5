"""The attributes of a ``TorchState``, and their conversion to and from plain data.

The data has one key per attribute, and the keys ``EXTRA`` and ``RANDOM`` for what a ``state_dict``
omits. A checkpoint names its tensors after these keys, such as "model.0.weight".
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from hora._internal.script_warnings import warn
from hora.config.env_vars import get_value
from hora.core.plain_data import leaves
from hora.errors import UsageError
from hora.torch.divided.call_counts import call_counts
from hora.torch.elastic.distributed import fsdp
from hora.torch.elastic.state.entries import (
    Entry,
    GeneratorEntry,
    ParameterEntry,
    PerRankEntry,
    RandomStateEntry,
    SamplerEntry,
    ScalerEntry,
    ShardsEntry,
)
from hora.torch.elastic.state.in_place import differ_only_in_arrays, overwrite
from hora.torch.elastic.state.module_entry import ModuleEntry
from hora.torch.elastic.state.optimizer_entry import (
    DistributedOptimizerEntry,
    OptimizerEntry,
    SchedulerEntry,
)
from hora.torch.elastic.state.outdated_iterators import record_load
from hora.torch.elastic.state.positions import (
    ParallelLoaderEntry,
    PositionEntry,
    StatefulLoaderEntry,
)
from hora.torch.elastic.state.random_state import (
    GENERATOR_KEYS,
    get_random_state,
    make_seed_undo,
    set_random_state,
)
from hora.torch.elastic.state.recovery_warnings import find_causes
from hora.torch.elastic.state.value_encoding import ValueEncoding
from hora.torch.elastic.state.wrapped_loader_entry import WrappedLoaderEntry
from hora.torch.elastic.storage.replication import digest_of

EXTRA = "_extra"  # the extra values of each entry, by name
RANDOM = "_random"  # the states of the global random number generators
_WHOLE_BATCHES = "has_whole_batches"  # a key within RANDOM
_ORIGINAL = "_original"  # the values that are still the objects passed to the constructor
# Values of these types describe the shard of one rank, even without a state_dict.
_SHARDED_DATA = DataLoader, DistributedSampler, IterableDataset
Positions = Mapping[str, tuple[Any, Any, Any]]  # by name: object, encoded state, encoded extra

# The first class that accepts an object saves it.
_ENTRY_TYPES: tuple[type[Entry], ...] = (
    ModuleEntry, DistributedOptimizerEntry, OptimizerEntry, SchedulerEntry, ScalerEntry,
    SamplerEntry, ShardsEntry, GeneratorEntry, ParameterEntry, WrappedLoaderEntry,
    ParallelLoaderEntry, StatefulLoaderEntry, PositionEntry, Entry,
)  # fmt: skip


class Contents:
    """Reads and writes the attributes of ``owner``. Not thread-safe.

    An attribute is an *object*, which an ``Entry`` restores in place, or else a *value*. Objects
    inside the lists, tuples and dicts that were passed to the constructor are entries too, and so
    are the samplers and the dataset of a plain ``DataLoader`` if they have a position.

    Attributes:
        is_on_disk: Whether the data goes to disk, which rules out pickle.
        per_rank: The attributes that are marked as per-rank.
        initial_positions: The result of ``digest_positions`` before the training.
    """

    def __init__(self, owner: object, given: Mapping[str, Any]) -> None:
        self.is_on_disk = False
        self.initial_positions: dict[str, str] = {}
        self._owner = owner
        self._object_names = [name for name, value in given.items() if _entry_type(value)]
        self._originals = {name: given[name] for name in given if name not in self._object_names}
        self.per_rank = {name for name in self._originals if isinstance(given[name], _SHARDED_DATA)}
        self._nested: dict[str, Any] = {}
        known = {id(given[name]) for name in self._object_names}
        for name, value in self._originals.items():
            for path, item in _nested_objects(name, value):
                if id(item) not in known:
                    known.add(id(item))
                    self._nested[path] = item
        self._nested_data = _nested_data(self._originals)
        self._verified: set[type] = set()
        self._loadable_keys: dict[str, set[str]] = {}  # by module
        self._earlier_calls = call_counts.with_grad
        self._is_marked_whole = False

    @property
    def has_whole_batches(self) -> bool:
        """Whether the state trains with ``data_parallel``, so that all ranks read the same data."""
        return self._is_marked_whole or call_counts.with_grad > self._earlier_calls

    def mark_whole_batches(self) -> None:
        """Records that another process has trained this state with ``data_parallel``."""
        self._is_marked_whole = True

    @property
    def names(self) -> list[str]:
        """The names of all objects and values."""
        return [*self._object_names, *self._nested, *self._originals]

    def objects(self) -> dict[str, Any]:
        """Returns the current objects by name; the script may have replaced some."""
        return {name: getattr(self._owner, name) for name in self._object_names} | self._nested

    def entries(self) -> list[Entry]:
        """Returns the entries of the objects, in the order in which they are loaded."""
        objects = self.objects()
        entries = [
            (_entry_type(item) or Entry)(name, item, objects) for name, item in objects.items()
        ]
        for entry in entries:
            entry.is_per_rank |= self.is_marked(entry.name)
        return sorted(entries, key=lambda entry: entry.order)

    def is_marked(self, name: str) -> bool:
        """Returns whether an attribute, or its container, is marked as per-rank."""
        return name in self.per_rank or name.partition("[")[0] in self.per_rank

    def per_rank_keys(self) -> set[str]:
        """Returns the keys in a result of ``capture`` that no rank copies from another."""
        return {RANDOM, *self.per_rank, *(item.name for item in self.entries() if item.is_per_rank)}

    def positions(self) -> list[PerRankEntry]:
        """Returns the entries of generators and data positions, in the same order on all ranks."""
        entries = self.entries()
        found = [entry for entry in entries if isinstance(entry, PerRankEntry)]
        # A new rank may become rank 0, whose generators select the batches of a wrapped loader.
        if self.has_whole_batches or any(isinstance(x, WrappedLoaderEntry) for x in entries):
            found += (RandomStateEntry(f"the generator of {x}", x, {}) for x in GENERATOR_KEYS)
        return sorted(found, key=lambda entry: entry.name)

    def digest_positions(self) -> dict[str, str]:
        """Returns a digest of each entry of ``positions`` by name."""
        encode = self.encoding().encode
        return {
            item.name: digest_of(encode(item.capture(), item.name)) for item in self.positions()
        }

    def select_positions(self, data: Mapping[str, Any]) -> Positions:
        """Returns the data positions in a result of ``capture``, with their objects."""
        return {
            entry.name: (entry.value, data[entry.name], data[EXTRA][entry.name])
            for entry in self.entries()
            if isinstance(entry, PositionEntry) and entry.name in data.get(EXTRA, ())
        }

    def nested_data(self) -> dict[str, Any]:
        """Returns the plain loaders, samplers and streams in unmarked containers, by path."""
        current = _nested_data(self.capture_values())  # a load replaces them by copies
        return {
            path: current.get(path, item)
            for path, item in self._nested_data.items()
            if not self.is_marked(path)
        }

    def encoding(
        self,
        own: Mapping[str, Any] | None = None,
        *,
        refers_to_parts: bool = False,
        stays_in_memory: bool = False,
    ) -> ValueEncoding:
        """Returns the converter for this state's values. It stores only the names of ``own``."""
        reason = ""
        if self.is_on_disk and not stays_in_memory:
            reason = "keep_in() stores no pickles. Convert it to plain data, arrays or tensors"
        elif get_value("HORA_NO_PICKLE", os.environ) != "0":
            reason = "HORA_NO_PICKLE=1 forbids it. Convert it to plain data, arrays or tensors"
        objects = {**self.objects(), **(own or {})}
        verified = None if stays_in_memory else self._verified
        return ValueEncoding(objects, reason, verified, refers_to_parts=refers_to_parts)

    def has_shards(self, value: Any) -> bool:
        """Returns whether a value holds a ``DTensor``, also as an attribute of an object."""
        if not fsdp.uses_dtensors():
            return False
        if fsdp.has_shards(value):
            return True
        encoding = self.encoding(self.nested_data(), refers_to_parts=True)
        encoding.encode(value, "the state")
        return encoding.has_shards

    def capture(self, loaded: Positions | None = None) -> dict[str, Any]:
        """Returns plain data that shares tensors with the state.

        The positions in ``loaded`` are returned as they are, because an iterable may report a
        loaded position only once its next pass has started.

        Raises ``UsageError`` for anything that could not be restored.
        """
        entries = self.entries()
        for entry in entries:
            entry.before_capture()
        random_state = get_random_state() | find_causes(entry.value for entry in entries)
        random_state[_WHOLE_BATCHES] = self.has_whole_batches
        referring = self.capture_values()  # a module must store its parts, and not their names
        data: dict[str, Any] = {**dict.fromkeys(referring), EXTRA: {}, RANDOM: random_state}
        objects = {entry.name: entry.value for entry in entries}
        kept = {name: item for name, item in (loaded or {}).items() if item[0] is objects[name]}
        for entry in entries:
            parts = (None, None) if entry.name in kept else entry.capture()
            data[entry.name], data[EXTRA][entry.name] = parts
            if entry.refers_to_parts:
                referring[entry.name], data[entry.name] = data[entry.name], None
        encoded: dict[str, Any] = self.encoding().encode(data, "the state")
        encoded |= self.encoding(refers_to_parts=True).encode(referring, "the state")
        for name, (_, state, extra) in kept.items():
            encoded[name] = state
            encoded[EXTRA][name] = extra
        return encoded

    def capture_values(self) -> dict[str, Any]:
        """Returns the values, not encoded, in the form that ``load_values`` takes."""
        values = {name: getattr(self._owner, name) for name in self._originals}
        original = [name for name in values if values[name] is self._originals[name]]
        return {**values, _ORIGINAL: original}

    def load(self, encoded: dict[str, Any], source: str, *, is_from_peer: bool = False) -> None:
        """Loads a result of ``capture``. Attributes that it lacks are left unchanged.

        Raises ``UsageError``, which names ``source``, if an object does not fit.
        """
        entries = [entry for entry in self.entries() if _holds(encoded, entry.name)]
        for entry in entries:
            entry.before_load()
        # Loading may replace the parts of a module, so references to them are decoded afterward.
        for entry in entries:
            saved = encoded[entry.name], encoded.get(EXTRA, {}).get(entry.name)
            with naming_misfit(source, entry):
                (entry.adopt if is_from_peer else entry.load)(*self.encoding().decode(saved))
        record_load({item.name: item.value for item in entries if _has_position(item.value)})
        names = [name for name in (*self._originals, _ORIGINAL, RANDOM) if name in encoded]
        data = self.encoding().decode({name: encoded[name] for name in names})
        self.load_values(data)
        if RANDOM in data:
            set_random_state(data[RANDOM])
            if data[RANDOM].get(_WHOLE_BATCHES):
                self.mark_whole_batches()
        self.prepare_loaders()

    def load_values(self, data: Mapping[str, Any], *, is_initial: bool = False) -> None:
        """Sets the values. Overwrites the original objects, to which the script may still refer.

        With ``is_initial``, an original that describes this rank, such as its options, is kept.
        """
        for name, original in self._originals.items():
            if not _holds(data, name):
                continue
            is_target = name in data.get(_ORIGINAL, ())
            if is_target and is_initial:
                is_target = differ_only_in_arrays(original, data[name])
            is_restored = is_target and overwrite(original, data[name])
            setattr(self._owner, name, original if is_restored else data[name])

    def prepare_loaders(self) -> None:
        """Keeps a resumed pass from changing the random numbers that follow it."""
        samplers = [entry.sampler for entry in self.entries() if isinstance(entry, SamplerEntry)]
        given = [item for item in self.objects().values() if isinstance(item, torch.Generator)]
        generators = [torch.default_generator, *(g for g in given if g.device.type == "cpu")]
        resumed = [sampler for sampler in samplers if sampler._is_in_pass]
        undo = make_seed_undo(generators, len(resumed))
        for sampler in samplers:
            sampler._on_next_pass = undo if sampler._is_in_pass else None

    def record_initial_state(self) -> None:
        """Records the positions, and the keys that the modules can load, before training."""
        self.initial_positions = self.digest_positions()
        modules = [entry for entry in self.entries() if isinstance(entry, ModuleEntry)]
        self._loadable_keys = {entry.name: entry.loadable_keys() for entry in modules}

    def warn_of_new_keys(self, data: Mapping[str, Any]) -> None:
        """Warns once about each key that a module has gained since ``record_initial_state``.

        This is not an error, because the module may create the key when it is loaded.
        """
        for name, keys in self._loadable_keys.items():
            if added := data[name].keys() - keys:
                keys.update(added)
                warn(
                    f"commit: '{name}' has gained {', '.join(sorted(added))} during training, so "
                    "a new process may be unable to load this commit. Create all parameters and "
                    "buffers before the training function; a buffer may start as None",
                )

    def compare_names(self, data: Mapping[str, Any]) -> tuple[list[str], list[str]]:
        """Returns the attributes that ``data`` lacks, and those that only ``data`` has."""
        current = self.capture_values() | self.objects()
        names = [name for name in self.names if _holds(current, name)]
        stored = [name for name in data if _holds(data, name)]
        if EXTRA not in data:  # release 0.1 had no entries for nested objects
            stored += self._nested
        # An attribute that is None at first may have become a value later.
        unexpected = set(stored) - {*self.names, EXTRA, RANDOM, _ORIGINAL}
        unexpected |= set(data.get(EXTRA, ())) - set(self.objects())
        return [name for name in names if name not in stored], sorted(unexpected)


@contextlib.contextmanager
def naming_misfit(source: str, entry: Entry) -> Iterator[None]:
    """Adds the source of the data and the entry's name to a ``UsageError``."""
    try:
        yield
    except UsageError as error:
        raise UsageError(f"{source} does not fit '{entry.name}': {error}") from error


def _holds(data: Mapping[str, Any], name: str) -> bool:
    """Returns whether an attribute is present. An omitted model or optimizer is stored as None."""
    return name in data and not (data[name] is None and name in ("model", "optimizer"))


def _entry_type(value: Any) -> type[Entry] | None:
    return next((kind for kind in _ENTRY_TYPES if kind.accepts(value)), None)


def _has_position(value: Any) -> bool:
    return issubclass(_entry_type(value) or Entry, (SamplerEntry, ShardsEntry, PositionEntry))


def _leaves(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yields the ``leaves`` of an attribute with paths such as "name['key'][0]"."""
    return ((name + "".join(f"[{key!r}]" for key in keys), item) for keys, item in leaves(value))


def _nested_objects(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    for path, item in _leaves(name, value):
        if _entry_type(item):
            yield path, item
        elif isinstance(item, DataLoader):
            sampler = getattr(item.batch_sampler, "sampler", item.sampler)
            parts = {"dataset": item.dataset, "sampler": sampler, "batches": item.batch_sampler}
            for kind, part in parts.items():
                if _has_position(part):  # this name does not inherit the loader's per-rank mark
                    yield f"{kind} of {path}", part


def _nested_data(values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        path: item
        for name, value in values.items()
        for path, item in _leaves(name, value)
        if path != name and isinstance(item, _SHARDED_DATA) and not _entry_type(item)
    }
