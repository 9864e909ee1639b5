"""The simulator reports programs that break a rule of CUDA, and accepts their corrected versions.

tests/cuda_simulator/run python -m pytest tests/cuda_simulator
"""

from __future__ import annotations

import ctypes
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import cuda_simulator

ELEMENTS = 1 << 14
cuda = ctypes.CDLL("libcuda.so.1")
both_versions = pytest.mark.parametrize("is_correct", [False, True], ids=["wrong", "correct"])


def assert_reported(pattern: str, *, unless: bool = False) -> None:
    violations = cuda_simulator.take_violations()
    if unless:
        assert violations == []
    else:
        assert violations and re.search(pattern, violations[0]), violations


def ones() -> torch.Tensor:
    tensor = torch.ones(ELEMENTS, device="cuda")
    torch.cuda.synchronize()
    return tensor


@pytest.fixture
def side():
    yield torch.cuda.Stream()
    torch.cuda.synchronize()


def test_random_numbers_follow_the_cuda_generators():
    def draw(seed):
        torch.cuda.manual_seed(seed)
        generators = (None, None, torch.Generator("cuda").manual_seed(seed + 10))
        return [torch.rand((), device="cuda", generator=each).item() for each in generators]

    assert draw(1) == draw(1) and len({*draw(1), *draw(2)}) == 6


def test_host_runs_ahead_of_a_busy_stream():
    def train(device: str) -> torch.Tensor:
        weight = torch.arange(12.0, device=device).view(4, 3).requires_grad_()
        optimizer = torch.optim.Adam([weight], lr=0.1)
        for step in range(3):
            rows = torch.arange(2, device=device) + step
            torch.nn.functional.cross_entropy(weight[rows], rows % 3).backward()
            optimizer.step()
        return torch.add(weight.detach(), 1, out=weight.new_empty(0))

    with cuda_simulator.held(torch.cuda.current_stream()):
        result = train("cuda")
        done = record_event()
        assert not any(map(torch.cuda.Event.query, 100 * [done]))
    torch.testing.assert_close(result.cpu(), train("cpu"))


def test_invalid_index_behind_a_busy_stream():
    with cuda_simulator.held(torch.cuda.current_stream()):
        ones_ = torch.ones(2, device="cuda")
        ones_.index_select(0, ones_.long() + 1)
    assert_reported("device-side assertion: .* aten::index_select")


# --- Races ---

ORDERINGS = {
    "event": lambda side: side.wait_stream(torch.cuda.current_stream()),
    "stream synchronization": lambda side: torch.cuda.current_stream().synchronize(),
    "device synchronization": lambda side: torch.cuda.synchronize(),
    "event query": lambda side: any(map(torch.cuda.Event.query, 100 * [record_event()])),
    "item": lambda side: torch.ones(1, device="cuda").item(),
}


def record_event() -> torch.cuda.Event:
    return torch.cuda.current_stream().record_event()


@pytest.mark.parametrize("ordering", [None, *ORDERINGS])
@pytest.mark.parametrize(("first", "second"), [("add_", "neg"), ("neg", "add_"), ("add_", "add_")])
def test_conflicting_operators_on_two_streams(side, first, second, ordering):
    tensor = ones()
    operators = {"add_": lambda: tensor.add_(1), "neg": tensor.neg}
    operators[first]()
    if ordering:
        ORDERINGS[ordering](side)
    with torch.cuda.stream(side):
        operators[second]()
    pattern = f"race: .* aten::{second} on stream .* by aten::{first} on the default stream"
    assert_reported(pattern, unless=ordering is not None)


def test_event_orders_only_the_work_before_it(side):
    tensor = ones()
    event = record_event()
    tensor.add_(1)
    side.wait_event(event)
    with torch.cuda.stream(side):
        tensor.sum()
    assert_reported("race")


def test_reads_and_disjoint_writes_do_not_conflict(side):
    shared = ones()
    matrix = ones().view(-1, 4)
    matrix[:, :2].add_(shared[0])
    with torch.cuda.stream(side):
        matrix[:, 2:].add_(shared[0])
        assert cuda_simulator.take_violations() == []
        matrix[-1, 1].zero_()
    assert_reported("writes 4 bytes")


