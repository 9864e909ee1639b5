"""HORA_CHECK_TENSORS: modifying a tensor in flight raises an error, and the job continues."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.cpu_bound

# What rank 1 does while the allreduce of x is in flight, and the expected error.
MISTAKES = {
    "x.resize_(1 << 22)": "allreduce 'x' on rank 1: its tensor was resized or reallocated",
    "x.set_(torch.ones(1 << 20))": "was resized or reallocated",
    "x.untyped_storage().resize_(0)": "was resized or reallocated",
    "x.numpy()[5] = 7": "allreduce 'x' on rank 1: its tensor was modified during the operation",
    "hvd.allgather_async(x[9:], name='y')": "shares memory with allreduce 'x'",
}
PROGRAM = """
import json, sys, warnings
import hora.torch as hvd, torch
hvd.init()
errors = {}
for mistake in sys.argv[1:]:
    x = torch.ones(1 << 20)
    handle = hvd.allreduce_async_(x, name="x", op=hvd.Sum)
    for line in (mistake * hvd.rank(), "assert handle.wait() is x and x.eq(2).all()"):
        try:
            exec(line)
        except hvd.UsageError as error:
            errors[mistake] = str(error)
hvd.broadcast_parameters({"a": (x := torch.full((9,), hvd.rank())), "tied": x.detach()}, 1)
handle = hvd.allreduce_async_(x, op=hvd.Sum)
while not hvd.poll(handle):
    pass
assert x.eq(2).all()
try:
    (handle := hvd.allreduce_async_(x[hvd.rank():])).wait()
except hvd.MismatchError:
    hvd.allreduce_(x)
model = torch.nn.Linear(2, 1)
hvd.broadcast_parameters(model, 0)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()), model.named_parameters())
with warnings.catch_warnings(record=True) as caught:
    model(torch.tensor([4.0, torch.inf] if hvd.rank() else [2.0, 0.0])).backward()
    optimizer.step()
assert model.weight.grad.tolist() == [[3.0, torch.inf]]
if hvd.rank() == 1:
    print(json.dumps(errors | {"warnings": [str(w.message) for w in caught]}))
else:
    assert not errors and not caught
"""


@pytest.fixture(scope="module")
def errors():
    horarun = sys.executable, "-m", "hora.launch", "-np", "2", "--no-prefix"
    argv = *horarun, "-x", "HORA_CHECK_TENSORS=1", sys.executable, "-c", PROGRAM, *MISTAKES
    return json.loads(subprocess.check_output(argv, timeout=300))


@pytest.mark.parametrize("mistake", MISTAKES)
def test_modifying_a_tensor_in_flight_is_reported(errors, mistake):
    assert MISTAKES[mistake] in errors[mistake]


def test_infinity_warning_names_rank_tensor_and_index(errors):
    (warning,) = errors["warnings"]
    assert warning.endswith("weight': rank 1 contributes inf at index [0, 1]")
