"""Strategies other than plain gradient allreduce."""

from hora._internal.lazy_import import on_demand

__getattr__ = on_demand(__name__, {})
