"""The framework-independent code below ``hora.runtime`` and ``hora.process_sets``."""
