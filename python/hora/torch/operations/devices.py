"""Selection of each rank's GPU, and the engine's callbacks for CUDA streams and memory."""

from __future__ import annotations

import sys

import torch

from hora import _core, runtime
from hora.core.worker_topology import is_topology_expected
from hora.errors import UsageError
from hora.torch.operations.tensors import has_own_memory

__all__ = ["device", "record_current_stream", "set_device"]

_pending: int | None = None  # the GPU that a replacement has selected before it joins the group


def device() -> torch.device:
    """Returns this rank's device: a GPU if there is one, else the CPU.

    The GPU is the one selected by ``set_device`` or by the first operation on a CUDA tensor. Until
    then it is the local rank modulo the number of GPUs, so ranks share GPUs if there are too few.
    """
    if not torch.cuda.is_available():
        return torch.device("cpu")
    chosen = _core.chosen_device() if runtime.is_initialized() else _pending
    if chosen is None:
        chosen = runtime.local_rank() % torch.cuda.device_count()
    return torch.device("cuda", chosen)


def set_device(device: int | str | torch.device | None = None) -> torch.device:
    """Selects this rank's GPU for hora, makes it PyTorch's current device, and returns it.

    Call this after ``init()`` and before allocating GPU memory. A rank uses one GPU; an operation
    on a CUDA tensor also selects it. Selecting the CPU, or the same GPU again, does nothing.

    Args:
        device: An index, a string such as ``"cuda:1"``, or a ``torch.device``. Defaults to
            ``hvd.device()``.

    Raises:
        UsageError: The process has no such GPU, or a different GPU is already selected.
        ResourceError: hora cannot use GPUs. The message names the missing component.
    """
    chosen = _parse_device(device)
    if chosen.type == "cpu":
        return chosen
    _check_cuda_device(chosen)
    if is_topology_expected():
        global _pending  # noqa: PLW0603
        _pending = chosen.index
    else:
        _core.choose_device(chosen.index)
    torch.cuda.set_device(chosen)
    return chosen


def _choose_pending_device() -> None:
    global _pending
    index, _pending = _pending, None
    if index is not None:
        _core.choose_device(index)


def receiving_gpu() -> torch.device:
    """Returns the GPU for a CUDA tensor that comes from another process.

    That is PyTorch's current GPU, unless it is the default, cuda:0, which may belong to another
    rank. Then it is ``device()``, or the first GPU in use if the process has used only other GPUs.
    """
    current = torch.cuda.current_device()
    if current != 0 or not runtime.is_initialized():
        return torch.device("cuda", current)
    own = device()
    is_in_use = torch._C._cuda_hasPrimaryContext  # type: ignore[attr-defined]
    used = filter(is_in_use, [own.index, *range(torch.cuda.device_count())])
    return torch.device("cuda", next(used, own.index))


def record_current_stream(tensors: object) -> None:
    """Prevents reuse of the memory of CUDA tensors until the current stream has finished with it.

    Takes a tensor, or nested lists and tuples. Ignores other objects.
    """
    if isinstance(tensors, list | tuple):
        for each in tensors:
            record_current_stream(each)
    elif isinstance(tensors, torch.Tensor) and tensors.is_cuda:
        if tensors.is_sparse:
            record_current_stream((tensors._indices(), tensors._values()))
        elif has_own_memory(tensors):
            with torch._C.DisableTorchFunctionSubclass():
                tensors.record_stream(torch.cuda.current_stream(tensors.device))


def _parse_device(spec: int | str | torch.device | None) -> torch.device:
    if spec is None:
        return device()
    try:
        if isinstance(spec, bool):
            raise TypeError
        parsed = torch.device("cuda", spec) if isinstance(spec, int) else torch.device(spec)
    except (TypeError, RuntimeError):
        raise UsageError(
            f"set_device({spec!r}): expected an index, a string such as 'cuda:1', or a torch.device"
        ) from None
    if parsed.type not in ("cuda", "cpu"):
        raise UsageError(f"set_device({spec!r}): only the CPU and CUDA devices are supported")
    if parsed.type == "cuda" and parsed.index is None:
        index = torch.cuda.current_device() if torch.cuda.is_available() else 0
        return torch.device("cuda", index)
    return parsed


def _check_cuda_device(chosen: torch.device) -> None:
    if torch.version.cuda is None:
        raise UsageError(
            f"set_device: PyTorch {torch.__version__} was built without CUDA, so there is no "
            f"{chosen}. Install a build with CUDA (https://pytorch.org/get-started), then "
            "reinstall hora"
        )
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if count == 0:
        raise UsageError(
            f"set_device: PyTorch finds no GPU, so there is no {chosen}. Check the driver with "
            "nvidia-smi; CUDA_VISIBLE_DEVICES may hide GPUs"
        )
    if chosen.index >= count:
        raise UsageError(
            f"set_device: there is no {chosen}, only cuda:0"
            + (f" to cuda:{count - 1}" if count > 1 else "")
            + "; CUDA_VISIBLE_DEVICES may hide others"
        )


def _current_stream(index: int) -> int:
    """Returns the current stream. Needed before PyTorch 2.11, whose DLPack does not report it."""
    return int(torch.cuda.current_stream(index).cuda_stream)


def _allocate(index: int, nbytes: int, stream: int) -> torch.Tensor:
    """Allocates an output, ordered on the engine's stream. Called on the engine's threads.

    The device guard must come first, or a thread without a current device would use device 0.
    """
    with torch.cuda.device(index):
        gpu = torch.device("cuda", index)
        external = torch.cuda.ExternalStream(stream, device=gpu)  # type: ignore[no-untyped-call]
        with torch.cuda.stream(external):
            return torch.empty(nbytes, dtype=torch.uint8, device=gpu)


def _empty_cache(index: int) -> None:
    """Releases PyTorch's cached memory on a device. Called on the engine's threads."""
    with torch.cuda.device(index):
        torch.cuda.empty_cache()


def _launch_needs() -> tuple[bool, bool]:
    """Returns whether the rounding must be reproducible, and whether PyTorch may use NCCL too.

    This runs for every gradient, and the public functions would make several more Python calls.
    """
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    return torch._C._get_deterministic_algorithms(), c10d is not None and bool(c10d._pg_map)


_core.set_cuda_callbacks(
    _current_stream, _allocate, record_current_stream, _empty_cache, _launch_needs
)
runtime.add_init_hook(_choose_pending_device)
