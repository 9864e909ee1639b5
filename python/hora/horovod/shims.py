"""Horovod's public names outside of ``horovod.torch`` that scripts and test suites import.

The argument ``verbose`` of the feature queries has no effect.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from importlib.util import find_spec
from typing import Any, TypeVar

from hora.errors import HoraError
from hora.launch.function import run as run_function

__all__ = [
    "HorovodInternalError",
    "ccl_built",
    "check_extension",
    "check_installed_version",
    "ddl_built",
    "env",
    "extension_available",
    "get_env_rank_and_size",
    "get_version_mismatch_message",
    "gloo_built",
    "gpu_available",
    "in_thread",
    "is_version_greater_equal_than",
    "mpi_built",
    "nccl_built",
    "num_rank_is_power_2",
    "run",
    "split_list",
]

Item = TypeVar("Item")
HorovodInternalError = HoraError


def get_version_mismatch_message(name: str, version: str, installed_version: str | None) -> str:
    """Returns a message about a version mismatch of the package ``name``."""
    return f"{name} is {version} here, but {installed_version} was expected"


@functools.wraps(run_function)
def run(*args: Any, **kwargs: Any) -> list[Any]:
    """Calls ``hora.run`` with the Horovod alias enabled in the ranks."""
    return run_function(*args, horovod=True, **kwargs)


def in_thread(
    target: Callable[..., Any],
    args: Sequence[Any] = (),
    name: str | None = None,
    daemon: bool = True,
    silent: bool = False,
) -> threading.Thread:
    """Starts a thread that calls ``target(*args)`` and returns it.

    ``silent`` drops an exception of ``target`` instead of printing it. Raises ValueError when
    ``args`` is not a tuple or list.
    """
    if not isinstance(args, (tuple, list)):
        raise ValueError(f"args must be a tuple, e.g. (arg,), not {type(args).__name__}")

    def quiet(*values: Any) -> None:
        with suppress(BaseException) if silent else nullcontext():
            target(*values)

    thread = threading.Thread(target=quiet, args=tuple(args), name=name, daemon=daemon)
    thread.start()
    return thread


def check_extension(*_args: Any, **_kwargs: Any) -> None:
    """Does nothing. Importing ``hora.torch`` already checks the extension."""


def check_installed_version(*_args: Any, **_kwargs: Any) -> None:
    """Does nothing. hora is not built for a specific PyTorch version."""


def extension_available(name: str, verbose: bool = False) -> bool:
    """Returns whether ``name`` is "torch" or "tensorflow", and that package is installed."""
    return name in ("torch", "tensorflow") and find_spec(name) is not None


def get_env_rank_and_size() -> tuple[int, int]:
    """Returns the rank and size from the launcher's variables, without ``init``; else (0, 1)."""
    for prefix in ("HOROVOD", "HORA", "OMPI_COMM_WORLD", "PMI"):
        rank, size = (os.environ.get(f"{prefix}_{name}") for name in ("RANK", "SIZE"))
        if rank is not None and size is not None:
            return int(rank), int(size)
    return 0, 1


def is_version_greater_equal_than(ver: str, target: str) -> bool:
    """Compares the leading numbers of two versions, such as "2.22.0rc1" and "2.6"."""

    def numbers(version: str) -> list[int]:
        leading = re.split(r"[^\d.]", version)[0].split(".")
        return [int(part or 0) for part in (*leading, "0", "0")][:3]

    return numbers(ver) >= numbers(target)


def gpu_available(name: str, verbose: bool = False) -> bool:
    """Returns whether ``name`` is PyTorch and hora was built with CUDA."""
    from hora.probes.gpus import has_cuda_plugin

    return "torch" in name and has_cuda_plugin()


def _not_built(verbose: bool = False) -> bool:
    """Returns False, because hora does not support this library."""
    return False


ddl_built = ccl_built = _not_built


def nccl_built(verbose: bool = False) -> bool:
    """Returns whether NCCL is available. See ``hora.torch.nccl_built``."""
    from hora.introspection import nccl_built as built

    return built() > 0


def mpi_built(verbose: bool = False) -> bool:
    """Returns whether the MPI plugin is available. See ``hora.torch.mpi_built``."""
    from hora.introspection import mpi_built as built  # Imported late because it loads the core.

    return built()


def gloo_built(verbose: bool = False) -> bool:
    """Returns whether the Gloo plugin is available. See ``hora.torch.gloo_built``."""
    from hora.introspection import gloo_built as built

    return built()


@contextmanager
def env(**variables: str | None) -> Iterator[None]:
    """Sets environment variables within the block. A value of None is skipped."""
    values = {name: value for name, value in variables.items() if value is not None}
    previous = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def num_rank_is_power_2(count: int) -> bool:
    """Returns whether ``count`` is a power of two, including 1."""
    return count > 0 and count & (count - 1) == 0


def split_list(items: Sequence[Item], count: int) -> list[Sequence[Item]]:
    """Splits ``items`` into ``count`` consecutive parts. The first ones take the remainder."""
    size, longer = divmod(len(items), count)
    ends = [size * part + min(part, longer) for part in range(count + 1)]
    return [items[begin:end] for begin, end in itertools.pairwise(ends)]
