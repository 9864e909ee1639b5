"""The sum or the mean over the whole batch, given that over each rank's part."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import compress
from operator import add
from typing import Any

import numpy
import torch
from torch.compiler import is_dynamo_compiling

from hora.errors import MismatchError, UsageError
from hora.torch.operations.allreduces import Sum, allreduce_, allreduce_async_
from hora.torch.operations.autograd import needs_grad
from hora.torch.operations.devices import receiving_gpu
from hora.torch.operations.submission import start_group_in_place
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.parts.empty_means import Count, ignore_if_empty
from hora.torch.parts.results import BatchResults
from hora.torch_patches.dynamo import never_compile

# An integer is sent as two digits of this many bits, whose sums are exact in float64.
_DIGIT_BITS = 32
_BASE = 2**_DIGIT_BITS
_NUMPY = numpy.ndarray, numpy.generic


def reduce(batch: BatchResults, value: Any, count: Any = None) -> Any:
    """Returns the result of ``batch.call``, a sum or a mean. Collective."""
    is_plain = isinstance(value, torch.Tensor) and count is None and batch.attach is None
    if is_plain and is_dynamo_compiling():  # a graph has the same types in every step
        weight = _weight(batch, None)
        return _reduce_tensor(batch, value.detach(), weight, torch.get_default_dtype())[0]
    return _reduce(batch, value, count)


@never_compile
def _reduce(batch: BatchResults, value: Any, count: Any) -> Any:
    weight = _weight(batch, count)
    number = _as_tensor_or_int(batch.call, value)
    is_tensor = isinstance(value, torch.Tensor)
    float_dtype = torch.get_default_dtype() if is_tensor else torch.float64
    has_grad = batch.attach is not None and needs_grad(value)
    try:
        if _is_single(number):
            result, terms, any_has_grad = _reduce_single(
                batch, number, weight, has_grad, float_dtype
            )
        else:
            assert isinstance(number, torch.Tensor)
            result, terms, any_has_grad = _reduce_tensor(
                batch, number, weight, float_dtype, has_count=count is not None, has_grad=has_grad
            )
    except MismatchError as error:
        raise _explained(error, batch, number, count) from None
    if has_grad:
        return _with_gradient(batch, result, value, weight, terms)
    if batch.attach is not None and not isinstance(value, numpy.ndarray):
        # Another rank may have a loss where this one has the number 0.
        tensor = torch.tensor(result, device="cpu") if isinstance(result, int) else result
        return batch.attach([tensor], [], list)[0] if any_has_grad else tensor
    if is_tensor or isinstance(result, int):
        return result
    if isinstance(value, _NUMPY):
        return result.numpy() if isinstance(value, numpy.ndarray) else result.numpy()[()]
    return result.item()


def combine_pieces(
    batch: BatchResults, values: Sequence[Any], counts: Sequence[Any]
) -> tuple[Any, Any]:
    """Returns the ``value`` and ``count`` of a part for ``reduce``, given those of its pieces."""
    if len(values) == 1:
        return values[0], counts[0]
    if not batch.is_mean:
        return sum(values[1:], values[0] + 0), None  # the first term may be a boolean tensor
    weights = [_weight(batch, each) for each in counts]
    total: Any = sum(weights)
    divisor = torch.where(total > 0, total, 1) if isinstance(total, torch.Tensor) else total or 1
    terms = []
    for value, weight in zip(map(torch.as_tensor, values), weights, strict=True):
        ignore_if_empty(value, weight)
        terms.append(_times(value.to(_at_least_float32(value.dtype)), weight / divisor))
    mean = sum(terms[1:], terms[0])
    floats = (x.dtype for x in values if isinstance(x, torch.Tensor) and x.is_floating_point())
    return mean.to(next(floats, mean.dtype)), total


def _weight(batch: BatchResults, count: Any) -> Count:
    """Returns the factor of this rank's value: 1 for a sum, and its number of terms for a mean."""
    if count is None:
        return batch.part.size if batch.is_mean else min(batch.part.size, 1)
    is_array = isinstance(count, (torch.Tensor, *_NUMPY))
    if not (math.prod(count.shape) == 1 if is_array else isinstance(count, (int, float))):
        found = f"has the shape {list(count.shape)}" if is_array else f"is a {type(count).__name__}"
        raise UsageError(
            f"{batch.call}: count {found}. Pass the number of terms in this rank's mean as a "
            "single number"
        )
    if isinstance(count, torch.Tensor) and count.is_cuda:
        return count.detach().reshape(()).double() if batch.part.size else 0
    number = float(count.item() if is_array else count)
    if not 0 <= number < math.inf:
        raise UsageError(f"{batch.call}: count is {number:g}. Pass a finite number of at least 0")
    return number if batch.part.size else 0


