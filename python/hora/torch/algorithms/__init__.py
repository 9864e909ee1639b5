"""Strategies other than plain gradient allreduce."""

from hora._internal.lazy_import import lazy_getattr

__getattr__ = lazy_getattr(__name__, {})
