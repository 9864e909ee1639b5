"""The training and generation steps that are timed. Each factory runs on a rank and checks them."""

from __future__ import annotations

import runpy
from collections.abc import Iterable, Sequence
from functools import partial

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from benchmarks.goals import worker
from benchmarks.goals.models import Workload
from benchmarks.goals.process_groups import process_group
from benchmarks.goals.results import ROOT
from benchmarks.goals.worker import Call

GENERATED_TOKENS = 4
BUCKET_VIEWS = "DDP with bucket views"
ZERO = "DDP with bucket views and ZeRO"
CHECKED_STEPS = 2
TOLERANCE = 0.01  # of the distance that the parameters move in those steps


def new_model(workload: Workload) -> nn.Module:
    torch.manual_seed(0)
    return workload.make_model()


def make_step(
    workload: Workload,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    ranks: Sequence[int] = (),
) -> Call:
    """Returns the step that all variants share, on the batches of ``ranks`` or of this rank."""
    inputs, targets = workload.batch_of(ranks or [worker.rank])

    def step() -> None:
        optimizer.zero_grad()
        workload.loss(model(inputs), targets).backward()
        clip_and_step(workload, model, optimizer)

    return step


def clip_and_step(workload: Workload, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    if workload.max_norm is not None:
        nn.utils.clip_grad_norm_(model.parameters(), workload.max_norm)
    optimizer.step()


def flatten(parameters: Iterable[torch.Tensor]) -> torch.Tensor:
    whole = (each.full_tensor() if isinstance(each, DTensor) else each for each in parameters)
    return torch.cat([each.detach().flatten() for each in whole])


def checked(step: Call, workload: Workload, model: nn.Module, ranks: Sequence[int]) -> Call:
    """Returns ``step`` if it trains ``model`` as one process does on the batches of ``ranks``."""
    reference = new_model(workload)
    initial = flatten(reference.parameters())
    optimizer = workload.make_optimizer(reference.parameters())
    for _ in range(CHECKED_STEPS):
        step()
        optimizer.zero_grad()
        for inputs, targets in (workload.batch_of([rank]) for rank in ranks):
            (workload.loss(reference(inputs), targets) / len(ranks)).backward()
        clip_and_step(workload, reference, optimizer)
    expected = flatten(reference.parameters())
    error = (flatten(model.parameters()) - expected).norm() / (expected - initial).norm()
    if not error <= TOLERANCE:
        raise AssertionError(f"the update differs from that of one process by {error:.1%}")
    return step


def wrapped_optimizer(
    workload: Workload, model: nn.Module, is_sharded: bool
) -> torch.optim.Optimizer:
    options = {"algorithm": hvd.ShardedUpdate()} if is_sharded else {}
    return hvd.wrap_optimizer(workload.make_optimizer(model.parameters()), model, **options)


def wrapped_step(workload: Workload, is_sharded: bool = False) -> Call:
    """Returns a step of ``wrap_optimizer``."""
    model = new_model(workload)
    step = make_step(workload, model, wrapped_optimizer(workload, model, is_sharded))
    return checked(step, workload, model, range(worker.size))


def distributed_optimizer_step(workload: Workload) -> Call:
    """Returns a step of ``DistributedOptimizer``, for a workload that does not clip gradients."""
    model = new_model(workload)
    optimizer = workload.make_optimizer(model.parameters())
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    return checked(make_step(workload, model, optimizer), workload, model, range(worker.size))


def local_step(workload: Workload) -> Call:
    """Returns a step in which each rank trains its own model, without communication."""
    model = new_model(workload)
    return make_step(workload, model, workload.make_optimizer(model.parameters()))


def one_process_step(workload: Workload) -> Call:
    """Returns a step on the batches of two ranks, for a process that has the cores of both."""
    model = new_model(workload)
    step = make_step(workload, model, workload.make_optimizer(model.parameters()), range(2))
    return checked(step, workload, model, range(2))


def torch_step(workload: Workload, wrapper: str, backend: str) -> Call:
    """Returns a step of "FSDP2", "DDP", ``BUCKET_VIEWS`` or ``ZERO``."""
    model = new_model(workload)
    group = process_group(backend)
    if wrapper == "FSDP2":
        fully_shard(model, mesh=DeviceMesh.from_group(group, "cpu"))
    else:
        has_views = wrapper != "DDP"
        model = DistributedDataParallel(
            model, process_group=group, gradient_as_bucket_view=has_views
        )
    optimizer = workload.make_optimizer(model.parameters())
    if wrapper == ZERO:
        from torch.distributed.optim import ZeroRedundancyOptimizer  # its import is slow

        options = {"parameters_as_bucket_view": True, "lr": optimizer.defaults["lr"]}
        optimizer = ZeroRedundancyOptimizer(model.parameters(), type(optimizer), group, **options)
    step = make_step(workload, model, optimizer)
    return checked(step, workload, model, range(worker.size))


def generation(backend: str) -> Call:
    """Returns greedy generation with the tensor-parallel example, or unsplit without a backend."""
    import transformers

    transformers.logging.disable_progress_bar()
    example = runpy.run_path(str(ROOT / "examples" / "16_tensor_parallel.py"))
    if backend:
        dist.init_process_group(backend)
        model = example["load_model"]()
    else:
        model = transformers.AutoModelForCausalLM.from_pretrained(example["MODEL"], dtype="float32")
    tokenizer = transformers.AutoTokenizer.from_pretrained(example["MODEL"])
    inputs = tokenizer("The capital of France is", return_tensors="pt")
    lengths = {"min_new_tokens": GENERATED_TOKENS, "max_new_tokens": GENERATED_TOKENS}
    call = partial(model.generate, **inputs, **lengths, do_sample=False)
    if "Paris" not in (text := tokenizer.decode(call()[0])):
        raise AssertionError(f"the model generated {text!r}")
    return call
