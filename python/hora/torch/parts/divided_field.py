"""A field of a batch that has the shape of the whole batch, but only this rank's rows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import torch
from torch.utils._pytree import tree_leaves

from hora.errors import UsageError
from hora.torch_patches.dynamo import never_compile


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_METADATA = _names(
    """shape size ndim dim ndimension len numel nelement stride storage_offset is_contiguous dtype
    element_size itemsize nbytes is_floating_point is_complex is_signed device get_device layout
    is_cpu is_cuda is_meta is_mps is_xpu is_sparse is_sparse_csr is_nested is_quantized is_mkldnn
    names requires_grad grad grad_fn is_leaf is_inference version base dir"""
)
# These functions return no tensor, and concern the memory.
_OF_MEMORY = _names("is_pinned is_shared record_stream")
# These functions read only the dtype and the device of a further tensor.
_LIKE_ANOTHER = _names("to type_as")
# These methods read only the dtype and the device of the field, and return an ordinary tensor.
_FACTORIES = _names("new new_tensor new_empty new_empty_strided new_zeros new_ones new_full")
_CONVERSIONS = _LIKE_ANOTHER | _names(
    """type cpu cuda pin_memory contiguous clone detach data alias float double half bfloat16 long
    int short char byte bool as_tensor"""
)
_ARITHMETIC = _names(
    """add radd iadd sub rsub isub subtract mul rmul imul multiply div rdiv idiv divide truediv
    rtruediv itruediv true_divide floordiv rfloordiv ifloordiv floor_divide mod rmod imod remainder
    pow rpow ipow neg negative clamp clamp_min clamp_max clip eq ne lt le gt ge"""
)
_PERMUTATIONS = _names("permute transpose movedim moveaxis swapaxes swapdims")
_RESHAPES = _names("view reshape flatten unflatten squeeze unsqueeze")


class DividedField(torch.Tensor):
    """Supports the operations that need only a rank's own rows, and raises for all others.

    The rank's rows are those of ``equal_sizes``. A rank without rows has the batch's first row.

    Attributes:
        own_rows: This rank's rows.
        field_name: The item of ``divided`` that names the field.
        history: Identifies the batch, the field and the operations, which all ranks must share.
        ranks: The number of ranks among which the rows are divided.
        exists: Whether the process has created a field, so that a call may get one.
    """

    own_rows: torch.Tensor
    field_name: Any
    history: tuple[Any, ...]
    ranks: int
    exists: ClassVar[bool] = False

    @staticmethod
    def __new__(  # noqa: D102
        cls: Any, rows: torch.Tensor, total: int, *, name: Any, history: tuple[Any, ...], ranks: int
    ) -> Any:
        shape = total, *rows.shape[1:]
        self = cls._make_wrapper_subclass(cls, shape, dtype=rows.dtype, device=rows.device)
        self.own_rows, self.field_name, self.history, self.ranks = rows, name, history, ranks
        DividedField.exists = True
        return self

    def __repr__(self) -> str:  # type: ignore[override]
        return f"DividedField(shape={list(self.shape)}, dtype={self.dtype}, device='{self.device}')"

    def __format__(self, spec: str) -> str:
        return format(repr(self), spec)

    @classmethod
    @never_compile
    def __torch_function__(
        cls, function: Any, _types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name = function.__name__
        if name in ("__get__", "__set__"):
            name = ("setting " if name == "__set__" else "") + function.__self__.__name__
        kind = name.partition(".")[0].strip("_")  # the same for div, div_ and div.Scalar
        kwargs = kwargs or {}
        if kind in _METADATA and name != "requires_grad_":
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs)
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        field = next(each for each in tensors if isinstance(each, cls))
        is_first = bool(args) and args[0] is field

        def apply(rows: torch.Tensor) -> Any:
            return function(*(rows if each is field else each for each in args), **kwargs)

        if kind in _LIKE_ANOTHER and not is_first:
            return apply(field.own_rows)
        if kind in _FACTORIES and is_first and sum(isinstance(x, cls) for x in tensors) == 1:
            return apply(field.own_rows)
        is_argument = any(each is field for each in args)
        if is_argument and (len(tensors) == 1 or kind in _LIKE_ANOTHER):
            others = [each for each in (*args, *kwargs.values()) if each is not field]
            result = field._run_on_rows(name, kind, apply, others)
            if result is not NotImplemented:
                return result
        raise UsageError(
            f"parallel_loader: {name} needs all rows of the field {field.field_name!r}, but each "
            "rank has only its own, because divided names that field. Move the operation into a "
            "divided call, or remove the field from divided"
        )

    # C++ callers, such as torch.autograd.Variable, bypass __torch_function__.
    __torch_dispatch__ = __torch_function__  # type: ignore[assignment]

    def _run_on_rows(
        self, name: str, kind: str, apply: Callable[..., Any], others: list[Any]
    ) -> Any:
        """Returns the result of an operation, or NotImplemented if it needs other rows."""
        rows, history = self.own_rows, self.history
        result: Any = NotImplemented
        if kind in _CONVERSIONS or kind in _OF_MEMORY:
            result = apply(rows)
        elif kind in _ARITHMETIC:
            result, history = apply(rows), (*history, kind, *others)
        elif name in _PERMUTATIONS:
            only_rows_empty = torch.empty((0, *[1] * (rows.ndim - 1)), device="meta")
            if not len(apply(only_rows_empty)):
                result = apply(rows)
        elif name in _RESHAPES:
            whole = apply(torch.empty(self.shape, dtype=self.dtype, device="meta"))
            if whole.shape[:1] == self.shape[:1] and whole.dtype == self.dtype:
                result = rows.reshape(len(rows), *whole.shape[1:])
        if result is rows:
            self.history = history
            return self
        if not isinstance(result, torch.Tensor):
            return result
        return DividedField(
            result, len(self), name=self.field_name, history=history, ranks=self.ranks
        )
