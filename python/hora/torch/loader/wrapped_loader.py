"""``wrap_loader`` and the loader that it returns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from typing import Any, TypeVar, cast, overload

import numpy
import torch
from torch.utils.data import DataLoader

from hora import runtime
from hora._internal.script_warnings import warn
from hora.core.ops import SequenceCounter, reset_count
from hora.data.dataset_digest import dataset_digest
from hora.errors import HoraError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.generators import get_states, set_states
from hora.torch.loader.arguments import check_loader, checked_optimizers
from hora.torch.loader.batch_stream import BatchStream, Position
from hora.torch.loader.draw_check import DrawCheck
from hora.torch.loader.gather import gather
from hora.torch.loader.generators import dataset_generators, drawing_per_rank, own_generators
from hora.torch.loader.gradients import BatchGradient
from hora.torch.loader.part_weights import PartWeights, check_weighted
from hora.torch.loader.passes import PartSampler, Pass
from hora.torch.loader.prefetch_check import PrefetchCheck
from hora.torch.loader.progress import Progress, Saved
from hora.torch.loader.worker_seeds import seeding_workers
from hora.torch.parts.part import Part, divide
from hora.torch.parts.results import BatchResults
from hora.torch.parts.sums import reduce

__all__ = ["WrappedLoader", "wrap_loader"]

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
Value = TypeVar("Value", bound="torch.Tensor | numpy.ndarray[Any, Any] | numpy.generic | float")
Number = torch.Tensor | numpy.generic | float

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
    only its contiguous part. If the parts differ in size, each backward pass counts with the size
    of the latest one as its rank weight, until the loader's end. A rank without a sample repeats
    one with the rank weight 0, so all ranks make the same steps.

    All ranks must wrap their loaders in the same order. An iteration over the loader is collective:
    all ranks start it, and leave it after the same batch. A batch that raises on one rank counts as
    taken, except after a ``timeout``. The ranks may have different numbers of workers, which start
    to load at the first ``next``. ``loader`` itself still yields whole batches on one rank.

    The script's generators advance as they do in one process, except that hora reads the sampler up
    to 32 batches ahead of the workers of any rank. The workers draw different random numbers on
    each rank, and always return their batches in order. The generators in the dataset's attributes
    also draw different numbers on each rank, with or without workers.

    hora warns in these cases:

    - The ranks' datasets differ, or their training steps draw the same random numbers.
    - The batch size is smaller than the number of ranks.
    - The parts differ in size, and a step lacks the rank weights because its optimizer is not an
      argument. Two zipped loaders that need different rank weights also cause a warning.
    - A backward pass or a call such as ``gather`` may belong to another batch than the latest one,
      and that batch would give another result. The causes are a prefetcher, a window of batches,
      ``itertools.cycle``, a call after the loop, and a call on another loader. A script that only
      skips batches makes the same calls, and also gets the warning. ``sum`` and ``gather`` after
      the loop raise ``UsageError`` if its batches differ in the ranks that have no sample.
    - A rank without a sample loses gradients that the script has assigned, or has accumulated after
      ``set_weight``.

    Args:
        loader: A ``DataLoader`` over a map-style dataset, with any sampler or batch sampler. With
            ``batch_size=None``, hora divides the sampler's lists or arrays of indices. Any other
            index counts as one sample, on which only rank 0 trains.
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
    """

    # Defaults for loaders pickled by release 0.7, which lack these attributes.
    _selected: tuple[Part, PrefetchCheck] | None = None  # the latest batch
    _has_checked_size = False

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
        for name in ("sum", "mean"):  # a subclass may have such an attribute, as for normalization
            if hasattr(type(loader), name):
                vars(self)[name] = getattr(loader, name)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._original, name)  # a method of a subclass

    def __getstate__(self) -> dict[str, Any]:
        in_flight = {"_iterator": None, "_draw_check": None, "_checked_in": -1}
        passes = {"_parts": PartSampler(self._original), "_progress": Progress(Saved())}
        return vars(self) | in_flight | passes | {"_selected": None}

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

    @property
    def part_size(self) -> int:
        """The number of samples in this rank's part of the latest batch.

        It is 0 if the rank only repeats a sample. Use it as the ``count`` of a ``MetricAverager``.
        """
        return (
            self._results("part_size", False, needs_sizes=True).part.size if self._selected else 0
        )

    def sum(self, value: Value, *, with_grad: bool = False) -> Value:
        """Returns the sum over the whole latest batch, given that over this rank's part.

        Collective. A repeated sample does not count. Call it inside the loop, for each batch:

            correct += loader.sum((predicted == labels).sum())

        Args:
            value: A number, a tensor or a NumPy array, with the same shape on all ranks. A single
                number may have another type on each rank. The result is of the same kind. Integers
                and booleans are summed exactly, in an ``int`` or in int64. A tensor on a GPU causes
                no wait for the host.
            with_grad: Whether the result keeps its gradient, as for ``gather``. A single number
                then gives a tensor.
        """
        return cast(Value, reduce(self._results("sum", with_grad), value))

    @overload
    def mean(
        self, value: torch.Tensor, count: Number | None = ..., *, with_grad: bool = ...
    ) -> torch.Tensor: ...
    @overload
    def mean(
        self, value: numpy.ndarray[Any, Any], count: Number | None = ..., *, with_grad: bool = ...
    ) -> numpy.ndarray[Any, Any]: ...
    @overload
    def mean(
        self, value: float | numpy.generic, count: Number | None = ..., *, with_grad: bool = ...
    ) -> float: ...
    def mean(self, value: Any, count: Number | None = None, *, with_grad: bool = False) -> Any:
        """Returns the mean over the whole latest batch, given that over this rank's part.

        Collective. This call trains a causal model of Transformers, which shifts its labels, and
        needs no gathered outputs:

            loss = loader.mean(loss, (labels[:, 1:] != -100).sum(), with_grad=True)

        Args:
            value: As for ``sum``. The mean of integers is a floating-point number.
            count: The number of terms in this rank's mean, such as its tokens, or the sum of their
                class weights. The default is ``part_size``. A count of 0 contributes nothing, even
                if the value is NaN.
            with_grad: As for ``sum``.
        """
        return reduce(self._results("mean", with_grad, needs_sizes=count is None), value, count)

    @overload
    def gather(self, rows: torch.Tensor, *, with_grad: bool = ...) -> torch.Tensor: ...
    @overload
    def gather(
        self, rows: numpy.ndarray[Any, Any], *, with_grad: bool = ...
    ) -> numpy.ndarray[Any, Any]: ...
    @overload
    def gather(self, rows: Mapping[T, Any], *, with_grad: bool = ...) -> dict[T, Any]: ...
    @overload
    def gather(self, rows: Sequence[T], *, with_grad: bool = ...) -> list[T]: ...
    @overload
    def gather(
        self, rows: Any, second: Any, /, *more: Any, with_grad: bool = ...
    ) -> tuple[Any, ...]: ...
    def gather(self, rows: Any, *more: Any, with_grad: bool = False) -> Any:
        """Returns the rows of the whole latest batch, in order and without repeated samples.

        Collective. All tensors of a call are sent in one operation. After this line, every rank can
        compute any loss of the whole batch:

            outputs, labels = loader.gather(outputs, labels, with_grad=True)

        Args:
            rows: The results for this rank's part: a tensor, a NumPy array, or a list of objects
                such as file names. The rows are the first dimension, and a sample may have any
                number of them. Rows of different lengths, as after padding, need a list. A list or
                a tuple has one item per row, and causes a warning if its items are evidently
                fields. A namedtuple is gathered field by field. So is a dict or another mapping,
                which gives a dict.
            *more: Further fields. The result is then a tuple of the gathered fields.
            with_grad: Whether the tensors keep their gradient, also those inside objects. If all
                ranks compute the same loss from them, ``backward()`` leaves the gradient of one
                process in the parameters, and ``torch.autograd.grad`` returns it for parameters.
                That needs the batch's rank weights, so both raise ``UsageError`` after
                ``set_weight``, or if an optimizer is not an argument of ``wrap_loader``.
        """
        gathered = gather(self._results("gather", with_grad), (rows, *more))
        return tuple(gathered) if more else gathered[0]

    def _results(self, call: str, with_grad: bool, *, needs_sizes: bool = False) -> BatchResults:
        if self._selected is None:
            raise UsageError(f"{call}: this loader has yielded no batch. Call it inside the loop")
        part, check = self._selected
        check.check_call(call, needs_sizes=needs_sizes, with_grad=with_grad)
        attach = None
        if with_grad:
            if self._draw_check is not None:
                self._draw_check.has_shared_loss = True
            check_weights = partial(self._weights.check_cancel, call, part.weights_key)
            attach = BatchGradient(
                call, self._process_set, part, check_weights, self._weights.parameters
            ).attach
        return BatchResults(f"{self._name}.{call}", call, self._process_set, part, attach)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position in the latest iteration, valid for any number of ranks.

        | The state is saved | The iteration after ``load_state_dict`` |
        |---|---|
        | Inside the loop | Yields the remaining batches. It warns if there are none |
        | After a ``break`` | Yields the remaining batches, with a warning |
        | After the loop has taken all batches | Starts a new epoch |

        If a ``break`` ends each epoch, do not save the loader. In a ``TorchState``, a commit after
        a ``break`` starts a new epoch, as an uninterrupted job does. An iteration without training
        does not change the position if it is inside another one, as for an evaluation, or if it has
        one batch, as ``next(iter(loader))`` does.

        The state holds the number of batches yielded, and rank 0's generators from the start of the
        iteration. It also holds the generators that are attributes of the loader or its samplers,
        and a sampler's ``epoch``. It omits the current global generators, from which later epochs
        may draw their order.
        """
        return self._state(resumes_left_pass=True)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration resume at the saved position, with any number of ranks.

        That iteration reads the sampler up to the position, without loading samples. If the order
        depends on something that the state lacks, such as a list that the sampler shuffles in
        place, it warns that it cannot restore the order. A new epoch then gets another order,
        without a warning.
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

    def _start_pass(self) -> tuple[Pass, Any]:
        """Returns the next pass, and PyTorch's iterator over this rank's parts."""
        start = self._progress.next_start()
        if self._process_set.rank() == 0:
            start.warn_if_ambiguous()
        loaded = start.position
        current = Pass(self._original, self._new_stream(loaded), self._process_set)
        self._progress.start(current)
        if self._selected is not None:
            current.prefetch_check.follow(self._selected[1])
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

    def _check_batch_size(self, current: Pass) -> None:
        """Warns on the first rank if no batch at the start of a pass has a sample for each rank."""
        if self._has_checked_size or current.stream.position.yielded:
            return
        self._has_checked_size = True
        batches, _ = current.stream.read_first()
        size = max((divide(batch, 0, 1).total for batch in batches), default=0)
        ranks = len(self._process_set.ranks)
        if 0 < size < ranks and self._process_set.rank() == 0:
            warn(
                f"wrap_loader: the batch size {size} is smaller than the number of ranks, {ranks}. "
                "The ranks divide each batch, so those without a sample only repeat one, and the "
                f"job is no faster than with {size} of them. Use a batch size of at least {ranks}, "
                "or fewer ranks",
                RuntimeWarning,
            )

    def _select_batch(self, current: Pass) -> None:
        """Makes the weights, ``part_size`` and ``gather`` refer to the pass's latest batch."""
        assert current.latest is not None
        self._selected = current.latest, current.prefetch_check
        self._weights.apply(current)

    def _on_batch(self, current: Pass) -> None:
        self._select_batch(current)
        if self._draw_check is not None:
            self._draw_check.count_batch()

    def _on_end(self, ended: Pass) -> None:
        ended.end()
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
        is_divided_here = not loader.num_workers and len(loader._process_set.ranks) > 1
        self._generators = dataset_generators(loader._original) if is_divided_here else []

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
                "wrap_loader: the ranks have changed since this iteration started. Put the loader "
                "in the TorchState, and call iter(loader) inside the training function"
            )
        if not current.has_ended:
            check_weighted(current)
            loader._progress.advance(current)
        # The passes of a loader with persistent workers share one iterator, which reads the last.
        source = loader._parts.current if self._batches is loader._iterator else current
        assert source is not None
        for _ in range(source.start()):
            self._batches._try_put_index()
        loader._check_batch_size(source)
        received = getattr(self._batches, "_rcvd_idx", None)  # None without workers
        try:
            with drawing_per_rank(self._generators, runtime.rank()):
                batch = next(self._batches)
        except StopIteration:
            loader._on_end(current)
            raise
        except Exception as error:  # the script may skip a batch that has failed to load
            is_kept = received is not None and received == self._batches._rcvd_idx  # a timeout
            if not is_kept and source.take() and not isinstance(error, HoraError):
                loader._on_batch(source)  # as on the ranks that have loaded their parts
            raise
        source.take()
        loader._on_batch(source)
        source.prefetch_check.count_batch(batch, source.weights_key)
        return batch

    def __del__(self) -> None:
        if self._pass is not None:
            self._pass.leave()
