"""Training scripts for the tests of ``hora verify``, each as a diff from original to conversion."""

from __future__ import annotations

from pathlib import Path

_START = """\
 import random, sys
 import numpy, torch
 from torch import nn
 from torch.nn import functional as F
 from torch.utils.data import DataLoader, TensorDataset
+import hora.torch as hvd
+hvd.init()
+hvd.set_seed(0)
"""

CLASSIFIER = f"""{_START}\
 data = TensorDataset(torch.randn(42, 8), torch.randint(0, 3, (42,)))
 model = nn.Sequential(nn.Linear(8, 9), nn.BatchNorm1d(9), nn.Tanh(), nn.Dropout(), nn.Linear(9, 3))
 optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
 loader = DataLoader(data, 16, shuffle=True)
+optimizer = hvd.wrap_optimizer(optimizer, model)
+loader = hvd.wrap_loader(loader, optimizer)
 for epoch in range(2):
     for inputs, labels in loader:
         optimizer.zero_grad()
         outputs = model(inputs)
+        outputs, labels = loader.gather(outputs, labels, with_grad=True)
         loss = F.cross_entropy(outputs, labels, reduction="sum")
         loss.backward()
         optimizer.step()
-torch.save(model.state_dict(), "model.pt")
+hvd.save_on_primary(model.state_dict(), "model.pt")
"""

# It imports a sibling, and expects the arguments: --steps 4 -np 7 -- --original
APPLICATION = f"""{_START}\
 import os, tempfile
 from sibling import HIDDEN
 class Augmented(torch.utils.data.Dataset):
     def __init__(self):
         self.rows, self.unseeded = torch.randn(52, 8), numpy.random.default_rng()
     def __len__(self):
         return len(self.rows)
     def __getitem__(self, index):
         shift = random.random() + numpy.random.rand() + self.unseeded.normal()
         return F.dropout(self.rows[index] + torch.randn(8)) + shift, index % 3
 class Batches:
     def __len__(self):
         return 4
     def __iter__(self):
         order, batch = random.sample(range(52), 52), []
         for start in range(0, 52, 14):
             batch[:] = order[start : start + 14]
             yield batch
 def collate(samples):
     inputs, labels = torch.utils.data.default_collate(samples)
     return inputs * random.uniform(1, 2) + torch.rand(inputs.shape), labels
 def main():
     assert sys.argv[1:] == ["--steps", "4", "-np", "7", "--", "--original"], sys.argv
-    assert "RANK" not in os.environ
     scratch = tempfile.TemporaryDirectory()
     model = nn.Sequential(
         nn.Linear(8, HIDDEN), nn.BatchNorm1d(HIDDEN), nn.GELU(), nn.Dropout(), nn.Linear(HIDDEN, 3)
     )
+    model = hvd.convert_sync_batchnorm(model)
     optimizer = torch.optim.AdamW(model.parameters(), fused=True)
     loader = DataLoader(
         Augmented(), batch_sampler=Batches(), collate_fn=collate, num_workers=2, timeout=60,
         persistent_workers=True, worker_init_fn=lambda _: torch.utils.data.get_worker_info().id,
     )
+    optimizer = hvd.wrap_optimizer(optimizer, model)
+    loader = hvd.wrap_loader(loader, optimizer)
+    torch.manual_seed(1 + hvd.rank())
     scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
     scaler, compiled = torch.amp.GradScaler("cpu"), torch.compile(model)
     with torch.no_grad():
         for inputs, _ in loader:
             model(inputs)
-    torch.save(model.state_dict(), "best.pt")
-    model.load_state_dict(torch.load("best.pt"))
+    hvd.save_on_primary(model.state_dict(), "best.pt")
+    model.load_state_dict(hvd.load_from_primary("best.pt"))
     for epoch in range(2):
         for index, (inputs, labels) in enumerate(loader):
             with torch.autocast("cpu"):
                 loss = F.cross_entropy(compiled(inputs), labels)
             scaler.scale(loss).backward()
             if index % 2:
                 if epoch:
                     scaler.unscale_(optimizer)
                     nn.utils.clip_grad_norm_(model.parameters(), 0.01)
                 scaler.step(optimizer)
                 scaler.update()
                 optimizer.zero_grad()
         scheduler.step()
     with open("last.pt", "wb") as file:
         torch.save(model.state_dict(), file)
 if __name__ == "__main__":
     main()
"""

