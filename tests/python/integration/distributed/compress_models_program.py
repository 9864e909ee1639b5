"""Creates models to which ``HORA_COMPRESS`` applies, and models to which it does not."""

import copy
import os

import hora.torch as hvd
import torch
import torch.distributed as dist
from hora.torch.distributed import compress_gradients
from linear_model import gradient, loss_of, new_model
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP

dist.init_process_group("gloo")
os.environ["HORA_REPLACE_GLOO"] = "0"
exact = gradient(DDP(new_model(), process_group=dist.new_group(backend="gloo")))

explicit = DDP(new_model())
compress_gradients(explicit, hvd.Int8())
compressed = gradient(explicit)
assert not torch.equal(compressed, exact)
assert torch.equal(gradient(DDP(new_model())), compressed)

copy.deepcopy(explicit)
wide = DDP(new_model().double())
wide(torch.ones(256).double()).sum().backward()
gradient(DDP(torch.nn.Linear(256, 2)))
gradient(copy.deepcopy(DDP(new_model())))

# After an overflow, a scaler lowers the scale to which the residuals refer.
scaled = DDP(new_model())
for factor in (1e6, float("inf"), 1):
    scaled.zero_grad()
    (loss_of(scaled) * factor).backward()
assert torch.equal(scaled.module.weight.grad, compressed)

with_hook = DDP(new_model())
if dist.get_rank() == 0:
    loss_of(with_hook)
with_hook.register_comm_hook(None, allreduce_hook)
assert torch.equal(gradient(with_hook), exact)

uneven = DDP(new_model())
with uneven.join():
    if dist.get_rank() == 0:
        gradient(uneven)
try:
    uneven.join(divide_by_initial_world_size=False)
except hvd.UsageError as error:
    print(error)


def reduced_by_optimizer(**options):
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters())
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    loss_of(model).backward()
    optimizer.step()
    return model.weight.grad


hvd.init()
default = reduced_by_optimizer(compression=hvd.Compression.none)
assert not torch.equal(default, exact)
assert torch.equal(default, reduced_by_optimizer(compression=hvd.Int8()))
reduced_by_optimizer(op=hvd.Adasum)

os.environ["HORA_COMPRESS"] = "auto"
hvd.shutdown()
gradient(DDP(new_model()))
