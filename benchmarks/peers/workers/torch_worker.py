"""Benchmark worker for hora's Python API or a torch.distributed backend. See worker.h.

    torch_worker.py {hora,hora-c10d,gloo,c10d} FOLDER

``c10d`` is a no-op process group, which measures the per-call overhead of torch.distributed.

Requests in addition to those of the native workers:
    burst ELEMENTS,… MODE SAMPLES   submits named tensors asynchronously, then waits for them
    facts                           replies "facts PID RSS INIT_SECONDS"
    train MODEL SAMPLES             runs steps of benchmarks/training with hora's optimizer
    loaders COUNT                   fetches a batch from a DataLoader with COUNT worker processes
                                    before each subsequent sample
"""

from __future__ import annotations

import functools
import itertools
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

Call = Callable[[], object]
IN_PLACE = ("allreduce", "broadcast")


class UnsupportedError(Exception):
    """The library does not support the request."""


def wait_for_imports(folder: Path) -> None:
    """Waits until all ranks have finished importing, so that ``init`` is timed without imports."""
    (folder / f"imported.{os.getpid()}").touch()
    while len(list(folder.glob("imported.*"))) < len(list(folder.glob("in.*"))):
        time.sleep(0.002)


class Hora:
    """Named, negotiated, blocking hora operations. Mode ``zero`` uses symmetric memory.

    Mode ``local`` does not communicate. It negates each tensor in place, which reads and writes
    the tensor once, the minimum for any reduction.
    """

    has_results = True
    batches: Iterator[Any] = itertools.repeat(None)

    def __init__(self, folder: Path) -> None:
        import hora.torch as hvd

        wait_for_imports(folder)
        begin = time.perf_counter()
        hvd.init()
        self.init_s = time.perf_counter() - begin
        self.hvd: Any = hvd
        self.rank, self.size = hvd.rank(), hvd.size()
        self._memory: dict[tuple[int, torch.dtype], torch.Tensor] = {}

    def empty(self, count: int, dtype: torch.dtype, mode: str) -> torch.Tensor:
        """Allocates an operand. Symmetric memory is cached for the next request of this size."""
        if mode in ("default", "local"):
            return torch.empty(count, dtype=dtype)
        if mode != "zero" or not hasattr(self.hvd, "symmetric_empty"):
            raise UnsupportedError(f"mode {mode}")
        if (count, dtype) not in self._memory:
            self._memory.clear()
            self._memory[count, dtype] = self.hvd.symmetric_empty(count, dtype=dtype)
        return self._memory[count, dtype]

    def barrier(self) -> None:
        self.hvd.barrier()

    def earliest(self, times: list[float]) -> list[float]:
        """Returns the elementwise minimum over the ranks, which share one machine's clock."""
        local = torch.tensor(times, dtype=torch.float64)
        return list(self.hvd.allreduce(local, op=self.hvd.Min).tolist())

    def call(self, op: str, source: torch.Tensor, target: torch.Tensor) -> Call:
        hvd, name = self.hvd, f"bench.{op}.{source.numel()}.{source.dtype}"
        return {
            "allreduce": lambda: hvd.allreduce_(target, name=name, op=hvd.Sum),
            "broadcast": lambda: hvd.broadcast_(target, 0, name=name),
            "allgather": lambda: hvd.allgather(source, name=name),
            "reducescatter": lambda: hvd.reducescatter(source, name=name, op=hvd.Sum),
            "alltoall": lambda: hvd.alltoall(source, name=name),
        }[op]

    def burst(self, tensors: list[torch.Tensor]) -> None:
        """Submits one named allreduce per tensor, as gradient hooks do, and waits for all."""
        hvd = self.hvd
        names = self._names(len(tensors))
        pairs = zip(tensors, names, strict=True)
        handles = [hvd.allreduce_async_(tensor, name=name, op=hvd.Sum) for tensor, name in pairs]
        for handle in handles:
            hvd.synchronize(handle)

    @functools.cache  # noqa: B019 — there is one object per process
    def _names(self, count: int) -> list[str]:
        return [f"burst.{count}.{i}" for i in range(count)]

    def shutdown(self) -> None:
        self.hvd.shutdown()


