"""Simulated GPUs for tests: the engine's CUDA plugin on fake devices, and matching tensor classes.

Device memory is CPU tensor memory, and each stream is a thread that runs its work in order.
``hold`` pauses a stream, so that a test can observe what waits for it.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.utils._pytree import tree_map

_ROOT = Path(__file__).parents[2]
_CAPSULE = b"dlpack_exchange_api"
_DTYPES = {  # DLPack's code and bits
    torch.uint8: (1, 8), torch.int32: (0, 32), torch.int64: (0, 64), torch.float16: (2, 16),
    torch.float32: (2, 32), torch.float64: (2, 64),
}  # fmt: skip


# Memory of released tensors. As with PyTorch's allocator, it is not reused until the stream has
# finished the work that was pending at the release.
_dropped: list[torch.Tensor] = []


def _free_in_order(owner: object, values: torch.Tensor) -> None:
    weakref.finalize(owner, _dropped.append, values).atexit = False


def plugin_folder() -> Path | None:
    """Returns the directory of the simulated hora_cuda.so, or None if it was not built."""
    named = os.environ.get("HORA_SIMULATED_CUDA")
    built = [_ROOT / "build" / preset / "tests/cpp/simulated" for preset in ("release", "dev")]
    for folder in [Path(named)] if named else built:
        if (folder / "hora_cuda.so").exists():
            return folder
    return None


def fake_nccl() -> Path | None:
    """Returns the path of the fake NCCL library, or None if it was not built."""
    folder = plugin_folder()
    library = None if folder is None else folder.parent / "libfake_nccl.so"
    return library if library is not None and library.exists() else None


class Gpu:
    """The plugin's simulated devices and this process's current stream on each."""

    def __init__(self, folder: Path) -> None:
        # RTLD_GLOBAL lets the fake NCCL find the stream functions.
        library = ctypes.CDLL(str(folder / "hora_cuda.so"), mode=os.RTLD_GLOBAL)
        library.simulated_stream.restype = ctypes.c_void_p
        library.simulated_stream.argtypes = [ctypes.c_int]
        for name in ("hold", "release", "synchronize", "begin_capture", "end_capture"):
            getattr(library, f"simulated_{name}").argtypes = [ctypes.c_void_p]
        library.simulated_end_capture.restype = ctypes.c_bool
        library.simulated_synchronize.argtypes.append(ctypes.c_int)
        library.simulated_synchronize.restype = ctypes.c_bool
        library.simulated_allocations.restype = ctypes.c_size_t
        library.simulated_limit_memory.argtypes = [ctypes.c_size_t]
        self._library = library
        self._current: dict[int, int] = {}
        self.asked = 0  # number of queries for the current stream
        self.allocated: list[tuple[int, int, int]] = []  # device, bytes, stream
        self.recorded: list[object] = []
        self.is_staged = True  # whether the engine stages through host memory

    def new_stream(self, device: int = 0) -> int:
        """Creates a stream that lives as long as the process."""
        return int(self._library.simulated_stream(device))

    def use(self, stream: int, device: int = 0) -> int:
        """Makes ``stream`` current and returns the previous stream."""
        before = self.current(device)
        self._current[device] = stream
        return before

    def current(self, device: int = 0) -> int:
        """Returns the current stream, like torch.cuda.current_stream."""
        self.asked += 1
        if device not in self._current:
            self._current[device] = self.new_stream(device)
        return self._current[device]

    def hold(self, stream: int) -> None:
        """Pauses the stream."""
        self._library.simulated_hold(stream)

    def release(self, stream: int) -> None:
        """Resumes the stream."""
        self._library.simulated_release(stream)

    @contextlib.contextmanager
    def capture(self, device: int = 0) -> Iterator[None]:
        """Captures the current stream and asserts that the result is a valid graph."""
        stream = self.current(device)
        self._library.simulated_begin_capture(stream)
        try:
            yield
        finally:
            valid = self._library.simulated_end_capture(stream)
        assert valid, "an illegal call invalidated the stream capture"

    def synchronize(self, device: int = 0) -> None:
        """Waits until the current stream has finished all of its work."""
        dropped = len(_dropped)
        assert self._library.simulated_synchronize(self.current(device), device)
        del _dropped[:dropped]

    def allocations(self) -> int:
        """Returns the number of live device allocations of the engine."""
        return int(self._library.simulated_allocations())

    def limit_memory(self, nbytes: int) -> None:
        """Makes device allocations of more than ``nbytes`` fail."""
        self._library.simulated_limit_memory(nbytes)

    def lose_after(self, calls: int) -> None:
        """Makes the n-th next call and all later ones fail as on a lost device. 0 disables this."""
        self._library.simulated_lose_after(calls)

    # --- Stand-ins for the CUDA callbacks of hora.torch ---

    def allocate(self, device: int, nbytes: int, stream: int) -> GpuTensor:
        self.allocated.append((device, nbytes, stream))
        return GpuTensor(torch.empty(nbytes, dtype=torch.uint8), device)

    def record(self, tensor: object) -> None:
        self.recorded.append(tensor)


class GpuTensor:
    """A tensor that the engine reads by attributes, like torch.Tensor before PyTorch 2.11."""

    layout = torch.strided
    requires_grad = False
    _version = 0

    def __init__(self, values: torch.Tensor, device: int = 0) -> None:
        self.values = values.contiguous()
        _free_in_order(self, self.values)
        self.dtype = values.dtype
        self.shape = tuple(values.shape)
        self.device = SimpleNamespace(type="cuda", index=device)

    def data_ptr(self) -> int:
        return self.values.data_ptr()

    def is_contiguous(self) -> bool:
        return True


class _DLTensor(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_index", ctypes.c_int32),
        ("ndim", ctypes.c_int32),
        ("code", ctypes.c_uint8),
        ("bits", ctypes.c_uint8),
        ("lanes", ctypes.c_uint16),
        ("shape", ctypes.POINTER(ctypes.c_int64)),
        ("strides", ctypes.POINTER(ctypes.c_int64)),
        ("byte_offset", ctypes.c_uint64),
    )


_Read = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.POINTER(_DLTensor))
_Stream = ctypes.PYFUNCTYPE(
    ctypes.c_int, ctypes.c_int32, ctypes.c_int32, ctypes.POINTER(ctypes.c_void_p)
)


class _ExchangeApi(ctypes.Structure):
    _fields_ = (
        ("major", ctypes.c_uint32),
        ("minor", ctypes.c_uint32),
        ("previous", ctypes.c_void_p),
        ("allocate", ctypes.c_void_p),
        ("managed_from_object", ctypes.c_void_p),
        ("managed_to_object", ctypes.c_void_p),
        ("tensor_from_object", _Read),
        ("current_work_stream", _Stream),
    )


def exchange_api(read: Callable[..., int], stream: Callable[..., int]) -> tuple[object, object]:
    """Returns a DLPack exchange API capsule, and an object that must outlive it."""
    api = _ExchangeApi(1, 3, None, None, None, None, _Read(read), _Stream(stream))
    make = ctypes.pythonapi.PyCapsule_New
    make.restype = ctypes.py_object
    make.argtypes = [ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p]
    return make(ctypes.addressof(api), _CAPSULE, None), api


def _capsule(gpu: Gpu) -> tuple[object, object]:
    """Returns ``exchange_api`` for tensors with ``values`` and ``device`` attributes."""
    dims: dict[tuple[int, ...], ctypes.Array[ctypes.c_int64]] = {}

    def array(numbers: tuple[int, ...]) -> object:
        if numbers not in dims:
            dims[numbers] = (ctypes.c_int64 * max(1, len(numbers)))(*numbers)
        return ctypes.cast(dims[numbers], ctypes.POINTER(ctypes.c_int64))

    def read(tensor: GpuTensor, out: ctypes._Pointer[_DLTensor]) -> int:
        values = tensor.values
        code, bits = _DTYPES[values.dtype]
        out[0] = _DLTensor(
            values.data_ptr(), 2, tensor.device.index, values.dim(), code, bits, 1,
            array(tuple(values.shape)), array(values.stride()), 0,
        )  # fmt: skip
        return 0

    def stream(kind: int, index: int, out: ctypes._Pointer[ctypes.c_void_p]) -> int:
        assert kind == 2
        out[0] = gpu.current(index)
        return 0

    return exchange_api(read, stream)


def plain_class(gpu: Gpu) -> type[GpuTensor]:
    """Returns a tensor class that the engine reads through DLPack's C exchange API."""
    capsule, api = _capsule(gpu)

    class PlainGpuTensor(GpuTensor):
        __dlpack_c_exchange_api__ = capsule
        keeps = api

        def is_neg(self) -> bool:
            return False

        is_conj = is_neg

    return PlainGpuTensor


