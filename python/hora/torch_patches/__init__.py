"""Every change that hora makes to PyTorch's functions, classes and operators.

Each module documents the reason for its patch and the PyTorch versions that need it, and has a row
in docs/concepts/patches.md. A patch receives hora's classes and functions as arguments or imports
them on first use, so importing this package does not load the engine.
"""