class ProcessGroup:
    """A torch.distributed backend. A burst is one flat bucket, except in mode ``each``."""

    batches: Iterator[Any] = itertools.repeat(None)

    def __init__(self, folder: Path, backend: str) -> None:
        import torch.distributed as dist

        self.has_results = backend != "fake"
        if not self.has_results:
            from torch.testing._internal.distributed import fake_pg  # noqa: F401 - registers it
        begin = time.perf_counter()
        dist.init_process_group(
            backend,
            init_method=f"file://{folder}/store",
            rank=int(os.environ["RANK"]),
            world_size=int(os.environ["WORLD_SIZE"]),
        )
        self.init_s = time.perf_counter() - begin
        self.dist: Any = dist
        self.rank, self.size = dist.get_rank(), dist.get_world_size()

    def empty(self, count: int, dtype: torch.dtype, mode: str) -> torch.Tensor:
        if mode not in ("default", "each"):
            raise UnsupportedError(f"mode {mode}")
        return torch.empty(count, dtype=dtype)

    def barrier(self) -> None:
        self.dist.barrier()

    def call(self, op: str, source: torch.Tensor, target: torch.Tensor) -> Call:
        dist = self.dist
        return {
            "allreduce": lambda: dist.all_reduce(target),
            "broadcast": lambda: dist.broadcast(target, 0),
            "allgather": lambda: dist.all_gather_into_tensor(target, source),
            "reducescatter": lambda: dist.reduce_scatter_tensor(target, source),
            "alltoall": lambda: dist.all_to_all_single(target, source),
        }[op]

    def burst(self, tensors: list[torch.Tensor]) -> None:
        for work in [self.dist.all_reduce(tensor, async_op=True) for tensor in tensors]:
            work.wait()

    def shutdown(self) -> None:
        self.dist.destroy_process_group()


Library = Hora | ProcessGroup


def value_at(rank: int, count: int, dtype: torch.dtype) -> torch.Tensor:
    """Returns the input of ``rank``. Matches ValueAt in values.h."""
    return (torch.arange(count) % 7 + rank + 1).to(dtype)


def expected(library: Library, op: str, count: int, dtype: torch.dtype) -> torch.Tensor:
    ranks = range(library.size)
    part = count // library.size
    local_slice = slice(library.rank * part, (library.rank + 1) * part)
    if op == "broadcast":
        return value_at(0, count, dtype)
    if op == "allgather":
        return torch.cat([value_at(rank, part, dtype) for rank in ranks])
    if op == "alltoall":
        return torch.cat([value_at(rank, count, dtype)[local_slice] for rank in ranks])
    total = sum(value_at(rank, count, torch.float32) for rank in ranks)
    assert isinstance(total, torch.Tensor)
    return (total if op == "allreduce" else total[local_slice]).to(dtype)


def time_samples(
    library: Library, call: Call, samples: int, calls: int, mode: str = ""
) -> list[float]:
    """Returns the microseconds per call of each sample, excluding one warmup sample."""
    begins, ends = [], []
    for _ in range(samples + 1):
        next(library.batches)
        library.barrier()
        begins.append(time.perf_counter())
        for _ in range(calls):
            call()
        ends.append(time.perf_counter())
    if mode == "local" and isinstance(library, Hora):
        begins = library.earliest(begins)  # a collective would wait for the last rank
    return [(end - begin) * 1e6 / calls for begin, end in zip(begins, ends, strict=True)][1:]


def run(library: Library, args: list[str]) -> str:
    op, dtype_name, nbytes, mode, samples, calls, check = args
    dtype: torch.dtype = getattr(torch, dtype_name)
    count = int(nbytes) // dtype.itemsize
    if op not in IN_PLACE:
        count -= count % library.size
    if count == 0:
        raise UnsupportedError("fewer elements than ranks")
    part = count // library.size
    source = library.empty(part if op == "allgather" else count, dtype, mode)
    target = source
    if op not in IN_PLACE:
        target = torch.zeros(part if op == "reducescatter" else count, dtype=dtype)
    call = source.neg_ if mode == "local" else library.call(op, source, target)
    wrong = 0
    if check == "1" and library.has_results and mode != "local":
        source.copy_(value_at(library.rank, source.numel(), dtype))
        result = call()
        actual = result if isinstance(result, torch.Tensor) else target
        wrong = int((actual != expected(library, op, count, dtype)).sum())
    source.zero_()
    times = time_samples(library, call, int(samples), int(calls), mode)
    return f"ok {wrong} " + " ".join(f"{time:.3f}" for time in times)


