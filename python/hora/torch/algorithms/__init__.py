"""Ways to learn from other ranks that exchange parameters instead of gradients."""

from hora.on_demand import on_demand

__getattr__ = on_demand(__name__, {})
