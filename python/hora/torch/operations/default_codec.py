"""The codec of ``horarun --compress``, for programs that select none themselves."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Literal

import torch
from torch.nn.parameter import is_lazy

from hora import codecs
from hora.codecs import Codec
from hora.config.compress_report import report
from hora.config.env_vars import CODEC_NAMES, COMPRESS, checked_value

_CODECS = {
    name.lower(): getattr(codecs, name) for name in codecs.__all__ if name.lower() in CODEC_NAMES
}


def default_codec() -> Codec | Literal["auto"] | None:
    """Returns the value of ``HORA_COMPRESS``. Raises ``UsageError`` if it is invalid."""
    if not (value := os.environ.get(COMPRESS, "").strip()):
        return None
    name = checked_value(COMPRESS, {COMPRESS: value})
    return None if name == "none" else "auto" if name == "auto" else _CODECS[name]()


def dtype_obstacle(parameters: Iterable[torch.Tensor]) -> str:
    """Returns why no codec accepts the gradients of ``parameters``, or ""."""
    parameters = list(parameters)
    dtypes = {each.dtype for each in parameters if each.requires_grad}
    if others := sorted(map(str, dtypes - {torch.float16, torch.bfloat16, torch.float32})):
        return f"it has parameters of {others[0]}"
    if not any(is_lazy(each) or Codec().takes(each) for each in parameters):
        return f"it has no matrix with at least {Codec.min_numel} elements"
    return ""


def report_compression(subject: str, codec: Codec | None, obstacle: str = "") -> None:
    """Prints which codec the gradients of ``subject`` use, or else the ``obstacle``."""
    outcome = f"use {type(codec).__name__} between hosts" if codec else "are not compressed"
    cause = f", because {obstacle}" if obstacle else ""
    report(f"the gradients of {subject} {outcome}{cause}")
