"""With wrap_optimizer, random loops on GPUs equal one process."""

from __future__ import annotations

import torch
from support.training import wrapped_loops
from support.training.training_loops import COUNT


def test_random_loops_equal_one_process(hvd):
    with torch.device("cuda"):
        wrapped_loops.check_seeds(COUNT // 40)
