"""Joins the ranks' parts of a batch.

The ranks first gather one *header* each, from which all derive the same outcome. Nothing can fail
on a single rank after that, so a second collective carries the data without further checks.
"""

from __future__ import annotations

import enum
import traceback
from collections.abc import Sequence
from itertools import chain
from typing import Any, NamedTuple, NoReturn

import numpy
import torch
from numpy.typing import NDArray

from hora import runtime
from hora._internal.message_text import ranks_text
from hora.diagnosis.advice import PARALLEL_LOADER_REMEDY
from hora.errors import MismatchError, ShutDownError
from hora.process_sets import global_process_set
from hora.torch.objects import allgather_object
from hora.torch.operations.devices import receiving_gpu
from hora.torch.operations.submission import run_gathering
from hora.torch.operations.validation import ALLGATHER, Options
from hora.torch.parallel_loading.fields import Names, columns_of, is_text_column
from hora.torch.parallel_loading.loaded_part import LoadedPart, divided_columns
from hora.torch.parallel_loading.packing import Packed, unpack
from hora.torch.parts.containers import replace
from hora.torch.parts.error_transfer import add_note, describe_error, restore_error
from hora.torch.parts.part import Part
from hora.torch.parts.results import BatchResults
from hora.torch.parts.rows import gather_rows

# All loaders share the names, so that ranks which read different loaders get an error at once.
_NAME = "parallel_loader"
_DATA = BatchResults(f"{_NAME}.data", _NAME, global_process_set, Part((), (), 0, 0, True, ()))


class State(enum.IntEnum):
    """What a rank has got from its loader."""

    COLLATED = 0
    SAMPLES = 1
    NO_KEYS = 2
    END = 3  # of the pass
    FAILED_BATCH = 4
    FAILED_LOADER = 5  # as by a timeout, after which the batch is still to come


class Headers(NamedTuple):
    """The columns of the ranks' headers, with one number per rank."""

    are_equal: bool  # as for almost all batches, which then need no further comparison
    state: NDArray[numpy.int64]
    dataset_length: NDArray[numpy.int64]
    dataset_digest: NDArray[numpy.int64]
    total: NDArray[numpy.int64]
    digest: NDArray[numpy.int64]
    seed: NDArray[numpy.int64]
    layout: NDArray[numpy.int64]
    packs_gpu_tensors: NDArray[numpy.int64]


def gather_headers(
    part: LoadedPart | Exception | None, dataset_length: int, dataset_digest: int
) -> Headers:
    """Takes this rank's part, the error of its loader, or None at the end. Collective."""
    own = [State.END if part is None else State.FAILED_LOADER, dataset_length, *[0] * 6]
    if isinstance(part, LoadedPart):
        on_gpu = any(x is not None and x.on_gpu is not None for x in (part.packed, part.packed_row))
        task = part.task
        own = [
            _state(part),
            dataset_length,
            dataset_digest,
            task.total,
            task.digest,
            task.seed,
            part.layout,
            on_gpu,
        ]
    row = numpy.array([own], numpy.int64)
    header = torch.from_numpy(row)
    try:
        gathered = run_gathering(_NAME, header, Options(ALLGATHER, process_set=global_process_set))
    except ShutDownError as error:  # the diagnosis of a stall has the same remedy
        message = f"{error}\n{PARALLEL_LOADER_REMEDY}"
        raise ShutDownError(message, reason=error.reason, ranks=error.ranks) from None
    rows = gathered.tensor.numpy()
    return Headers(rows.tobytes() == row.tobytes() * len(rows), *rows.T)


def _state(part: LoadedPart) -> State:
    if part.failure is not None:
        return State.FAILED_BATCH
    if part.collated is not None:
        return State.COLLATED
    return State.NO_KEYS if part.packed is None else State.SAMPLES


def raise_failure(failure: Any) -> NoReturn:
    """Raises the error of the first rank that has failed, on all ranks. Collective."""
    report = failure
    if isinstance(failure, Exception):
        report = describe_error(failure), "".join(traceback.format_exception(failure))
    reports = allgather_object(report, f"{_NAME}.errors")
    failed = [rank for rank, each in enumerate(reports) if each is not None]
    description, text = reports[failed[0]]
    if failed[0] == runtime.rank() and isinstance(failure, Exception):
        error, text = failure, ""
    else:
        error, text = restore_error(*description), f". On rank {failed[0]}:\n{text.rstrip()}"
    if text or len(reports) > 1:
        add_note(error, f"hora: the loader has raised on {ranks_text(failed)}{text}")
    try:
        raise error
    finally:
        del error, failure  # a reference cycle would keep the workers alive