def _as_tensor_or_int(call: str, value: Any) -> torch.Tensor | int:
    if isinstance(value, torch.Tensor):
        return value.detach()
    if isinstance(value, _NUMPY) and value.dtype.kind in "biufc":
        return torch.from_numpy(numpy.array(value, "int64" if value.dtype.kind in "biu" else None))
    if isinstance(value, float):
        return torch.tensor(value, dtype=torch.float64, device="cpu")
    if not isinstance(value, int):
        raise UsageError(
            f"{call}: value is a {type(value).__name__}. Pass an int, a float, or a tensor or an "
            f"array of numbers, with the result for this rank's samples"
        )
    if abs(value) >= _BASE**2:
        raise UsageError(f"{call}: the integer {value} exceeds 64 bits. Pass it as a float")
    return value


def _is_single(number: torch.Tensor | int) -> bool:
    return isinstance(number, int) or (number.numel() == 1 and not number.is_complex())


def _at_least_float32(dtype: torch.dtype) -> torch.dtype:
    return torch.promote_types(dtype, torch.float32)


def _times(tensor: torch.Tensor, weight: Count) -> torch.Tensor:
    """Returns the product as a new tensor, which is 0 for the weight 0 even if a value is NaN."""
    if not isinstance(weight, torch.Tensor):
        return tensor * weight if weight else torch.zeros_like(tensor)
    weight = weight.to(tensor.device)
    return torch.where(weight != 0, tensor * weight, 0).to(tensor.dtype)


def _reduce_tensor(
    batch: BatchResults,
    tensor: torch.Tensor,
    weight: Count,
    float_dtype: torch.dtype,
    *,
    has_count: bool = False,
    has_grad: bool = False,
) -> tuple[torch.Tensor, Count, bool]:
    """Returns the same as ``_reduce_single``. A mean of integers has ``float_dtype``."""
    if tensor.is_floating_point() or tensor.is_complex():
        dtype, sent = tensor.dtype, _at_least_float32(tensor.dtype)
    else:
        dtype = float_dtype if batch.is_mean else torch.int64
        sent = torch.float64 if has_count else torch.int64
    sums = _times(tensor.to(sent), weight).contiguous()
    terms: Count = batch.part.total
    if is_dynamo_compiling():
        _allreduce(batch, sums)
    else:
        counts = [_times(sums.new_ones(1), weight)] if has_count else []
        has_grad = _sum_with_flag(batch, [sums, *counts], has_grad)
        terms = counts[0][0].real if has_count else terms
    if batch.is_mean:
        sums = sums.to(_at_least_float32(dtype)) / terms
    return sums.to(dtype), terms, has_grad


def _sum_with_flag(batch: BatchResults, tensors: list[torch.Tensor], flag: bool) -> bool:
    """Sums tensors of one dtype and device in place. Returns whether any rank has set the flag."""
    options = Options(ALLREDUCE, reduce_op=Sum, process_set=batch.process_set)
    flags = torch.tensor([flag], dtype=tensors[0].dtype, device="cpu")
    is_cuda = tensors[0].is_cuda
    on_gpu = start_group_in_place(batch.gpu_operation, tensors, options) if is_cuda else None
    with batch.ending_on_mismatch(on_gpu):
        on_host = [flags] if is_cuda else [flags, *tensors]
        start_group_in_place(batch.operation, on_host, options, blocking=True).wait()
    if on_gpu is not None:
        on_gpu.wait()
    return bool(flags)


