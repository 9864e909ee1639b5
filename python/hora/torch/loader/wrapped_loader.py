"""``wrap_loader`` and the loader that it returns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from typing import Any, TypeVar, overload

import numpy
import torch
from torch.utils.data import DataLoader

from hora import runtime
from hora.core.ops import SequenceCounter, reset_count
from hora.data.dataset_digest import dataset_digest
from hora.errors import MismatchError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.loader.arguments import check_loader, checked_optimizers
from hora.torch.loader.batch_stream import BatchStream, Position
from hora.torch.loader.draw_check import DrawCheck
from hora.torch.loader.generators import get_states, own_generators, set_states
from hora.torch.loader.part_weights import PartWeights, check_weighted
from hora.torch.loader.passes import PartSampler, Pass
from hora.torch.loader.progress import Progress, Saved
from hora.torch.loader.worker_seeds import seeding_workers
from hora.torch.objects import allgather_object
from hora.torch.operations.gather_scatter import allgather

__all__ = ["WrappedLoader", "wrap_loader"]

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

# The numbers name the operations, so that the passes of different loaders never match.
_loaders = SequenceCounter("wrapped loaders")
_STATE_KEYS = {"passes", "position", "place", "generators"}


def wrap_loader(
    loader: DataLoader[T],
    optimizer: torch.optim.Optimizer | None = None,
    *more_optimizers: torch.optim.Optimizer,
) -> WrappedLoader[T]:
    """Returns a loader that divides each batch of ``loader`` among the ranks.

    Together, the ranks get exactly the batches that ``loader`` yields on rank 0. Each rank loads
    only its contiguous part. If the parts differ in size, each optimizer gets the size of the
    latest one as its weight, until the loader's end. A rank without a sample repeats one with the
    weight 0, so all ranks make the same steps.

    All ranks must wrap their loaders in the same order. A pass is collective: all ranks start it,
    and leave it after the same batch. ``loader`` itself still yields whole batches on one rank.

    The script's generators advance as they do in one process, except that hora reads the sampler up
    to 32 batches ahead. The workers draw different random numbers on each rank, and always return
    their batches in order. hora warns if the ranks' datasets differ, and if their training steps
    draw the same random numbers.

    Args:
        loader: A ``DataLoader`` over a map-style dataset, with any sampler or batch sampler. With
            ``batch_size=None``, hora divides keys that are lists or arrays.
        optimizer: The result of ``wrap_optimizer`` that trains on these batches. The loader divides
            among the ranks of its process set. A loader for evaluation needs none.
        *more_optimizers: Further such optimizers, as in a GAN.

    Raises:
        UsageError: The loader has an ``IterableDataset``, a sampler that already shards, or its
            own ``__iter__``, or an optimizer is not distributed.
    """
    return WrappedLoader(loader, *([] if optimizer is None else [optimizer]), *more_optimizers)


class WrappedLoader(DataLoader[T_co]):
    """The result of ``wrap_loader``. Not thread-safe.

    ``len()``, ``batch_size``, ``sampler`` and the other attributes are those of the original.

    Attributes:
        part_size: The number of samples in this rank's part of the latest batch, or 0 if the rank
            only repeats a sample. Use it as the ``count`` of a ``MetricAverager``.
    """

    def __init__(self, loader: DataLoader[T_co], *optimizers: torch.optim.Optimizer) -> None:
        if isinstance(loader, WrappedLoader):
            loader = loader._original
        check_loader(loader)
        runtime.rank()  # raises before init()
        vars(self).update(vars(loader), _iterator=None, in_order=True)
        self._original: DataLoader[T_co] = loader
        self._weights = PartWeights(checked_optimizers(optimizers))
        self._name = f"wrap_loader.{_loaders.next(self._process_set.process_set_id or 0)}"
        self._parts = PartSampler(loader)
        self._checked_in = -1  # the group in which the datasets were compared
        self._draw_check: DrawCheck | None = None
        self._passes = 0  # started ones, including those before load_state_dict
        self._progress = Progress(Saved())
        self._loads = 0  # the calls of load_state_dict
        self._has_batch = False
        self.part_size = 0

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._original, name)  # a method of a subclass

    def __getstate__(self) -> dict[str, Any]:
        in_flight = {"_iterator": None, "_draw_check": None, "_checked_in": -1}
        passes = {"_parts": PartSampler(self._original), "_progress": Progress(Saved())}
        return vars(self) | in_flight | passes

    def __len__(self) -> int:
        return len(self._original)

    def __iter__(self) -> Any:
        return _Iterator(self)

    @property
    def _index_sampler(self) -> Any:
        return self._parts

    @property
    def _process_set(self) -> ProcessSet:
        return self._weights.process_set

    @overload
    def gather(self, rows: torch.Tensor) -> torch.Tensor: ...
    @overload
    def gather(self, rows: numpy.ndarray[Any, Any]) -> numpy.ndarray[Any, Any]: ...
    @overload
    def gather(self, rows: Sequence[T]) -> list[T]: ...
    def gather(self, rows: Any) -> Any:
        """Returns the rows of the whole latest batch, in order and without repeated samples.

        Collective. The result has no gradient.

        Args:
            rows: The results for this rank's part: a tensor, a NumPy array, or a list of objects
                such as file names. A sample may have any number of rows. Rows of different
                lengths, as after padding, need a list.
        """
        if not self._has_batch:
            raise UsageError("gather: this loader has yielded no batch. Call it inside the loop")
        name, process_set = f"{self._name}.gather", self._process_set
        end = None if self.part_size else 0
        if isinstance(rows, torch.Tensor):
            tensor = rows.detach() if rows.ndim else rows.detach()[None]
            try:
                return allgather(tensor[:end], name, process_set)
            except MismatchError as error:
                message = f"{error} If each rank pads its own part, gather rows.tolist() instead"
                raise MismatchError(message, reason=error.reason, ranks=error.ranks) from None
        if isinstance(rows, (numpy.ndarray, numpy.generic)):
            arrays = allgather_object(numpy.atleast_1d(rows)[:end], name, process_set)
            return numpy.concatenate(arrays)
        if not isinstance(rows, (list, tuple)):
            raise UsageError(
                f"gather: rows is a {type(rows).__name__}. Pass a tensor, an array or a list with "
                "the results for this rank's samples, and gather each field separately"
            )
        return [row for part in allgather_object(rows[:end], name, process_set) for row in part]

    def state_dict(self) -> dict[str, Any]:
        """Returns the position in the latest pass, and the generators of the loader and sampler.

        After a ``break``, the state resumes at the next batch, if there is one. A pass without
        training does not count if it is inside another one, or has only one batch. The state omits
        the global generators, from which the later passes may draw their order.
        """
        return self._state(resumes_left_pass=True)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next pass resume at the saved position, with any number of ranks.

        That pass reads the sampler up to the position, and warns if the order has changed.
        """
        if missing := _STATE_KEYS - state.keys():
            raise UsageError(
                f"load_state_dict: the state is not that of a wrapped loader, because it lacks "
                f"'{min(missing)}'. Load it into the kind of loader that has saved it"
            )
        position = Position(**state["position"]) if state["position"] else None
        self._progress = Progress(Saved(position, state["place"]))
        self._passes = state["passes"]
        self._loads += 1
        self._iterator = None
        set_states(own_generators(self._original), state["generators"])

    def _state(self, *, resumes_left_pass: bool) -> dict[str, Any]:
        position, place = self._progress.saved(resumes_left_pass=resumes_left_pass)
        return {
            "passes": self._passes,
            "position": asdict(position) if position else None,
            "place": place,
            "generators": get_states(own_generators(self._original)),
        }

    def _start_pass(self) -> tuple[Pass, Iterator[Any]]:
        """Returns the next pass, and PyTorch's iterator over this rank's parts."""
        start = self._progress.next_start()
        if self._process_set.rank() == 0:
            start.warn_if_ambiguous()
        loaded = start.position
        current = Pass(self._original, self._new_stream(loaded), self._process_set)
        self._progress.start(current)
        # An earlier process has drawn the seed of a resumed pass, and that of persistent workers.
        has_workers = self._iterator is not None
        has_seed = bool(loaded or (self.persistent_workers and self._passes and not has_workers))
        self._parts.current, self._parts.opens_sampler = current, not has_seed
        self._passes += not loaded
        key = (torch.initial_seed(), self._passes, loaded and loaded.yielded) if has_seed else None
        with DrawCheck.ignoring_draws(), ExitStack() as stack:
            if not has_workers:
                stack.enter_context(seeding_workers(self, key))
            return current, super().__iter__()

    def _new_stream(self, loaded: Position | None) -> BatchStream:
        process_set = self._process_set
        if not process_set.included():
            raise UsageError(
                f"wrap_loader: rank {runtime.rank()} is not in the optimizer's process set, so it "
                "has no part of a batch. Iterate the loader only if process_set.included()"
            )
        stream = BatchStream(self._original, self._name, process_set, loaded or Position())
        if self._checked_in != reset_count():
            self._checked_in, self._draw_check = reset_count(), None
            if len(process_set.ranks) > 1:
                self._draw_check = DrawCheck(self._name, process_set)
                stream.dataset_digest = dataset_digest(self.dataset)
        return stream

    def _select_batch(self, current: Pass) -> None:
        """Makes the weights, ``part_size`` and ``gather`` refer to the pass's latest batch."""
        assert current.latest is not None
        self._has_batch = True
        self.part_size = current.latest.size
        self._weights.apply(current)

    def _on_batch(self, current: Pass) -> None:
        self._select_batch(current)
        if self._draw_check is not None:
            self._draw_check.count_batch()

    def _on_end(self, ended: Pass) -> None:
        ended.has_ended = True
        outer = self._progress.running_pass()
        if outer is not None and outer.latest is not None:
            self._select_batch(outer)
        else:
            self._weights.apply(None)
        if self._draw_check is not None:
            self._draw_check.finish()


class _Iterator:
    """The script's iterator. After ``load_state_dict``, it continues at the loaded position."""

    _pass: Pass | None = None

    def __init__(self, loader: WrappedLoader[Any]) -> None:
        self._loader = loader
        self._loads = loader._loads
        self._pass, self._batches = loader._start_pass()

    def __iter__(self) -> _Iterator:
        return self

    def __len__(self) -> int:
        return len(self._loader)

    def __next__(self) -> Any:
        loader = self._loader
        if self._loads != loader._loads:
            self._loads = loader._loads
            self._pass, self._batches = loader._start_pass()
        current = self._pass
        assert current is not None
        if current.group != reset_count():
            raise UsageError(
                "wrap_loader: the ranks have changed since this pass started. Put the loader in "
                "the TorchState, and call iter(loader) inside the training function"
            )
        if not current.has_ended:
            check_weighted(current)
            loader._progress.advance(current)
        try:
            batch = next(self._batches)
        except StopIteration:
            loader._on_end(current)
            raise
        except Exception:  # the script may skip a batch that has failed to load
            current.take()
            raise
        current.take()
        loader._on_batch(current)
        return batch

    def __del__(self) -> None:
        if self._pass is not None:
            self._pass.is_left = True
