"""Rank 1 runs each argument as a statement while an allreduce of ``x`` is in flight.

It prints the errors and the warnings as JSON.
"""

import json
import sys
import warnings

import hora.torch as hvd
import torch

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
    (handle := hvd.allreduce_async_(x[hvd.rank() :])).wait()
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
