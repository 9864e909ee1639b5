"""``data_parallel`` beside DDP and FSDP2, and the errors that end a job."""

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


SETUP = """
import hora.torch as hvd
import torch
hvd.init()
hvd.set_seed(0)
model, inputs = torch.nn.Linear(2, 2), torch.ones(4, 2)
"""
FAILING_DDP = """
from hora.torch.divided.gradients import failed_passes
failed_passes._OTHER_GROUP_TIMEOUT_S = 0.1
torch.distributed.init_process_group("hora")
outputs = hvd.data_parallel(torch.nn.parallel.DistributedDataParallel(model))(inputs)
if hvd.rank() == 1:
    outputs.register_hook(lambda _: 1 / 0)
outputs.sum().backward()
"""
GRAD_ON_ONE_RANK = """
loss = hvd.data_parallel(model)(inputs).sum()
torch.autograd.grad(loss, model.weight) if hvd.rank() else hvd.barrier()
"""


def failing_output(folder, script, **variables):
    (folder / "script.py").write_text(SETUP + script)
    result = launched.run_forked(["-np", "2"], [folder / "script.py"], check=False, env=variables)
    assert result.exit_code == 1
    return result.stdout


def test_error_on_one_rank_ends_the_job_while_the_others_wait_in_ddp(tmp_path):
    assert "ZeroDivisionError" in failing_output(tmp_path, FAILING_DDP)


def test_stall_of_a_gradient_on_one_rank_names_the_remedy(tmp_path):
    output = failing_output(tmp_path, GRAD_ON_ONE_RANK, HORA_STALL_ABORT_SECONDS="5")
    assert "model.module" in output
