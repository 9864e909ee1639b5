"""HORA_CHECK_TENSORS: a script that touches a tensor under way is told so, and goes on."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.unhurried

# What rank 1 does while the sum of x is under way, and what it is told.
MISTAKES = {
    "x.resize_(1 << 22)": "allreduce 'x' on rank 1: its tensor was resized or got other memory",
    "x.set_(torch.ones(1 << 20))": "was resized or got other memory",
    "x.untyped_storage().resize_(0)": "was resized or got other memory",
    "x.numpy()[5] = 7": "allreduce 'x' on rank 1: its tensor was changed meanwhile",
    "hvd.allgather_async(x[9:], name='y')": "shares memory with allreduce 'x'",
}
PROGRAM = """
import json, sys, warnings
import hora.torch as hvd, torch
hvd.init()
told = {}
for mistake in sys.argv[1:]:
    x = torch.ones(1 << 20)
    handle = hvd.allreduce_async_(x, name="x", op=hvd.Sum)
    for line in (mistake * hvd.rank(), "assert handle.wait() is x and x.eq(2).all()"):
        try:
            exec(line)
        except hvd.UsageError as error:
            told[mistake] = str(error)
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
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()), model.named_parameters())
with warnings.catch_warnings(record=True) as caught:
    model(torch.tensor([4.0, torch.inf] if hvd.rank() else [2.0, 0.0])).backward()
    optimizer.step()
assert model.weight.grad.tolist() == [[3.0, torch.inf]]
if hvd.rank() == 1:
    print(json.dumps(told | {"warnings": [str(one.message) for one in caught]}))
else:
    assert not told and not caught
"""


@pytest.fixture(scope="module")
def told():
    horarun = sys.executable, "-m", "hora.launch", "-np", "2", "--no-prefix"
    words = *horarun, "-x", "HORA_CHECK_TENSORS=1", sys.executable, "-c", PROGRAM, *MISTAKES
    return json.loads(subprocess.check_output(words, timeout=300))


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_named(told, mistake):
    assert MISTAKES[mistake] in told[mistake]


def test_an_infinity_is_named_with_rank_tensor_and_index(told):
    (warning,) = told["warnings"]
    assert warning.endswith("weight': rank 1 brings inf at index [0, 1]")