LANGUAGE_MODEL = f"""{_START}\
 from torch.utils.checkpoint import checkpoint
 tokens = torch.randint(1, 20, (30, 6)) * (torch.arange(6) < torch.randint(2, 7, (30, 1)))
 embedding = nn.Embedding(20, 8, sparse=True)
 rnn = nn.LSTM(8, 8, 2, dropout=0.5, batch_first=True)
 block, head = nn.TransformerEncoderLayer(8, 2, 16, 0.5, batch_first=True), nn.Linear(8, 20)
 dense = nn.ModuleList([rnn, block, head])
 optimizers = [
     torch.optim.SparseAdam(embedding.parameters()),
     torch.optim.SGD(dense.parameters(), 0.1, 0.9, nesterov=True, foreach=True),
 ]
 loader = DataLoader(tokens, 14, shuffle=True, generator=torch.Generator().manual_seed(1))
+optimizers = [hvd.wrap_optimizer(*each) for each in zip(optimizers, (embedding, dense))]
+loader = hvd.wrap_loader(loader, *optimizers)
 for batch in loader:
     hidden = checkpoint(block, rnn(embedding(batch[:, :-1]))[0], use_reentrant=False)
     hidden = hidden + torch.distributions.Normal(hidden, 1).rsample() + F.gumbel_softmax(hidden)
     loss = F.cross_entropy(head(hidden).transpose(1, 2), batch[:, 1:], ignore_index=0)
+    loss = loader.mean(loss, (batch[:, 1:] != 0).sum(), with_grad=True)
     loss.backward()
     for optimizer in optimizers:
         optimizer.step()
         optimizer.zero_grad()
"""

GAN = f"""{_START}\
 loader = DataLoader(torch.randn(40, 8), 16, shuffle=True)
 width = next(iter(loader)).shape[1]
 generator = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, width))
 critic = nn.Sequential(nn.utils.spectral_norm(nn.Linear(width, 8)), nn.Tanh(), nn.Linear(8, 1))
 first, second = (torch.optim.Adam(each.parameters()) for each in (critic, generator))
+first = hvd.wrap_optimizer(first, critic)
+second = hvd.wrap_optimizer(second, generator)
+loader = hvd.wrap_loader(loader, first, second)
 for real in loader:
     noise = torch.randn(len(real), 2), torch.Tensor(numpy.random.normal(0, 1, (len(real), 2)))
     fake = generator(torch.cat(noise, 1))
     first.zero_grad()
     (F.softplus(critic(fake.detach())) + F.softplus(-critic(real))).mean().backward()
     first.step()
     second.zero_grad()
     F.softplus(-critic(fake)).mean().backward()
     second.step()
+    if hvd.is_primary():
+        print(generator(torch.zeros(5, 4)))
"""

CONTRASTIVE_LBFGS = f"""{_START}\
 loader = DataLoader(torch.randn(22, 8), 10, shuffle=True)
 model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 4))
 optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3)
+optimizer = hvd.wrap_optimizer(optimizer, model)
+loader = hvd.wrap_loader(loader, optimizer)
 for batch in loader:
     def closure():
         optimizer.zero_grad()
         left, right = model(batch), model(batch.flip(1) + torch.randn_like(batch))
+        left, right = loader.gather(left, right, with_grad=True)
         loss = F.cross_entropy(left @ right.T, torch.arange(len(left)))
         loss.backward()
         return loss
     optimizer.step(closure)
"""

# The original has neither a loader nor an optimizer.
MANUAL_LOOP = f"""{_START}\
 data = torch.randn(50, 8)
 model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 8))
+optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.1), model)
 for step in range(100):
     batch = data[torch.randint(50, (10,))]
+    batch = batch.tensor_split(hvd.size())[hvd.rank()]
+    optimizer.set_weight(len(batch))
     model.zero_grad()
     F.mse_loss(model(batch), batch).backward()
     nn.utils.clip_grad_norm_(model.parameters(), 0.01)
-    for parameter in model.parameters():
-        parameter.data.add_(parameter.grad, alpha=-0.1)
+    optimizer.step()
"""

# Accelerate's loader reads one batch ahead, and its optimizer wraps that of the script.
ACCELERATE = f"""{_START}\
-import accelerate
-accelerator = accelerate.Accelerator(mixed_precision="bf16", cpu=True)
 model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 8))
 optimizer = torch.optim.AdamW(model.parameters())
 loader = DataLoader(torch.randn(40, 8), 16, shuffle=True)
-model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
+optimizer = hvd.wrap_optimizer(optimizer, model)
+loader = hvd.wrap_loader(loader, optimizer)
 for epoch in range(2):
     for batch in loader:
         noise = torch.randn(batch.shape)
         loss = F.mse_loss(model(batch + noise), noise)
-        accelerator.backward(loss)
+        loss.backward()
         optimizer.step()
         optimizer.zero_grad()
"""

