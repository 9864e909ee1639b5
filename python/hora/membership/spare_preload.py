"""Decides which modules a spare process may import before it replaces this rank."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

# These take seconds to import and do not depend on the rank.
_SLOW_MODULES = ("torch", "torch._dynamo", "hora.torch")
# Variables with these prefixes are read once, when torch is imported.
_IMPORT_TIME_PREFIXES = ("OMP_", "GOMP_", "MKL_", "OPENBLAS_", "PYTORCH_", "TORCH_")
# The same for the libraries on top of torch, whose import may also initialize CUDA.
_LIBRARY_PREFIXES = ("CUDA_", "HF_", "HUGGINGFACE_", "TRANSFORMERS_", "TORCH")
# Imports set these themselves, and PyTorch reads them later.
_IGNORED = ("PYTORCH_NVML_BASED_CUDA_CHECK=", "TORCHINDUCTOR_CACHE_DIR=")


def preloadable_modules(libraries: Sequence[str] = ()) -> str | None:
    """Returns the modules that a spare may import, comma-separated, or None if no spare can work.

    A spare relies on ``sitecustomize``. It also imports torch before the script runs, so variables
    that the script sets for torch would have no effect. For the same reason, the result may lack
    the ``libraries``.
    """
    if sys.flags.ignore_environment or sys.flags.no_site:
        return None
    initial = set(os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0"))
    current = {f"{name}={value}" for name, value in os.environ.items()}
    changed = [variable for variable in initial ^ current if not variable.startswith(_IGNORED)]
    if any(variable.startswith(_IMPORT_TIME_PREFIXES) for variable in changed):
        return None
    modules = [name for name in _SLOW_MODULES if name in sys.modules]
    if not any(variable.startswith(_LIBRARY_PREFIXES) for variable in changed):
        modules += libraries
    return ",".join(dict.fromkeys(modules))
