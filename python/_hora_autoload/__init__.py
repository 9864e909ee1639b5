"""The entry point that PyTorch loads on ``import torch``.

It is outside the package ``hora``, because a program may have its own module of that name.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import os
import sys


def register() -> None:
    """Connects hora to ``torch.distributed``. Never raises, so that ``import torch`` succeeds."""
    try:
        _check_package()
        importlib.import_module("hora.c10d_backend").register()
    except Exception as error:
        is_wanted = os.environ.get("HORA_REPLACE_GLOO", "0") not in ("", "0")
        if (is_wanted or "HORA_LAUNCHER" in os.environ) and os.environ.get("RANK", "0") == "0":
            with contextlib.suppress(Exception):  # the program may have closed stderr
                sys.stderr.write(f"hora: torch.distributed cannot use hora: {error}\n")


def _check_package() -> None:
    """Raises ImportError if "hora" names another module. Does not run that module."""
    spec = importlib.util.find_spec("hora")
    if spec is None:
        raise ImportError("the package hora is missing. Install it again")
    folders = spec.submodule_search_locations or ()
    if not any(os.path.isdir(os.path.join(folder, "torch_patches")) for folder in folders):
        raise ImportError(f"{spec.origin} hides the package hora. Rename it")
