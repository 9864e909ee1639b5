"""A GAN as tutorials write it. With "hora", it takes only the usual steps of a Horovod script.

Usage: digits_gan.py FOLDER hora|plain
"""

import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

folder = Path(sys.argv[1])
is_distributed = sys.argv[2] == "hora"
if is_distributed:
    import hora.torch as hvd

    hvd.init()

torch.set_default_dtype(torch.float64)  # a GAN amplifies the rounding errors of float32
torch.manual_seed(0)
images = torch.load(folder / "digits.pt")
dataset = TensorDataset(images, torch.randn(len(images), 16))  # each image has its own noise
generator = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64), nn.Sigmoid())
discriminator = nn.Sequential(nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, 1))
g_optimizer = torch.optim.Adam(generator.parameters(), lr=2e-3, betas=(0.5, 0.999))
d_optimizer = torch.optim.Adam(discriminator.parameters(), lr=2e-3, betas=(0.5, 0.999))
loader = DataLoader(dataset, batch_size=64)
if is_distributed:
    g_optimizer = hvd.DistributedOptimizer(g_optimizer, generator.named_parameters())
    d_optimizer = hvd.DistributedOptimizer(d_optimizer, discriminator.named_parameters())
    loader = hvd.DistributedDataLoader(dataset, batch_size=64 // hvd.size(), shuffle=False)
    hvd.broadcast_parameters(generator, root_rank=0)
    hvd.broadcast_parameters(discriminator, root_rank=0)

criterion = nn.BCEWithLogitsLoss()
for _ in range(5):
    for real, noise in loader:
        ones = torch.ones(len(real), 1)
        discriminator.zero_grad()
        criterion(discriminator(real), ones).backward()
        fake = generator(noise)
        criterion(discriminator(fake.detach()), 0 * ones).backward()
        d_optimizer.step()
        generator.zero_grad()
        criterion(discriminator(fake), ones).backward()
        g_optimizer.step()

name = hvd.rank() if is_distributed else "plain"
weights = nn.Sequential(generator, discriminator).state_dict()
torch.save((weights, generator(dataset.tensors[1]).detach()), folder / f"{name}.pt")
