"""The changes that hora makes to PyTorch. Those for old releases are in ``hora.legacy_c10d``.

Each module documents the reason for its patch and the PyTorch versions that need it, and has a row
in docs/concepts/patches.md. A patch receives hora's classes and functions as arguments or imports
them on first use, so importing this package does not load the engine.

A replacement keeps the parameter names of its original, including ``self``. Callers may use them as
keywords, and PyTorch's profiler reads local variables by name.
"""