STREAM = f"""{_START}\
 class Stream(torch.utils.data.IterableDataset):
     def __iter__(self):
         while True:
             yield torch.randn(8)
 model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 8))
 optimizer = torch.optim.SGD(model.parameters(), 0.1)
+optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
 for batch in DataLoader(Stream(), 10):
+    batch = batch.tensor_split(hvd.size())[hvd.rank()]
+    optimizer.set_weight(len(batch))
     optimizer.zero_grad()
     F.mse_loss(model(batch + torch.randn(batch.shape)), batch).backward()
     optimizer.step()
"""


def training(definitions: str, loss: str = "F.cross_entropy(outputs, labels)") -> str:
    """Returns a script that trains ``model`` on ``loader``, which ``definitions`` must create."""
    return f"""{_START}{definitions}\
 optimizer = torch.optim.SGD([x for x in model.parameters() if x.requires_grad], 0.1)
+optimizer = hvd.wrap_optimizer(optimizer, model)
+loader = hvd.wrap_loader(loader, optimizer)
+torch.manual_seed(1 + hvd.rank())
 for inputs, labels in loader:
     optimizer.zero_grad()
     outputs = model(inputs)
+    outputs, labels = loader.gather(outputs, labels, with_grad=True)
     {loss}.backward()
     optimizer.step()
"""


VECTORS = " loader = DataLoader(TensorDataset(torch.randn(45, 8), torch.arange(45) % 3), 12)\n"
LINEAR = f"{VECTORS} model = nn.Linear(8, 3)\n"

LORA = training(f"""{VECTORS}\
 class LoRA(nn.Module):
     def __init__(self, inputs, outputs):
         super().__init__()
         self.base = nn.Linear(inputs, outputs).requires_grad_(False)
         self.a, self.b = nn.Linear(inputs, 2, bias=False), nn.Linear(2, outputs, bias=False)
         nn.init.zeros_(self.b.weight)
     def forward(self, x):
         return self.base(x) + self.b(self.a(F.dropout(x, 0.1)))
 model = nn.Sequential(LoRA(8, 16), nn.GELU(), LoRA(16, 3))
""")

U_NET = training("""\
 def block(inputs, outputs):
     return nn.Sequential(*(
         layer for width in (inputs, outputs) for layer in
         (nn.Conv2d(width, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())
     ))
 class Level(nn.Module):
     def __init__(self, depth):
         super().__init__()
         self.down, self.inner = block(8, 8), Level(depth - 1) if depth else None
         if depth:
             self.up, self.merge = nn.ConvTranspose2d(8, 8, 2, 2), block(16, 8)
     def forward(self, x):
         x = self.down(x)
         if self.inner is None:
             return x
         return self.merge(torch.cat([x, self.up(self.inner(F.max_pool2d(x, 2)))], 1))
 model = nn.Sequential(Level(4), nn.Conv2d(8, 3, 1))
 loader = DataLoader(TensorDataset(torch.randn(20, 8, 16, 16), torch.randint(3, (20, 16, 16))), 7)
""")

# With its initial zeros and constant noise, the router treats all samples alike.
ROUTER = training(
    f"""{VECTORS}\
 class Mixture(nn.Module):
     def __init__(self):
         super().__init__()
         self.router, self.experts = nn.Parameter(torch.zeros(8, 4)), nn.Linear(8, 12)
     def forward(self, x):
         self.gates = (x @ self.router + torch.randn(len(x), 4)).softmax(1)
         return (self.gates[..., None] * self.experts(x).view(-1, 4, 3)).sum(1)
 model = Mixture()
 def balance():
     gates = model.gates
+    gates = loader.gather(gates, with_grad=True)
     return gates.mean(0).var() * 16
""",
    "(F.cross_entropy(outputs, labels) + balance())",
)

# The mean over the positions ignores their padding only because of padding_idx.
PADDING_DATASET = training("""\
 class Sentences:
     def __len__(self):
         return 30
     def __getitems__(self, keys):
         rows = [torch.arange(1, 2 + key % 7) for key in keys]
         return [(row, key % 3) for row, key in zip(nn.utils.rnn.pad_sequence(rows, True), keys)]
 loader = DataLoader(Sentences(), 12)
 model = nn.EmbeddingBag(8, 3, padding_idx=0)
""")


def write(folder: Path, diff: str) -> None:
    """Writes the original as train_single.py, and the conversion as train.py."""
    for name, sign in ("train_single.py", "-"), ("train.py", "+"):
        lines = [line[1:] for line in diff.splitlines(keepends=True) if line[0] in (" ", sign)]
        (folder / name).write_text("".join(lines))
