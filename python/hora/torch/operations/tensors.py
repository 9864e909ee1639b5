"""Checks which tensors are supported, and converts dense ones to the engine's layout.

Only ``_core.can_read`` decides whether the engine can use a tensor without conversion.
"""

from __future__ import annotations

import ctypes

import torch
from torch.nn.parameter import is_lazy
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from hora.errors import UsageError

__all__ = ["MOVABLE", "PLAIN_TYPES", "REDUCIBLE", "check_tensor", "dense", "may_overlap"]


def _dtypes(*names: str) -> frozenset[torch.dtype]:
    """Returns the named dtypes that exist in this version of PyTorch."""
    found = (getattr(torch, name, None) for name in names)
    return frozenset(dtype for dtype in found if isinstance(dtype, torch.dtype))


# Some operators reject some dtypes: booleans have no average, and complex numbers have no order.
REDUCIBLE = _dtypes(
    "uint8", "int8", "uint16", "int16", "uint32", "int32", "uint64", "int64",
    "float16", "bfloat16", "float32", "float64",
    "float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz",
    "bool", "complex64", "complex128",
)  # fmt: skip
MOVABLE = REDUCIBLE | _dtypes("float8_e8m0fnu", "complex32")

# The engine does not read subclasses of these, whose memory may not hold their values.
PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)


def check_tensor(tensor: object, what: str, dtypes: frozenset[torch.dtype]) -> None:
    """Raises ``UsageError``, prefixed with ``what``, unless collectives support the tensor."""
    if not isinstance(tensor, torch.Tensor):
        raise UsageError(f"{what}: expected a torch.Tensor, got {type(tensor).__name__}")
    if is_lazy(tensor):
        raise UsageError(f"{what}: a lazy parameter has no memory yet; run one forward pass first")
    if type(tensor) not in PLAIN_TYPES and _is_wrapper_subclass(tensor):
        raise UsageError(
            f"{what}: tensors of class {type(tensor).__name__} have no memory of their own; pass "
            "the underlying tensor (tensor.to_local() of a DTensor) or tensor.dequantize()"
        )
    if tensor.is_quantized:
        raise UsageError(f"{what}: quantized tensors are not supported; pass tensor.int_repr()")
    if tensor.is_nested:
        raise UsageError(
            f"{what}: nested tensors are not supported; pass the parts of tensor.unbind()"
        )
    if tensor.layout is not torch.strided:
        raise UsageError(
            f"{what}: tensors of layout {tensor.layout} are not supported; pass tensor.to_dense()"
        )
    if not (tensor.is_cpu or tensor.is_cuda):
        raise UsageError(
            f"{what}: tensors on {tensor.device} are not supported, only CPU and CUDA tensors; "
            "pass tensor.cpu()"
        )
    if tensor.dtype not in dtypes:
        names = sorted(str(dtype).removeprefix("torch.") for dtype in dtypes)
        raise UsageError(f"{what}: {tensor.dtype} is not supported; use one of {', '.join(names)}")


def has_own_memory(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor is a strided view of one storage."""
    is_wrapper = type(tensor) not in PLAIN_TYPES and _is_wrapper_subclass(tensor)
    return tensor.layout is torch.strided and not (is_wrapper or tensor.is_nested)


def _is_wrapper_subclass(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor only wraps other tensors, as DTensor and torchao's types do."""
    if is_traceable_wrapper_subclass(tensor):
        return True
    with torch._C.DisableTorchFunctionSubclass():
        try:
            return tensor.layout is torch.strided and tensor.numel() > 0 and tensor.data_ptr() == 0
        except RuntimeError:
            return True


def dense(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the values as a detached, row-major ``torch.Tensor``. Copies only if necessary."""
    with torch._C.DisableTorchFunctionSubclass():
        return tensor.detach().resolve_conj().resolve_neg().contiguous()


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a flat view of the memory of a tensor that has neither gaps nor overlaps."""
    return tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def may_overlap(tensor: torch.Tensor) -> bool:
    """Returns whether two elements could share memory, as in an expanded tensor.

    The result is exact for views made by slicing, transposing and expanding. Some interleaved
    ``as_strided`` views are false positives.
    """
    extent = 0  # offset of the last element
    axes = zip(tensor.stride(), tensor.shape, strict=True)
    for stride, dim in sorted(axes) if tensor.numel() else ():
        if dim == 1:
            continue
        if stride <= extent:
            return True
        extent += stride * (dim - 1)
    return False


def _read_use_count(address: int) -> int:
    """Returns the reference count of a ``c10::StorageImpl``, which follows its vtable pointer."""
    return ctypes.c_uint32.from_address(address + ctypes.sizeof(ctypes.c_void_p)).value


# PyTorch 2.6 defines this function only in its CUDA builds.
storage_use_count = getattr(torch._C, "_storage_Use_Count", _read_use_count)


def has_aliases(tensor: torch.Tensor) -> bool:
    """Returns whether another tensor has the same storage."""
    storage = tensor.untyped_storage()  # holds one reference
    return bool(storage_use_count(storage._cdata) > 2)


def is_movable(tensor: torch.Tensor, *, is_loaded: bool = False) -> bool:
    """Returns whether the script could not tell if the tensor got another storage.

    A storage that cannot be resized may belong to a NumPy array, for example, unless it
    ``is_loaded`` from a checkpoint.
    """
    storage = tensor.untyped_storage()
    return (is_loaded or storage.resizable()) and not (storage.is_shared() or has_aliases(tensor))


def gradient_dtype(parameter: torch.Tensor) -> torch.dtype:
    """Returns the dtype of a parameter's gradient, which ``grad_dtype`` can override."""
    return getattr(parameter, "grad_dtype", None) or parameter.dtype
