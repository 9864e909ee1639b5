"""Scripts with ``data_parallel`` for the tests of ``hora verify``, as diffs like ``conversions``.

One script trains many cases in turn, each for ``STEPS`` steps, so that they share their processes.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable

STEPS = 2

_START = """\
 import itertools, os, random
 import numpy, torch
 from torch import nn
 from torch.nn import functional as F
 from torch.utils.checkpoint import checkpoint
 from torch.utils.data import DataLoader, TensorDataset
+import hora.torch as hvd
+hvd.init()
+hvd.set_seed(0)
+from hora.torch import Samples, batch_mean, batch_sum, data_parallel as divide
+from hora.torch import parallel_loader
-parallel_loader = lambda loader, divided=None: loader
-divide = lambda function=None, **_: function or divide
-batch_mean, batch_sum, Samples = lambda value, _: value, lambda value: value, list
 def vectors(size=12, total=19):
     data = TensorDataset(torch.randn(total, 8), torch.arange(total) % 3)
     return DataLoader(data, size, shuffle=True)
 class Generated:
     def __init__(self, load):
         self.load = load
     def __len__(self):
         return 19
     def __getitem__(self, key):
         return self.load(self, key), key % 3
 def loaded(dataset, size=12, divided=None, **options):
     return parallel_loader(DataLoader(dataset, size, shuffle=True, **options), divided)
 def texts():
     lengths = torch.tensor([3, 40, 2, 9, 5, 1, 30, 7, 4, 12, 2, 6])
     for _ in itertools.count():
         yield torch.randint(1, 9, (12, 48)) * (torch.arange(48) < lengths[:, None]), lengths % 3
 def classifier(*layers):
     return nn.Sequential(nn.Linear(8, 9), *layers, nn.Tanh(), nn.Dropout(), nn.Linear(9, 3))
 class Text(nn.Module):
     def __init__(self):
         super().__init__()
         self.embedding, self.head = nn.Embedding(9, 8), classifier()
     def forward(self, ids, mask):
         return self.head(self.embedding(ids))
 def pooled(values, mask):
     return (values * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
"""

_TRAINING = f"""\
 optimizer = torch.optim.SGD(model.parameters(), 0.1)
+optimizer = hvd.wrap_optimizer(optimizer, model)
 for x, y in itertools.islice(batches, {STEPS}):
     optimizer.zero_grad()
     loss(x, y).backward()
     optimizer.step()
"""
_DEFAULTS = """\
model, batches = classifier(), vectors()
def loss(x, y):
    return F.cross_entropy(call(x), y)
"""


def script(cases: Iterable[str]) -> str:
    """Returns the diff. A case defines ``call`` or ``loss``, and may replace the other defaults."""
    bodies = (textwrap.indent(_DEFAULTS + textwrap.dedent(each), " ") for each in cases)
    return _START + "".join(each.lstrip("\n").rstrip(" ") + _TRAINING for each in bodies)


# These come first, because the rules for noise change with a script's first DataLoader.
WITHOUT_LOADER = {
    "noise and drawn batches": """\
        batches = ((torch.randn(10, 8), torch.randint(3, (10,))) for _ in itertools.count())
        own, generator = numpy.random.default_rng(0), torch.Generator().manual_seed(0)
        @divide
        def noisy(x, generator):
            x = x + torch.randn(x.shape) * torch.rand(len(x), 1, generator=generator)
            x = x + torch.Tensor(numpy.random.normal(size=x.shape)) * own.random()
            return model(F.dropout(x) * random.uniform(1, 2) * numpy.random.rand())
        call = lambda x: noisy(x, generator)
        """,
    "mask": """\
        model, batches = Text(), texts()
        @divide(mask="mask", padded=["ids"])
        def encode(ids, mask):
            return pooled(model(ids, mask) + torch.randn(*ids.shape, 3), mask)
        call = lambda ids: encode(ids, ids != 0)
        """,
    "mask, shares and a count of tokens": """\
        model, batches = Text(), texts()
        @divide(mask=lambda x, y: x != 0, padded=["x"], shares=[3, 1, 2], pieces=2)
        def loss(x, y):
            value = F.cross_entropy(model(x, None).mT, (x % 3).where(x != 0, -100))
            return batch_mean(value, (x != 0).sum())
        """,
    "several masks": """\
        model, batches = Text(), texts()
        masks = [lambda x, z: x != 0, lambda x, z: z != 0]
        @divide(mask=masks, padded=[["x"], ["z"]], padded_results=[True, {...: 2}])
        def scores(x, z):
            return model(x, None) @ model(z, None).mT
        def call(x):
            z = x.roll(1, 0)[:, :44]
            return (scores(x, z) * (x != 0)[..., None] * (z != 0)[:, None]).mean(1)[:, :3]
        """,
    "every argument in padded": """\
        model, batches = Text(), texts()
        @divide(mask="mask", padded=["ids", "weights"])
        def encode(ids, mask, weights):
            return pooled(model(ids, mask) * weights[:, -ids.shape[1] :, None], mask)
        call = lambda ids: encode(ids, ids != 0, ids / 9)
        """,
    "padded results": """\
        model, batches = Text(), texts()
        encode = divide(model, mask="mask", padded=["ids"], padded_results=True)
        call = lambda ids: pooled(encode(ids, ids != 0), ids != 0)
        """,
}

CORRECT = WITHOUT_LOADER | {
    "BatchNorm and noise outside": """\
        model = divide(classifier(nn.BatchNorm1d(9)))
        call = lambda x: model(x + torch.randn(x.shape) + torch.randn(4, 8).mean(0))
        """,
    "loss with noise": """\
        @divide(shares=[1, 4, 2])
        def loss(x, y):
            x = x + torch.randn(x.shape) + torch.Tensor(numpy.random.rand(len(x), 8))
            weights = torch.tensor([1.0, 2, 9])
            return batch_mean(F.cross_entropy(model(x), y, weights), weights[y].sum())
        """,
    "statistics of the batch": """\
        @divide(shares="auto")
        def call(x):
            outputs = model(x)
            return outputs - batch_mean(outputs.mean(0), len(x)) / 2
        """,
    "Samples": """\
        encode = divide(lambda items: Samples([model(each).mean(0) for each in items]))
        call = lambda x: torch.stack(encode(Samples([x[: i + 1] for i in range(len(x))])))
        """,
    "a random choice within each sample": """\
        choose = lambda each: each[torch.randperm(len(each))[:2]]
        encode = divide(lambda items: Samples([model(choose(each)).mean(0) for each in items]))
        call = lambda x: torch.stack(encode(Samples([x.repeat(9, 1)[i:] for i in range(len(x))])))
        """,
    "time first": """\
        model = nn.GRU(2, 3, 2, dropout=0.5)
        encode = divide(lambda x: model(x + torch.randn(x.shape)), in_dims=1, out_dims=1)
        call = lambda x: encode(x.view(-1, 4, 2).transpose(0, 1))[0][-1]
        """,
    "stream": """\
        class Stream(torch.utils.data.IterableDataset):
            def __iter__(self):
                while True:
                    yield torch.randn(8), random.randrange(3)
        batches, call = DataLoader(Stream(), 10), divide(model)
        """,
    "mixup": """\
        model = divide(model)
        def loss(x, y):
            share, order = numpy.random.beta(1, 1), torch.randperm(len(x)).roll(1)
            outputs = model(share * x + (1 - share) * x[order])
            return F.cross_entropy(outputs, y[order]).lerp(F.cross_entropy(outputs, y), share)
        """,
    "two loaders": """\
        batches = ((torch.cat([x, z]), y) for (x, y), (z, _) in zip(vectors(), vectors(5, 30)))
        call = divide(lambda x: model(x + torch.randn(x.shape)))
        def loss(x, y):
            outputs = call(x)
            return F.cross_entropy(outputs[: len(y)], y) + outputs[len(y) :].var()
        """,
    "fewer rows than ranks": """\
        batches, call = vectors(2), divide(lambda x: model(x + torch.randn(x.shape)))
        """,
    "state that a call changes": """\
        class Counting(nn.Identity):
            calls = 0
            def forward(self, x):
                self.calls += 1
                return x * self.calls * self.scale.add_(1).clone()
        model = classifier(nn.utils.spectral_norm(nn.Linear(9, 9)), counting := Counting())
        counting.register_buffer("scale", torch.zeros(()))
        call = divide(lambda x: model(x.mul_(2)))
        """,
    "LayerDrop with its own generators": """\
        generator, other = torch.Generator().manual_seed(0), random.Random(0)
        scale = lambda: torch.rand(8, generator=generator) + other.random()
        call = divide(lambda x: model(x * scale()))
        """,
    "a generator for each rank": """\
        generator = torch.Generator().manual_seed(int(os.environ.get("RANK", "0")))
        call = divide(lambda x: model(x + torch.randn(x.shape, generator=generator)))
        """,
    "noise drawn before the call": """\
        own, noisy = numpy.random.default_rng(0), divide(lambda x, noise: model(x + noise))
        call = lambda x: noisy(x, torch.Tensor(own.normal(size=x.shape)))
        """,
    "short list as Samples": """\
        batches = vectors(4, 8)
        scaled = divide(lambda x, n: model(torch.stack([a * b for a, b in zip(x, n)])))
        call = lambda x: scaled(x, Samples([1, 2, 3, 4]))
        """,
    "time and items that equal the rows": """\
        model = nn.ModuleList([nn.GRU(2, 3, batch_first=True), nn.Dropout()])
        last = lambda x: model[0](model[1](x).view(-1, 4, 2))[0][:, -1]
        scaled = divide(lambda x, spans: last(x) * sum(each[0] for each in spans[:4]))
        call = lambda x: scaled(x, [(1, 2)] * 12)
        """,
    "constant with one item per row": """\
        batches, scaled = vectors(4, 8), divide(lambda x, size: model(x * sum(size)))
        call = lambda x: scaled(x, (1, 2, 3, 4))
        """,
    "parallel_loader with augmentation": """\
        def augment(self, key):
            noise = random.random() + numpy.random.rand() + self.rng.random()
            return torch.randn(8) + torch.rand(8, generator=self.generator) + noise
        data, call = Generated(augment), divide(model)
        data.rng, data.generator = numpy.random.default_rng(), torch.Generator()
        batches = loaded(data, num_workers=2, persistent_workers=True)
        """,
    "parallel_loader with a collate_fn": """\
        class Rows(Generated):
            def __getitems__(self, keys):
                return [(torch.arange(key + 1.0).sin(), key % 3) for key in keys]
        def collate(samples):
            rows = nn.utils.rnn.pad_sequence([x for x, _ in samples], True)[:, -8:]
            return rows * random.random(), torch.tensor([y for _, y in samples])
        batches, call = loaded(Rows(None), collate_fn=collate), divide(model)
        """,
    "parallel_loader with a divided field and a short batch": """\
        batches, model = loaded(Generated(lambda *_: torch.randn(8)), 17, 0), divide(model)
        call = lambda x: model(x / 2)
        """,
    "parallel_loader with a divided mask": """\
        text = lambda _, key: torch.randint(1, 9, (48,)) * (torch.arange(48) <= key * 2)
        model, batches = Text(), loaded(Generated(text), divided=0)
        @divide(mask="mask", padded=["ids"])
        def encode(ids, mask):
            return pooled(model(ids, mask), mask)
        call = lambda ids: encode(ids, ids != 0)
        """,
    "vmap around the call": """\
        model = divide(nn.Linear(8, 3))
        call = lambda x: model(x) + torch.vmap(model)(x[:, None])[:, 0]
        """,
    "checkpoint around the call": """\
        divided = divide(model)
        call = lambda x: checkpoint(divided, x, use_reentrant=False)
        """,
}

# Each case has the text of its cause.
MISTAKES = {
    "mean over the padding": (
        """\
        model, batches = Text(), texts()
        encode = divide(lambda ids, mask: model(ids, mask).mean(1), mask="mask", padded=["ids"])
        call = lambda ids: encode(ids, ids != 0)
        """,
        "The function depends on the padding",
    ),
    "loss over the padding": (
        """\
        model, batches = Text(), texts()
        @divide(mask=lambda x, y: x != 0, padded=["x"])
        def loss(x, y):
            return batch_mean(F.cross_entropy(model(x, None).mT, x % 3), x.numel())
        """,
        "The function depends on the padding",
    ),
    "use of a result's padding": (
        """\
        model, batches = Text(), texts()
        encode = divide(model, mask="mask", padded=["ids"], padded_results=True)
        call = lambda ids: encode(ids, ids != 0).mean(1)
        """,
        "it uses the padded positions of the result of Text",
    ),
    "mean over the padding, with positions": (
        """\
        model, batches = Text(), texts()
        @divide(mask="mask", padded=["ids", "positions"])
        def encode(ids, mask, positions):
            return (model(ids, mask) * positions[..., None]).mean(1)
        call = lambda ids: encode(ids, ids != 0, torch.arange(48.0).repeat(12, 1))
        """,
        "The function depends on the padding",
    ),
    "mean over the padding, with draws in training": (
        """\
        model, batches = Text(), texts()
        @divide(mask="mask", padded=["ids"])
        def encode(ids, mask):
            scales = [random.random() if model.training else 1.0 for _ in ids]
            return model(ids, mask).mean(1) * torch.tensor(scales)[:, None]
        call = lambda ids: encode(ids, ids != 0)
        """,
        "The function depends on the padding",
    ),
    "mean over the padding of the second mask": (
        """\
        model, batches = Text(), texts()
        @divide(mask=["first", "second"], padded=[["x"], ["z"]])
        def encode(x, first, z, second):
            return pooled(model(x, first), first) + model(z, second).mean(1)
        call = lambda x: encode(x, x != 0, x.roll(1, 0), x.roll(1, 0) != 0)
        """,
        "The function depends on the padding of second",
    ),
    "target in the padded of the source": (
        """\
        model, batches = Text(), texts()
        @divide(mask="mask", padded=["ids", "target"])
        def encode(ids, mask, target):
            return pooled(model(ids, mask), mask) + pooled(model(target, None), target != 0)
        call = lambda ids: encode(ids, ids != 0, ids.roll(1, 0))
        """,
        "padded names target, which has data beyond the lengths of mask",
    ),
    "argument that padded omits": (
        """\
        model, batches = Text(), texts()
        @divide(mask="mask", padded=["ids"])
        def encode(ids, mask, weights):
            return pooled(model(ids, mask) * weights[:, -ids.shape[1] :, None], mask)
        call = lambda ids: encode(ids, ids != 0, ids / 9)
        """,
        "padded omits weights",
    ),
    "shared generator": (
        """\
        generator = torch.Generator().manual_seed(0)
        call = divide(lambda x: model(x + torch.randn(x.shape, generator=generator)))
        """,
        "from the torch.Generator generator, which is not an argument",
    ),
    "shared generator of a module, for each row": (
        """\
        class Noise(nn.Module):
            def forward(self, x):
                return torch.stack([each + torch.rand(9, generator=self.source) for each in x])
        call = divide(model := classifier(Noise()))
        model[1].source = torch.Generator()
        """,
        "from the torch.Generator Noise.source, which is not an argument",
    ),
    "shared generator of NumPy": (
        """\
        rng = numpy.random.default_rng(0)
        call = divide(lambda x: model(x + torch.Tensor(rng.normal(size=x.shape))))
        """,
        "from the numpy.random.Generator rng, which is not an argument",
    ),
    "short list with one item per row": (
        """\
        batches = vectors(4, 8)
        scaled = divide(lambda x, scales: model(x * torch.tensor([*scales])[: len(x), None]))
        call = lambda x: scaled(x, [1, 2, 3, 4])
        """,
        "as in hvd.Samples(scales)",
    ),
    "short tuple of NumPy's numbers": (
        """\
        batches = vectors(3, 6)
        scaled = divide(lambda x, scales: model(x * torch.tensor([*scales])[: len(x), None]))
        call = lambda x: scaled(x, tuple(numpy.float32([1, 2, 3])))
        """,
        "as in hvd.Samples(scales)",
    ),
    "rows of a divided field that interact": (
        """\
        batches = loaded(Generated(lambda *_: torch.randn(8)), divided=0)
        call = divide(lambda x: model(x - x.mean(0)))
        """,
        "The rows interact: a row's result",
    ),
    "count of rows with a mask": (
        """\
        model, batches = Text(), texts()
        @divide(mask=lambda x, y: x != 0, padded=["x"])
        def loss(x, y):
            value = F.cross_entropy(model(x, None).mT, (x % 3).where(x != 0, -100))
            return batch_mean(value, len(x))
        """,
        "The count of batch_mean is wrong",
    ),
    "count without the class weights": (
        """\
        @divide
        def loss(x, y):
            return batch_mean(F.cross_entropy(model(x), y, torch.tensor([1.0, 2, 9])), len(y))
        """,
        "The count of batch_mean is wrong",
    ),
    "mean of sums": (
        """\
        loss = divide(lambda x, y: batch_mean(model(x).square().sum(), len(x)))
        """,
        "The value of batch_mean is a sum over the rows",
    ),
    "sum of means": (
        """\
        loss = divide(lambda x, y: batch_sum(F.cross_entropy(model(x), y)))
        """,
        "The value of batch_sum is a mean over the rows",
    ),
    "wrong count of a metric": (
        """\
        both = divide(lambda x: (model(x), batch_mean(x[x > 0].mean(), len(x))))
        call = lambda x: both(x)[0]
        """,
        "The gradients agree, but a divided call returns a wrong result",
    ),
    "contrastive loss": (
        """\
        @divide
        def loss(x, y):
            scores = model(x) @ model(x.flip(1)).T
            return batch_mean(F.cross_entropy(scores, torch.arange(len(x))), len(x))
        """,
        "The rows interact: the value of batch_mean",
    ),
    "small auxiliary loss of one parameter": (
        """\
        model = nn.ModuleList([classifier(), nn.Linear(8, 4)])
        @divide
        def loss(x, y):
            balance = model[1](x).softmax(1).mean(0).square().sum()
            return batch_mean(F.cross_entropy(model[0](x), y) + balance / 1000, len(x))
        """,
        "The rows interact: the value of batch_mean",
    ),
    "mean of the part": (
        """\
        call = divide(lambda x: model(x - x.mean(0)))
        """,
        "The rows interact: a row's result",
    ),
    "samples padded to the largest": (
        """\
        encode = divide(lambda items: model(nn.utils.rnn.pad_sequence(items).mean(0)))
        call = lambda x: encode(Samples([x[: i + 1] for i in range(len(x))]))
        """,
        "The samples differ in size",
    ),
    "mixup inside the call": (
        """\
        call = divide(lambda x: model(x + x[torch.randperm(len(x))]))
        """,
        "The rows interact: a row's result",
    ),
    "time as rows": (
        """\
        model = nn.GRU(2, 3)
        encode = divide(lambda x: model(x)[0], in_dims=0)
        call = lambda x: encode(x.view(-1, 4, 2).transpose(0, 1))[-1]
        """,
        "if x is divided in dimension 1",
    ),
    "argument without rows": (
        """\
        encode = divide(lambda x, table: model(x + (x @ table.T).softmax(1) @ table))
        call = lambda x: encode(x, torch.arange(len(x) * 8.0).view(-1, 8).sin())
        """,
        "if table is not divided",
    ),
    "loss divided by the number of ranks": (
        """\
        call = divide(model)
        def loss(x, y):
            return F.cross_entropy(call(x), y) / int(os.environ.get("WORLD_SIZE", "1"))
        """,
        "The gradients are 0.333 times those of the reference",
    ),
    "result without rows": (
        """\
        batches, both = vectors(9, 18), divide(lambda x: (model(x), model[-1].bias * 2))
        def loss(x, y):
            outputs, bias = both(x)
            return F.cross_entropy(outputs, y) + bias.sum()
        """,
        "in a wrong dimension. It has the shape [9], but [3] in the undivided call",
    ),
}

# The datasets of parallel_loader whose samples depend on more than their seeds.
DATASET_MISTAKES = {
    "Mixing": (
        """\
        class Mixing(Generated):
            previous = 0
            def __getitem__(self, key):
                previous, self.previous = self.previous, torch.randn(8)
                return self.previous + previous, key % 3
        batches, call = loaded(Mixing(None)), divide(model)
        """,
        "It depends on the samples that were loaded before it",
    ),
    "Unseeded": (
        """\
        class Unseeded(Generated):
            def __getitem__(self, key):
                return numpy.random.default_rng().random(8, "float32"), key % 3
        batches, call = loaded(Unseeded(None)), divide(model)
        """,
        "or on an unseeded generator",
    ),
    "Normalizing": (
        """\
        class Normalizing(Generated):
            def __getitems__(self, keys):
                return [(torch.full((8,), key / (1 + max(keys))), key % 3) for key in keys]
        batches, call = loaded(Normalizing(None)), divide(model)
        """,
        "depends on the other indices of __getitems__",
    ),
    "GlobalOfNumPy": (
        """\
        class GlobalOfNumPy(Generated):
            def __getitem__(self, key):
                return globals()["rng"].random(8, "float32"), key % 3
        rng, batches, call = numpy.random.default_rng(0), loaded(GlobalOfNumPy(None)), divide(model)
        """,
        "depends on a generator that hora has not found",
    ),
    "GlobalOfPyTorch": (
        """\
        class GlobalOfPyTorch(Generated):
            def __getitem__(self, key):
                return torch.rand(8, generator=globals()["generator"]), key % 3
        generator, batches, call = torch.Generator(), loaded(GlobalOfPyTorch(None)), divide(model)
        """,
        "depends on a generator that hora has not found",
    ),
}
MISTAKES |= DATASET_MISTAKES
MISTAKES["vocabulary that grows"] = (
    """\
    numbers, call = {}, divide(model)
    data = Generated(lambda _, key: torch.ones(8) * numbers.setdefault(key, len(numbers)))
    batches = loaded(data)
    """,
    "a sample must also not depend on the samples that were loaded before it",
)
CORRECT["global generators that the code names or an attribute holds"] = """\
    named, hidden = numpy.random.default_rng(0), numpy.random.default_rng(1)
    data = Generated(lambda *_: named.random(8, "float32") + globals()["hidden"].random())
    data.generator = hidden
    batches, call = loaded(data), divide(model)
    """

NOT_COMPARABLE = {
    "draws for each sample": (
        "call = divide(lambda x: model(torch.stack([each * random.random() for each in x])))\n",
        "cannot assign to its rows",
    ),
    "generator of NumPy for each rank": (
        """\
        rng = numpy.random.default_rng(int(os.environ.get("RANK", "0")))
        call = divide(lambda x: model(x + torch.Tensor(rng.normal(size=x.shape))))
        """,
        "cannot assign to its rows",
    ),
    "global counter": (
        "numbers, call = itertools.count(1), divide(lambda x: model(x * next(numbers)))\n",
        "returns other results for the same arguments",
    ),
}
