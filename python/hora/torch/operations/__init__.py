"""Collective operations on PyTorch tensors. The package itself exports the allreduce family."""

from hora._internal.lazy_import import lazy_getattr
from hora.torch.operations.allreduces import (
    Adasum,
    Average,
    Max,
    Min,
    Product,
    Sum,
    allreduce,
    allreduce_,
    allreduce_async,
    allreduce_async_,
)

__all__ = [
    "Adasum",
    "Average",
    "Max",
    "Min",
    "Product",
    "Sum",
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
]
__getattr__ = lazy_getattr(__name__, {})
