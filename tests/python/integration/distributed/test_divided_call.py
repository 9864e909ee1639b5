"""``data_parallel`` averages only the gradients that DDP and FSDP2 leave local."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.jobs import launched

pytest.importorskip("torch")
pytestmark = [pytest.mark.cpu_bound, pytest.mark.torch_version]


def test_ddp_and_fsdp2_inside_a_call():
    program = Path(__file__).with_name("divided_call_program.py")
    result = launched.run_forked(["-np", "2", "--no-prefix"], [program])
    assert result.stdout.split() == ["equal"] * 2
