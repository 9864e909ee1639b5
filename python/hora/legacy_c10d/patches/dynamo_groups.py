"""Wraps ``ProcessGroupVariable.is_process_group``, so that Dynamo accepts a subclass.

Reason: Dynamo compares the exact type of a group.
PyTorch versions: 2.11.
"""

from __future__ import annotations

import functools
import importlib

import torch


def register_group_class(cls: type) -> None:
    """Makes Dynamo recognize instances of ``cls`` as process groups."""
    if torch.__version__ >= "2.12":
        return
    variable = importlib.import_module("torch._dynamo.variables.distributed").ProcessGroupVariable
    is_builtin = variable.is_process_group

    @functools.wraps(is_builtin)
    def is_process_group(value: object) -> bool:
        return isinstance(value, cls) or is_builtin(value)

    variable.is_process_group = staticmethod(is_process_group)
