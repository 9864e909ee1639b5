"""The ``torch.distributed`` backend for PyTorch 2.11 to 2.15, which lack ``dist.BackendBase``.

hora replaces the whole ``ProcessGroup`` there, and ``patches`` repairs the parts of PyTorch that
expect a C++ backend. Delete this package once the backend requires PyTorch 2.16. A search for
"legacy" finds the few places that select it.
"""