@both_versions
def test_block_that_the_caching_allocator_reuses(side, is_correct):
    torch.cuda.empty_cache()
    tensor = ones()
    with torch.cuda.stream(side):
        tensor.sum()
    if is_correct:
        tensor.record_stream(side)
    del tensor
    torch.zeros(ELEMENTS, device="cuda")
    assert_reported("race: .* after the read by aten::sum", unless=is_correct)


@both_versions
@pytest.mark.parametrize("direction", ["to the host", "to the device"])
def test_host_access_to_pinned_memory_during_a_copy(side, direction, is_correct):
    tensor = ones()
    pinned = torch.zeros(ELEMENTS, pin_memory=True)
    with torch.cuda.stream(side):
        if direction == "to the host":
            pinned.copy_(tensor, non_blocking=True)
        else:
            tensor.copy_(pinned, non_blocking=True)
    if is_correct:
        side.synchronize()
    if direction == "to the host":
        assert pinned.sum() == ELEMENTS
    else:
        pinned.fill_(2)
    assert_reported("race: .* the host accesses pinned memory.* cudaMemcpy", unless=is_correct)


@both_versions
def test_kernel_of_hora(side, is_correct):
    import hora.torch as hvd

    hvd.init()
    tensor = ones()
    handle = hvd.allreduce_async_(tensor, op=hvd.Sum, prescale_factor=2)
    with torch.cuda.stream(side):
        handle.wait()
    with torch.cuda.stream(side if is_correct else None):
        tensor.sum()
    hvd.shutdown()
    assert_reported("race: .* after the write by a kernel of hora", unless=is_correct)


def test_copy_beyond_the_end_of_an_allocation():
    address = ctypes.c_void_p()
    size = ctypes.c_size_t
    assert cuda.cudaMalloc(ctypes.byref(address), size(100)) == 0
    assert cuda.cudaMemsetAsync(address, 0, size(101), None) != 0
    cuda.cudaGetLastError()
    assert_reported("invalid access: .* 101 bytes")


# --- Contexts ---


def test_context_on_a_second_gpu():
    ones()
    ThreadPoolExecutor().submit(torch.cuda.set_device, 1).result()
    assert_reported("context: .* creates a context on cuda:1")


# --- Stream capture ---


def allocate_on_another_thread(mode: int) -> None:
    def allocate() -> None:
        cuda.cudaThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(mode)))
        cuda.cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(1))

    ThreadPoolExecutor().submit(allocate).result()


FORBIDDEN = {
    "cudaStreamSynchronize": lambda event: torch.cuda.current_stream().synchronize(),
    "cudaDeviceSynchronize": lambda event: torch.cuda.synchronize(),
    "cudaEventQuery": lambda event: event.query(),
    "cudaStreamWaitEvent": lambda event: event.wait(),
    "cudaMalloc": lambda event: allocate_on_another_thread(mode=0),
}


@pytest.mark.parametrize("call", FORBIDDEN)
def test_forbidden_call_during_capture(side, call):
    event = record_event()
    assert cuda.cudaStreamBeginCapture(ctypes.c_void_p(side.cuda_stream), 0) == 0
    try:
        with torch.cuda.stream(side):
            FORBIDDEN[call](event)
    except RuntimeError:
        pass
    graph = ctypes.byref(ctypes.c_void_p())
    assert cuda.cudaStreamEndCapture(ctypes.c_void_p(side.cuda_stream), graph) != 0
    cuda.cudaGetLastError()
    assert_reported(f"capture: .* {call}")


def test_capture_runs_nothing_and_allows_relaxed_threads():
    tensor = ones()
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        tensor.add_(tensor * 2)
        allocate_on_another_thread(mode=2)
    assert tensor.sum().item() == ELEMENTS


# --- Unimplemented calls ---


@pytest.mark.parametrize("function", ["cudaMallocManaged", "cuMemCreate", "ncclCommShrink"])
def test_unimplemented_function(function):
    assert getattr(ctypes.CDLL(None), function)() != 0
    assert_reported(f"unimplemented: .* {function}")


def test_device_code():
    with pytest.raises(RuntimeError):
        torch._C._cuda_sleep(1)
    assert_reported("unimplemented: .* device code")


def test_operator_without_a_cpu_kernel():
    rows = ones().view(-1, 4)
    with pytest.raises(NotImplementedError):
        torch.batch_norm_gather_stats(rows, rows, rows, None, None, 0.1, 1e-5, 1)
    assert_reported("unimplemented: .* aten::batch_norm_gather_stats")
