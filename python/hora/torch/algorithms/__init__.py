"""Ways to learn from other ranks that exchange parameters instead of gradients."""

from hora._internal.lazy_import import on_demand

__getattr__ = on_demand(__name__, {})