def torch_class(gpu: Gpu) -> type[torch.Tensor]:
    """Returns a torch.Tensor subclass on "cuda" that waits for the stream and computes on the CPU.

    It does not support gradients, for which PyTorch requires a driver.
    """
    capsule, api = _capsule(gpu)

    class TorchGpuTensor(torch.Tensor):
        __dlpack_c_exchange_api__ = capsule
        keeps = api
        values: torch.Tensor

        @staticmethod
        def __new__(cls, values: torch.Tensor) -> TorchGpuTensor:
            self = torch.Tensor._make_wrapper_subclass(  # type: ignore[attr-defined]
                cls, values.shape, strides=values.stride(), dtype=values.dtype, device="cuda:0"
            )
            self.values = values
            _free_in_order(self, values)
            return self

        @classmethod
        def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
            gpu.synchronize()
            own = {**(kwargs or {})}
            if "device" in own:
                own["device"] = torch.device("cpu")
            inner = tree_map(lambda each: each.values if isinstance(each, cls) else each, args)
            result = function(*inner, **own)
            return tree_map(lambda e: cls(e) if isinstance(e, torch.Tensor) else e, result)

    def on_the_cpu(method):
        return lambda *args, **kwargs: TorchGpuTensor.__torch_dispatch__(method, (), args, kwargs)

    # These methods select the device before they dispatch, which fails without a driver.
    for name in ("copy_", "contiguous", "__getitem__", "set_", "resize_", "untyped_storage"):
        setattr(TorchGpuTensor, name, on_the_cpu(getattr(torch.Tensor, name)))
    return TorchGpuTensor