def check_same_batch(headers: Headers) -> None:
    """Raises ``MismatchError`` unless all ranks have the same indices, or are all at the end."""
    has_ended = headers.state == State.END
    columns = has_ended, headers.dataset_length, headers.total, headers.digest
    differences = [each != each[0] for each in columns]
    if not (ranks := numpy.flatnonzero(numpy.any(differences, axis=0))).size:
        return
    other = int(ranks[0])
    if differences[0][other]:
        first, second = (0, other) if has_ended[0] else (other, 0)
        fault = f"the loader has ended on rank {first}, but has a further batch on rank {second}"
    elif differences[1][other]:
        lengths = headers.dataset_length
        fault = (
            f"the dataset has {lengths[0]} samples on rank 0, but {lengths[other]} on rank {other}"
        )
    elif differences[2][other]:
        totals = headers.total
        fault = f"the batch has {totals[0]} samples on rank 0, but {totals[other]} on rank {other}"
    else:
        fault = f"the batch has other indices on rank {other} than on rank 0"
    raise MismatchError(
        f"parallel_loader: {fault}. Call hvd.set_seed() with the same seed on all ranks, and give "
        f"them the same dataset, sampler and batch size. {PARALLEL_LOADER_REMEDY}",
        ranks=(0, other),
    )


def join_samples(part: LoadedPart, headers: Headers) -> list[Any]:
    """Returns the samples of the whole batch. Collective."""
    _, packed = _gather([], part.packed, headers)
    own = {} if part.samples is None else {runtime.rank(): part.samples}
    parts = (own[rank] if rank in own else unpack(each) for rank, each in packed.items())
    return list(chain.from_iterable(parts))


def join_columns(part: LoadedPart, headers: Headers, divided: Names) -> Any:
    """Returns the whole batch, except that the divided columns keep their rows. Collective.

    A rank without keys gets the first row of those columns, which its divided calls repeat.
    """
    collated, kept, has_keys = part.collated, part.divided_columns, part.collated is not None
    if part.task.total < part.task.ranks:
        _, packed = _gather([], part.packed_row, headers)
        if not has_keys:
            collated = unpack(packed[0])
            kept = divided_columns(collated, columns_of(collated), divided)
    columns = [each for index, each in enumerate(columns_of(collated)) if index not in kept]
    texts = [each for each in columns if is_text_column(each[1])]
    tensors = [each for each in columns if isinstance(each[1], torch.Tensor)]
    rows = [column if has_keys else column[:0] for _, column in tensors]
    joined, packed = _gather(rows, part.packed, headers if texts else None, part.pinned)
    whole: list[Any] = [(path, each) for (path, _), each in zip(tensors, joined, strict=True)]
    by_column = zip(*map(unpack, packed.values()), strict=True)
    for (path, own), parts in zip(texts, by_column, strict=True):
        whole.append((path, type(own)(chain.from_iterable(parts))))
    return replace(collated, whole)


def _gather(
    tensors: Sequence[torch.Tensor],
    packed: Packed | None,
    headers: Headers | None,
    outputs: Sequence[torch.Tensor] = (),
) -> tuple[Sequence[torch.Tensor], dict[int, Packed]]:
    """Gathers tensors and, with ``headers``, the objects of the ranks that have one."""
    if runtime.size() == 1:
        return tensors, {} if packed is None else {0: packed}
    sent = list(tensors)
    if headers is not None:
        on_host, on_gpu = packed or (None, None)
        sent.append(_no_bytes(torch.device("cpu")) if on_host is None else on_host)
        if headers.packs_gpu_tensors.any():
            sent.append(_no_bytes(receiving_gpu()) if on_gpu is None else on_gpu)
    gathered = gather_rows(_DATA, sent, [], 0, outputs=outputs) if sent else []
    parts = (each.whole.split_with_sizes(each.counts) for each in gathered[len(tensors) :])
    objects = {x: Packed(*y) for x, y in enumerate(zip(*parts, strict=True)) if y[0].numel()}
    return [each.whole for each in gathered[: len(tensors)]], objects


def _no_bytes(device: torch.device) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=device)
