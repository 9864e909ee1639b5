"""Collective operations on PyTorch tensors. The package itself exports the allreduce family."""

from hora._internal.lazy_import import lazy_getattr
from hora.torch.operations.allreduces import *  # noqa: F403
from hora.torch.operations.allreduces import __all__ as __all__

__getattr__ = lazy_getattr(__name__, {})
