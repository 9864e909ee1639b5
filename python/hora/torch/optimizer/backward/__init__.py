"""The layer that ends each backward pass with a reduction, for ``wrap_optimizer``."""