def _reduce_single(
    batch: BatchResults,
    number: torch.Tensor | int,
    weight: Count,
    has_grad: bool,
    float_dtype: torch.dtype,
) -> tuple[Any, Count, bool]:
    """Returns the result, the number of terms, and whether any rank's number has a gradient.

    The ranks' numbers may differ in type and device, as when ``sum`` of an empty list gives 0. All
    therefore send the same fields. The hosts exchange the types, so they need not wait for a GPU.
    """
    is_float = isinstance(number, torch.Tensor) and number.is_floating_point()
    on_gpu: torch.Tensor | None = None
    if isinstance(number, torch.Tensor) and number.is_cuda:
        on_gpu = _fields_on_gpu(number, weight)
        own = [0.0, 0.0, 0.0, 0.0 if isinstance(weight, torch.Tensor) else weight]
    else:
        own = _fields_on_host(number, weight := float(weight))
    kinds = is_float, not is_float, has_grad, on_gpu is not None, isinstance(weight, torch.Tensor)
    on_host = torch.tensor([*kinds, *own], dtype=torch.float64, device="cpu")
    name, handle = batch.gpu_operation, None
    if on_gpu is not None:
        handle = allreduce_async_(on_gpu, name=name, op=Sum, process_set=batch.process_set)
    with batch.ending_on_mismatch(handle):
        received = _allreduce(batch, on_host).tolist()
    any_is_float, any_is_int, any_has_grad, any_is_on_gpu, any_counts_on_gpu = received[:5]
    sums: list[Any] = received[5:]
    if handle is not None:
        # Each addition is a kernel, so the fields that are 0 on all ranks stay on the host.
        are_used = any_is_int, any_is_int, any_is_float, any_counts_on_gpu
        for index, field in compress(enumerate(handle.wait().unbind()), are_used):
            sums[index] = field + sums[index] if sums[index] else field
    elif any_is_on_gpu:
        zeros = torch.zeros(len(sums), dtype=torch.float64, device=receiving_gpu())
        fields = allreduce_(zeros, name=name, op=Sum, process_set=batch.process_set).tolist()
        sums = list(map(add, fields, sums))

    high, low, rest, terms = sums
    if not batch.is_mean and not any_is_float:
        if isinstance(number, int):
            return int(high) * _BASE + int(low), terms, False
        result = _as_tensor(high).long() * _BASE + _as_tensor(low).long()
    else:
        dtype = number.dtype if isinstance(number, torch.Tensor) and is_float else float_dtype
        result = _as_tensor(high * _BASE + low + rest if any_is_int else rest)
        result = (result / terms if batch.is_mean else result).to(dtype)
    shape = () if isinstance(number, int) else number.shape
    return result.reshape(shape).detach(), terms, bool(any_has_grad)


def _as_tensor(field: torch.Tensor | float) -> torch.Tensor:
    if isinstance(field, torch.Tensor):
        return field
    return torch.tensor(field, dtype=torch.float64, device="cpu")


def _fields_on_host(number: torch.Tensor | int, weight: float) -> list[float]:
    """Returns the two digits of an integer, a floating-point number and 1, times ``weight``."""
    value = number if isinstance(number, int) else number.item()
    fields = (0, 0, value, 1) if isinstance(value, float) else (*divmod(value, _BASE), 0, 1)
    return [each * weight if weight else 0.0 for each in fields]  # 0 times NaN is NaN


def _fields_on_gpu(number: torch.Tensor, weight: Count) -> torch.Tensor:
    """Like ``_fields_on_host``. The last field is 0 if the host knows ``weight``."""
    number = number.reshape(())
    weight = weight.to(number.device) if isinstance(weight, torch.Tensor) else weight
    fields = number.new_zeros(4, dtype=torch.float64)
    if number.is_floating_point():
        values = {2: number}
    else:
        values = {0: number.long() >> _DIGIT_BITS, 1: number.long() & (_BASE - 1)}
    for index, value in values.items():
        if isinstance(weight, torch.Tensor):
            fields[index].addcmul_(value.masked_fill(weight == 0, 0), weight)
        elif weight:
            fields[index].add_(value, alpha=weight)
    if isinstance(weight, torch.Tensor):
        fields[3].copy_(weight)
    return fields


def _allreduce(batch: BatchResults, tensor: torch.Tensor) -> torch.Tensor:
    return allreduce_(tensor, name=batch.operation, op=Sum, process_set=batch.process_set)


def _with_gradient(
    batch: BatchResults, result: torch.Tensor, value: torch.Tensor, weight: Count, terms: Count
) -> torch.Tensor:
    def select(gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        if not batch.is_mean:
            return gradients
        wide = gradients[0].to(_at_least_float32(gradients[0].dtype))
        if isinstance(weight, torch.Tensor) or isinstance(terms, torch.Tensor):
            return [_times(wide / terms, weight)]
        return [_times(wide, weight and weight / terms)]

    assert batch.attach is not None
    ignore_if_empty(value, weight)  # a repeated sample may have no terms either
    return batch.attach([result], [value], select)[0]


def _explained(
    error: MismatchError, batch: BatchResults, number: torch.Tensor | int, count: Any
) -> MismatchError:
    """Returns an error that describes the script's values instead of those that were sent."""
    own = "a single number"
    if isinstance(number, torch.Tensor) and not _is_single(number):
        own = f"{number.dtype} of shape {list(number.shape)} on {number.device.type}"
        own += "" if count is None else " with a count"
    if (difference := batch.first_difference(own)) is None:
        return error
    ranks, first, other = difference
    return MismatchError(
        f"{batch.call}: value is {first} on rank {ranks[0]}, but {other} on rank {ranks[1]}. Pass "
        "a single number on all ranks, or the same shape and dtype",
        reason=error.reason,
        ranks=ranks,
    )
