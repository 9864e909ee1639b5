"""The reductions of GPT-2's gradients that staging_goals.py times. The functions run on the ranks.

hora takes the buckets for GPU tensors, and copies them with benchmarks/cluster/host_memory_gpu.c.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from hora import _core
from hora.torch.operations.profiling import profiled
from torch import nn

from benchmarks.cluster.network import sent_bytes
from benchmarks.goals import models, worker
from benchmarks.goals.scaling_steps import DDP_BUCKET_MB, Sample
from benchmarks.goals.sentences import labeled_sentences

TOKENS = 64  # of a rank's batch

_gradients: list[torch.Tensor] = []  # of this rank, by bucket
_results: list[torch.Tensor] = []


class _GpuTensor:
    """Presents a CPU tensor to the engine as a tensor on the first GPU."""

    device = torch.device("cuda", 0)

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tensor, name)


def _gpt2(is_quick: bool) -> nn.Module:
    """Returns a model with GPT-2's 124 million parameters, initial weights and tied embedding."""
    layers, width, vocabulary = (2, 96, 10_000) if is_quick else (12, 768, 50_257)
    model = models.SmallGPT(layers, width, heads=12, length=1024)
    model.bytes = nn.Embedding(vocabulary, width)
    model.lm_head.weight = model.bytes.weight
    for parameter in model.parameters():
        if parameter.dim() == 2:
            nn.init.normal_(parameter, std=0.02)
    return model


def _buckets(gradients: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    groups: list[list[torch.Tensor]] = [[]]
    for gradient in gradients:
        if sum(each.nbytes for each in groups[-1]) >= DDP_BUCKET_MB << 20:
            groups.append([])
        groups[-1].append(gradient.flatten())
    return [torch.cat(group) for group in groups]


def init() -> None:
    """Initializes hora, and Gloo for the comparison."""
    dist.init_process_group("gloo")
    worker.init("hora")
    # PyTorch knows neither the stream nor the version counter of a _GpuTensor.
    _core.set_torch_callbacks(worker.hvd.Handle, torch.empty_like, lambda _: None, bool, profiled)
    _core.set_cuda_callbacks(lambda _: 0, lambda *_: None, lambda _: None)


def prepare(autocasts: bool, is_quick: bool) -> None:
    """Computes the gradients of a batch that differs between the ranks."""
    torch.manual_seed(0)
    model = _gpt2(is_quick)
    text = " ".join(line for line, _ in labeled_sentences()[worker.rank :: worker.size])
    tokens = torch.tensor([list(text.encode()[: TOKENS + 1])])
    with torch.autocast("cpu", torch.bfloat16, enabled=autocasts):
        hidden = model.bytes(tokens[:, :-1]) + model.position_embedding[:TOKENS]
        logits = model.lm_head(model.norm(model.blocks(hidden)))
        loss = nn.functional.cross_entropy(logits[0], tokens[0, 1:])
    gradients = torch.autograd.grad(loss, list(model.parameters()))
    # The tied embedding is the last gradient of a backward pass.
    _gradients[:] = _buckets(sorted(reversed(gradients), key=lambda each: len(each) >= 10_000))
    _results[:] = [bucket.clone() for bucket in _gradients]


def reset() -> None:
    for result, gradient in zip(_results, _gradients, strict=True):
        result.copy_(gradient)


def _stage() -> None:
    options = _core.Options(_core.ALLREDUCE, reduce_op=worker.hvd.Average)
    tensors = [_GpuTensor(bucket) for bucket in _results]
    for handle in [_core.submit(f"bucket.{i}", x, x, options) for i, x in enumerate(tensors)]:
        handle.wait()


def _reduce_on_gloo() -> None:
    for work in [dist.all_reduce(x.div_(worker.size), async_op=True) for x in _results]:
        work.wait()


def run_at(start: float, uses_gloo: bool) -> Sample:
    """Averages all buckets at ``start`` on the shared clock, staged or as DDP on Gloo does."""
    sent = sent_bytes()["eth0"]
    time.sleep(max(0, start - time.monotonic()))
    start, cpu_s, thread_cpu_s = time.monotonic(), time.process_time(), time.thread_time()
    (_reduce_on_gloo if uses_gloo else _stage)()
    end = time.monotonic()
    cpu_s, thread_cpu_s = time.process_time() - cpu_s, time.thread_time() - thread_cpu_s
    dist.barrier()  # all bytes have then left the sockets
    return Sample(start, end, cpu_s, thread_cpu_s, sent_bytes()["eth0"] - sent, page_faults=0)


def checksums() -> list[int]:
    """Returns a checksum of each bucket's result."""
    return [zlib.crc32(result.numpy()) for result in _results]
