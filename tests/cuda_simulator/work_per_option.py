"""Counts what hora adds to a step, for each option and two numbers of gradients. Prints JSON.

Both models fit into one bucket. Run on every rank.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

import hora.torch as hvd
import torch

import cuda_simulator

GRADIENT_COUNTS = (4, 24)
SHAPE = (2, 3, 2, 2)

# These operators of PyTorch launch no kernel. Allocations are counted separately.
WITHOUT_LAUNCH = frozenset(
    f"aten::{name}"
    for name in [
        "alias",
        "as_strided",
        "contiguous",
        "detach",
        "empty",
        "empty_like",
        "movedim",
        "new_empty",
        "record_stream",
        "resolve_conj",
        "resolve_neg",
        "slice",
        "unsqueeze",
        "view",
    ]
)


@dataclass(frozen=True)
class Option:
    arguments: dict = field(default_factory=dict)  # of DistributedOptimizer
    uses_wrap_optimizer: bool = False
    undeclared_passes: int = 0
    has_weight: bool = False
    has_statistics: bool = False  # the model has one normalization layer per gradient
    is_deterministic: bool = False
    is_graph: bool = False  # a CUDA graph keeps the tensors in which it returns the gradients
    assigns: bool = False  # the script replaces the reduced gradients
    clips: bool = False
    memory_format: torch.memory_format = torch.contiguous_format
    dtype: torch.dtype = torch.float32


FP16 = {"compression": hvd.Compression.fp16}
OPTIONS = {
    "default": Option(),
    "no overlap": Option({"overlap": False}),
    "sum": Option({"op": hvd.Sum}),
    "predivide": Option({"gradient_predivide_factor": 2.0}),
    "groups": Option({"groups": 2}),
    "accumulation": Option({"backward_passes_per_step": 2}),
    "weights": Option(has_weight=True),
    "weights of float16": Option(has_weight=True, dtype=torch.float16),
    "deterministic": Option(is_deterministic=True),
    "CUDA graph": Option(is_graph=True),
    "assigned gradients": Option(assigns=True),
    "clipping": Option(clips=True),
    "wrap_optimizer": Option(uses_wrap_optimizer=True, clips=True),
    "wrap_optimizer, weights": Option(uses_wrap_optimizer=True, has_weight=True),
    "wrap_optimizer, two passes": Option(uses_wrap_optimizer=True, undeclared_passes=1, clips=True),
    "wrap_optimizer, statistics": Option(uses_wrap_optimizer=True, has_statistics=True),
    "fp16": Option(FP16),
    "bf16": Option({"compression": hvd.Compression.bf16}),
    "channels last": Option(memory_format=torch.channels_last),
    "all at once": Option(
        FP16, has_weight=True, is_deterministic=True, memory_format=torch.channels_last
    ),
}


class Backward(torch.autograd.Function):
    """Gives the parameters the gradients that a function returns."""

    @staticmethod
    def forward(context, make_gradients, *_parameters):
        context.make_gradients = make_gradients
        return torch.zeros((), device="cuda")

    @staticmethod
    def backward(context, _gradient):
        return None, *context.make_gradients()


class Training:
    def __init__(self, option: Option, count: int, is_wrapped: bool) -> None:
        self.option = option
        self.is_wrapped = is_wrapped
        zeros = torch.zeros(SHAPE, device="cuda", dtype=option.dtype)
        self.parameters = [
            zeros.clone(memory_format=option.memory_format).requires_grad_() for _ in range(count)
        ]
        self.outputs = [torch.zeros_like(each) for each in self.parameters if option.is_graph]
        self.optimizer = torch.optim.SGD(self.parameters, lr=0.0)
        if is_wrapped and option.uses_wrap_optimizer:
            model = torch.nn.ModuleList(
                torch.nn.BatchNorm1d(2, affine=False, device="cuda")
                for _ in range(count * option.has_statistics)
            )
            self.optimizer = hvd.wrap_optimizer(self.optimizer, model, check_replicas=False)
        elif is_wrapped:
            self.optimizer = hvd.DistributedOptimizer(
                self.optimizer, check_replicas=False, **option.arguments
            )

    def make_gradients(self) -> list[torch.Tensor]:
        if self.option.is_graph:
            return [output.fill_(hvd.rank()) for output in self.outputs]
        return [torch.full_like(parameter, hvd.rank()) for parameter in self.parameters]

    def step(self) -> None:
        option = self.option
        optimizer = self.optimizer
        optimizer.zero_grad()
        if option.has_weight and self.is_wrapped:
            optimizer.set_weight(1 + hvd.rank())
        for _ in range(
            option.arguments.get("backward_passes_per_step", 1) + option.undeclared_passes
        ):
            Backward.apply(self.make_gradients, *self.parameters).backward()
        synchronizes = self.is_wrapped and (option.assigns or option.clips)
        synchronizes &= not option.uses_wrap_optimizer
        if synchronizes:
            optimizer.synchronize()
        for parameter in self.parameters:
            if option.assigns:
                parameter.grad = parameter.grad / 2
            elif option.clips:
                parameter.grad.mul_(0.5)
        with optimizer.skip_synchronize() if synchronizes else contextlib.nullcontext():
            optimizer.step()


@contextlib.contextmanager
def returned_without_a_copy(outputs: list[torch.Tensor]) -> Iterator[None]:
    """Lets autograd use the tensors as ``.grad``, as Inductor does for those of a CUDA graph."""
    torch._C._set_cached_tensors_enabled(True)
    for output in outputs:
        torch._C._add_cached_tensor(output)
    yield
    for output in outputs:
        torch._C._remove_cached_tensor(output)
    torch._C._set_cached_tensors_enabled(False)


def count_work() -> Counter[str]:
    allocations = torch.cuda.memory_stats()["allocation.all.allocated"]
    return Counter(cuda_simulator.count_work(), allocations=allocations)


def is_launch(event) -> bool:
    """Returns whether the event is an operator that launches, and that no other one has called."""
    parent = event.cpu_parent
    is_nested = parent is not None and parent.name.startswith("aten::")
    return event.name.startswith("aten::") and not is_nested and event.name not in WITHOUT_LAUNCH


def count_third_step(training: Training) -> Counter[str]:
    with returned_without_a_copy(training.outputs):
        training.step()
        training.step()
        before = count_work()
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            training.step()
        work = count_work()
    work.subtract(before)
    return Counter(work, pytorch_launches=sum(map(is_launch, profile.events())))


def measure(option: Option, count: int) -> dict:
    torch.use_deterministic_algorithms(option.is_deterministic)
    training = Training(option, count, is_wrapped=True)
    work = count_third_step(training)
    work.subtract(count_third_step(Training(option, count, is_wrapped=False)))
    gradients = torch.stack([parameter.grad for parameter in training.parameters])
    return {"work": work, "gradients": sorted(set(gradients.flatten().tolist()))}


def main() -> None:
    hvd.init()
    hvd.set_device()
    torch.autograd.set_multithreading_enabled(False)  # the profiler then sees the hooks
    report = {
        name: [measure(option, count) for count in GRADIENT_COUNTS]
        for name, option in OPTIONS.items()
    }
    if hvd.rank() == 0:
        print(json.dumps(report))


if __name__ == "__main__":
    main()