def negate_each(tensors: list[torch.Tensor]) -> None:
    for tensor in tensors:
        tensor.neg_()


def burst(library: Library, args: list[str]) -> str:
    """Handles ``burst ELEMENTS,… MODE SAMPLES`` with float32 tensors of the given sizes."""
    shape, mode, samples = args
    sizes = [int(elements) for elements in shape.split(",")]
    offsets = [0]
    for size in sizes:
        offsets.append(offsets[-1] + (size + 15) // 16 * 16)
    flat = library.empty(offsets[-1], torch.float32, mode)
    pairs = zip(offsets, sizes, strict=False)
    tensors = [flat[offset : offset + size] for offset, size in pairs]
    if isinstance(library, ProcessGroup) and mode == "default":
        tensors = [flat]
    if mode != "zero" and isinstance(library, Hora):
        tensors = [tensor.clone() for tensor in tensors]
    for tensor in tensors:
        tensor.fill_(library.rank + 1)
    library.barrier()
    library.burst(tensors)
    exact = sum(range(1, library.size + 1))
    wrong = sum(int((tensor != exact).sum()) for tensor in tensors)
    for tensor in tensors:
        tensor.zero_()
    work = negate_each if mode == "local" else library.burst
    times = time_samples(library, lambda: work(tensors), int(samples), 1, mode)
    return f"ok {wrong} " + " ".join(f"{time:.3f}" for time in times)


@functools.cache
def make_step(model: str) -> Call:
    sys.path.append(str(Path(__file__).parents[2] / "training"))
    from models import WORKLOADS
    from train_step import hora_step

    return hora_step(WORKLOADS[model]())


def train(library: Library, args: list[str]) -> str:
    """Handles ``train MODEL SAMPLES``."""
    times = time_samples(library, make_step(args[0]), 1, int(args[1]))
    return f"ok 0 {times[0]:.3f}"


class ImageDataset(torch.utils.data.Dataset[torch.Tensor]):
    """A practically infinite dataset of small images, each of which is cropped and flipped."""

    def __len__(self) -> int:
        return 1 << 40

    def __getitem__(self, index: int) -> torch.Tensor:
        image = torch.full((3, 64, 64), float(index % 7))
        return image[:, 4:60, 4:60].flip(2).contiguous()


def set_loaders(library: Library, workers: int) -> str:
    """Handles ``loaders COUNT``. A count of 0 stops the loader processes."""
    library.batches = itertools.repeat(None)
    if workers:
        loader = torch.utils.data.DataLoader(ImageDataset(), batch_size=16, num_workers=workers)
        library.batches = iter(loader)
    return "ok 0"


def process_stats(library: Library) -> str:
    """Returns the process ID, the resident bytes and the library's init time in seconds."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return f"facts {os.getpid()} {pages * os.sysconf('SC_PAGE_SIZE')} {library.init_s}"


def handle_request(library: Library, line: str) -> str:
    verb, *args = line.split()
    try:
        if measure := {"run": run, "burst": burst, "train": train}.get(verb):
            return measure(library, args)
        if verb == "loaders":
            return set_loaders(library, int(args[0]))
        return process_stats(library)
    except UnsupportedError as error:
        return f"unsupported {error}"
    except Exception as error:  # reported to the driver, which handles the failure
        return "error " + " ".join(str(error).split())


def main() -> int:
    kind, folder = sys.argv[1], Path(sys.argv[2])
    torch.set_num_threads(1)
    backend = "fake" if kind == "c10d" else kind.removesuffix("-c10d")
    library: Library = Hora(folder) if kind == "hora" else ProcessGroup(folder, backend)
    with (
        (folder / f"in.{library.rank}").open() as requests,
        (folder / f"out.{library.rank}").open("w", buffering=1) as replies,
    ):
        replies.write(f"ready {library.size}\n")
        for line in requests:
            if line.startswith("quit"):
                break
            replies.write(handle_request(library, line) + "\n")
    library.shutdown()
    return 0


if __name__ == "__main__":
    sys.exit(main())
