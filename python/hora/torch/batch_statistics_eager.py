"""``sync_normalize`` with a graph break, for ``SyncBatchNorm`` under ``torch.compile``.

Imported only while compiling: ``torch.compiler.disable`` imports Dynamo, which takes about 1 s.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from hora.torch import batch_statistics

_disable: Callable[..., Callable[..., Any]] = torch.compiler.disable
# Tracing the function would require gradients for the collectives inside it.
sync_normalize = _disable(batch_statistics.sync_normalize)
