"""The reason and the ranks of an error reach Python on every rank that raises it."""

import pickle
from pathlib import Path

import pytest
from hora.errors import ErrorReason, StallError
from support.jobs import launched

pytest.importorskip("torch")
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.torch_version]

_HOROVOD_API = """
import os, pytest, torch
import hora.torch as hvd
from hora.errors import ErrorReason, MismatchError, StallError
hvd.init()

with pytest.raises(MismatchError) as mismatch:
    hvd.allreduce(torch.ones(1 + hvd.rank() % 2), name="shape")
assert (mismatch.value.reason, mismatch.value.ranks) == (ErrorReason.SHAPE_MISMATCH, (0, 1, 2, 3))

with pytest.raises(StallError, match="ranks 1, 3 never submitted") as stall:
    if hvd.rank() % 2 == 0:
        hvd.allreduce(torch.ones(1), name="late")
    else:  # Waits for the abort, without an operation that could stall by itself.
        from hora import _core
        _core.receive(torch.ones(1), 0, 0, 0).wait(100)
assert (stall.value.reason, stall.value.ranks) == (ErrorReason.NEVER_SUBMITTED, (1, 3))
assert stall.value.late_rank == 1
"""

_SUBGROUP = Path(__file__).with_name("subgroup_errors_program.py").read_text()

_WRAPPED_ERRORS = """
import os, pytest, torch
import torch.distributed as dist
import hora.torch as hvd
import hora.torch.operations.custom_ops
from hora.membership.root_cause import classify_error
hvd.init()
dist.init_process_group("hora")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
loss = model(torch.ones(1)).sum()
if hvd.rank() == 1:
    dist.recv(torch.ones(1), 0)  # an earlier exit could fail the constructor on rank 0
    os._exit(0)
dist.send(torch.ones(1), 1)

def call_operator():
    torch.ops.hora.allreduce(torch.ones(1), "x", int(hvd.Sum), 1.0, 1.0, 0)

for call in (call_operator, call_operator, loss.backward):  # the engine has failed after the first
    with pytest.raises(RuntimeError) as raised:
        call()
    failure = classify_error(raised.value, 0)
    assert (failure.is_secondary, failure.ranks) == (True, (1,)), raised.value
assert not classify_error(RuntimeError("the loss is NaN"), 0).is_secondary
"""


def run_on_ranks(ranks, script, **environ):
    """Runs the script and asserts that every rank passes its own assertions."""
    launched.run_forked(["-np", ranks], ["-c", script], env=environ, timeout_s=300)


def test_lost_rank_is_recognized_in_the_errors_of_ddp_and_of_custom_operators():
    run_on_ranks(2, _WRAPPED_ERRORS)


def test_stall_and_mismatch_carry_all_their_ranks():
    run_on_ranks(4, _HOROVOD_API, HORA_STALL_ABORT_SECONDS="5")


def test_errors_of_a_torch_distributed_subgroup_use_global_ranks():
    run_on_ranks(3, _SUBGROUP)


def test_attributes_do_not_depend_on_the_message_and_survive_pickling():
    error = StallError("any text", reason=ErrorReason.NEVER_SUBMITTED, ranks=[3, 1])
    copy = pickle.loads(pickle.dumps(error))
    assert (str(copy), copy.reason, copy.ranks) == ("any text", ErrorReason.NEVER_SUBMITTED, (1, 3))
    assert copy.late_rank == 1
    assert StallError("rank 2 never submitted x").late_rank is None