class TorchCuda(Gpu):
    """A ``Gpu`` with the stream API of ``torch.cuda``. Each thread starts on the default stream."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        library = self._library
        library.simulated_record.argtypes = [ctypes.c_void_p, ctypes.c_int]
        library.simulated_record.restype = ctypes.c_void_p
        library.simulated_wait.argtypes = [ctypes.c_void_p, ctypes.c_void_p]
        library.simulated_query.argtypes = [ctypes.c_void_p]
        library.simulated_destroy_event.argtypes = [ctypes.c_void_p]
        library.simulated_wait.restype = library.simulated_query.restype = ctypes.c_bool
        self.default_stream = self.create_stream()
        self._thread = threading.local()

    def create_stream(self, device: object = None) -> Stream:
        return Stream(self._library, self.new_stream())

    def current_stream(self, device: object = None) -> Stream:
        return getattr(self._thread, "stream", self.default_stream)

    def current(self, device: int = 0) -> int:
        return self.current_stream().cuda_stream

    @contextlib.contextmanager
    def stream(self, stream: Stream) -> Iterator[None]:
        before, self._thread.stream = self.current_stream(), stream
        try:
            yield
        finally:
            self._thread.stream = before


class Stream:
    """Stands in for ``torch.cuda.Stream`` on device 0."""

    device = torch.device("cuda", 0)

    def __init__(self, library: ctypes.CDLL, cuda_stream: int) -> None:
        self._library = library
        self.cuda_stream = cuda_stream

    def record_event(self) -> Event:
        return Event(self._library, self.cuda_stream)

    def wait_event(self, event: Event) -> None:
        assert self._library.simulated_wait(self.cuda_stream, event.cuda_event)

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())

    def synchronize(self) -> None:
        assert self._library.simulated_synchronize(self.cuda_stream, 0)


class Event:
    """Stands in for a recorded ``torch.cuda.Event``."""

    def __init__(self, library: ctypes.CDLL, cuda_stream: int) -> None:
        self._library = library
        self.cuda_event = library.simulated_record(cuda_stream, 0)
        weakref.finalize(self, library.simulated_destroy_event, self.cuda_event).atexit = False

    def query(self) -> bool:
        return bool(self._library.simulated_query(self.cuda_event))


@contextlib.contextmanager
def cuda_tensors(rank: int) -> Iterator[tuple[TorchCuda, type[torch.Tensor]]]:
    """Gives each rank its own GPU in the process groups created meanwhile, or skips the test."""
    from hora import _core
    from hora.torch.operations.tensors import PLAIN_TYPES

    folder, nccl = plugin_folder(), fake_nccl()
    if folder is None or nccl is None:
        pytest.skip("no simulated hora_cuda.so: build the C++ tests (make build)")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HORA_PLUGIN_DIRECTORY", str(folder))
        patch.setenv("HORA_NCCL_LIBRARY", str(nccl))
        patch.setenv("SIMULATED_DEVICES", "2")
        patch.setenv("SIMULATED_BOARD", f" of {rank}")
        gpu = TorchCuda(folder)
        tensor_class = torch_class(gpu)
        _patch_torch(patch, gpu, tensor_class)

        def allocate(device: int, nbytes: int, stream: int) -> torch.Tensor:
            return torch.empty(nbytes, dtype=torch.uint8, device="cuda")

        _core.set_cuda_callbacks(gpu.current, allocate, gpu.record)
        _core.set_tensor_types(tensor_class, *PLAIN_TYPES)
        yield gpu, tensor_class
        _core.set_tensor_types(*PLAIN_TYPES)


def _patch_torch(patch: pytest.MonkeyPatch, gpu: TorchCuda, tensor_class: type) -> None:
    """Replaces the functions that need a CUDA build of PyTorch."""
    empty, create_future = torch.empty, torch.futures.Future.__init__

    def empty_anywhere(*args, device=None, **kwargs):
        if device is None or torch.device(device).type != "cuda":
            return empty(*args, device=device, **kwargs)
        return tensor_class(empty(*args, **kwargs))

    patch.setattr(torch, "empty", empty_anywhere)
    patch.setattr(torch.futures.Future, "__init__", lambda self, **_: create_future(self))
    patch.setattr(torch.cuda, "Stream", gpu.create_stream)
    patch.setattr(torch.cuda, "stream", gpu.stream)
    patch.setattr(torch.cuda, "current_stream", gpu.current_stream)
    patch.setattr(torch.cuda, "get_device_capability", lambda device: (8, 0))
    patch.setattr(tensor_class, "record_stream", lambda tensor, stream: None)
    # The tensor class computes in __torch_dispatch__.
    patch.setattr(torch._C, "_DisableTorchDispatch", contextlib.nullcontext)


def place_on_hosts(patch: pytest.MonkeyPatch, rank: int, size: int) -> None:
    """Makes new process groups treat each half of the ranks as a host. They use the loopback."""
    patch.setattr(
        "hora.membership.rendezvous.rendezvous.host_identity", lambda: f"{2 * rank // size}"
    )
    # A derived group would keep the hosts of its parent.
    patch.setattr("hora.torch.distributed.communicator.Job.can_derive", lambda job, spec: False)
    patch.setenv("HORA_NETWORK_INTERFACES", "lo")
