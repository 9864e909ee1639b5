"""Usage errors that the job survives: each one raises, and the next operation works.

The case numbers refer to the list of all bad inputs in integration/operations/test_bad_input.py.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from hora.errors import MismatchError, NotInitializedError, UsageError

CASES = {}


def case(label: str, ranks: int = 1) -> Callable[[Callable[[Any], None]], Callable[[Any], None]]:
    """Registers a function as a case of the last test in this file."""

    def add(function: Callable[[Any], None]) -> Callable[[Any], None]:
        CASES[label] = pytest.param(function, id=label, marks=pytest.mark.ranks(ranks))
        return function

    return add


def is_last(hvd: Any) -> bool:
    return hvd.rank() == hvd.size() - 1


# What the last rank does differently, and the values that the error must quote.
MISMATCHES = {
    "B01 shape": (
        lambda hvd, name: hvd.allreduce(torch.ones(3 if is_last(hvd) else 2), name=name),
        ["[2]", "[3]"],
    ),
    "B01 dimensions": (
        lambda hvd, name: hvd.broadcast(torch.ones((2, 1) if is_last(hvd) else (2,)), 0, name=name),
        ["[2]", "[2, 1]"],
    ),
    "B02 dtype": (
        lambda hvd, name: hvd.allreduce(
            torch.ones(2, dtype=torch.int32 if is_last(hvd) else torch.float16), name=name
        ),
        ["float16", "int32"],
    ),
    "B03 kind": (
        lambda hvd, name: (
            hvd.allgather(torch.ones(2), name=name)
            if is_last(hvd)
            else hvd.allreduce(torch.ones(2), name=name)
        ),
        ["allreduce", "allgather"],
    ),
    "B04 op": (
        lambda hvd, name: hvd.allreduce(
            torch.ones(2), op=hvd.Max if is_last(hvd) else hvd.Sum, name=name
        ),
        ["sum", "max"],
    ),
    "B05 root": (
        lambda hvd, name: hvd.broadcast(torch.ones(2), 1 if is_last(hvd) else 0, name=name),
        ["root", "0", "1"],
    ),
    "B07 rows": (
        lambda hvd, name: hvd.allgather(torch.ones(2, 5 if is_last(hvd) else 4), name=name),
        ["4]", "5]"],
    ),
    "B04 prescale": (
        lambda hvd, name: hvd.allreduce(
            torch.ones(2), prescale_factor=0.25 if is_last(hvd) else 0.5, name=name
        ),
        ["0.5", "0.25"],
    ),
}


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.parametrize("label", MISMATCHES)
def test_a_mismatch_is_an_error_on_every_rank(hvd, label):
    call, values = MISMATCHES[label]
    name = f"mismatch.{label}"
    for _ in range(3):  # the third round hits the response cache
        with pytest.raises(MismatchError) as caught:
            call(hvd, name)
        text = str(caught.value)
        assert name in text
        for expected in [*values, str(hvd.size() - 1), "rank"]:
            assert expected in text, text
        # The engine still works, also under this name.
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum, name=name).item() == hvd.size()


@case("B05 invalid root rank")
def _(hvd):
    for root in (-1, 99):
        with pytest.raises(UsageError, match=str(root)):
            hvd.broadcast(torch.ones(1), root)


@case("B07 invalid alltoall splits")
def _(hvd):
    for each in ([3], [1, 1], [-1], [1.5]):
        with pytest.raises(UsageError, match="splits"):
            hvd.alltoall(torch.ones(2 * hvd.size()), splits=each * hvd.size())


@case("B16 exception in a then() callback")
def _(hvd):
    def fail(_):
        raise KeyError("mine")

    handle = hvd.allreduce_async(torch.ones(1), name="then").then(fail)
    with pytest.raises(KeyError, match="mine"):
        handle.wait()


@case("B17 Ctrl-C during wait", ranks=2)
def _(hvd):
    if hvd.rank() == 0:
        handle = hvd.allreduce_async(torch.ones(1), name="interrupted", op=hvd.Sum)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - the timer may fire before the wait
            threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
            handle.wait(timeout=10)
    hvd.barrier()
    if hvd.rank() != 0:
        handle = hvd.allreduce_async(torch.ones(1), name="interrupted", op=hvd.Sum)
    assert handle.wait().item() == hvd.size()


@case("B24 a rank that holds the GIL", ranks=2)
def _(hvd):
    if is_last(hvd):
        ctypes.PyDLL(None).usleep(300_000)  # keeps the GIL
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


@case("B33 tensors without elements or dimensions")
def _(hvd):
    assert hvd.allreduce(torch.ones(0, 3)).shape == (0, 3)
    assert hvd.allgather(torch.ones(0, 3)).shape == (0, 3)
    assert hvd.broadcast(torch.ones(0), 0).shape == (0,)
    assert hvd.allreduce(torch.tensor(2)).shape == ()
    assert len(hvd.allgather(torch.ones(hvd.rank()))) == sum(range(hvd.size()))
    if hvd.size() > 1:
        with pytest.raises(MismatchError, match="shape"):
            hvd.allreduce(torch.ones(hvd.rank()), name="some are empty")


@case("B35 out of memory")
def _(hvd):
    with pytest.raises(RuntimeError, match="memory"):
        hvd.allreduce(torch.ones(1).expand(1 << 46))
    with pytest.raises(RuntimeError, match="memory"):
        hvd.allgather(torch.ones(1, dtype=torch.uint8).expand(1 << 46))


@case("B36 unsupported tensor types")
def _(hvd):
    quantized = torch.quantize_per_tensor(torch.ones(2, device="cpu"), 0.1, 0, torch.qint8)
    nested = torch.nested.nested_tensor([torch.ones(1), torch.ones(2)])
    meta = torch.ones(2, device="meta")
    for tensor in (
        torch.eye(2, device="cpu").to_sparse_csr(),
        quantized,
        nested,
        meta,
        [1.0],
        "text",
    ):
        with pytest.raises(UsageError):
            hvd.allreduce(tensor)
        with pytest.raises(UsageError):
            hvd.broadcast_(tensor, 0)
    with pytest.raises(UsageError):
        hvd.allreduce(torch.ones(2, dtype=torch.complex64), op=hvd.Max)


@case("B43 a tensor that several operations read at once")
def _(hvd):
    tensor = torch.ones(1 << 16)
    handles = [hvd.allreduce_async(tensor, name=f"reader {n}", op=hvd.Sum) for n in range(8)]
    assert all(handle.wait().eq(hvd.size()).all() for handle in handles)


@case("B45 second init with different arguments")
def _(hvd):
    hvd.init(comm=[0])
    hvd.init(comm=range(99))


@case("B46 shutdown by a thread, a signal and a finalizer")
def _(hvd):
    class Final:
        def __del__(self):
            hvd.shutdown()

    def by_signal():
        old = signal.signal(signal.SIGUSR1, lambda *_: hvd.shutdown())
        signal.raise_signal(signal.SIGUSR1)
        signal.signal(signal.SIGUSR1, old)

    def by_thread():
        thread = threading.Thread(target=hvd.shutdown)
        thread.start()
        thread.join()

    def by_finalizer():
        one = Final()
        one.self = one
        del one
        gc.collect()

    for end in (by_thread, by_signal, by_finalizer):
        end()
        assert not hvd.is_initialized()
        with pytest.raises(NotInitializedError):
            hvd.allreduce(torch.ones(1))
        hvd.init()


@case("B49 64 threads at once")
def _(hvd):
    def work(number):
        return [
            hvd.allreduce(torch.full((9,), number + 0.0), name=f"{number}.{turn}", op=hvd.Sum)[
                0
            ].item()
            for turn in range(5)
        ]

    with ThreadPoolExecutor(64) as pool:
        assert list(pool.map(work, range(64))) == [[n * hvd.size() * 1.0] * 5 for n in range(64)]


@case("B74 elastic state with mismatched shapes", ranks=2)
def _(hvd):
    state = hvd.elastic.TorchState(torch.nn.Linear(2 + is_last(hvd), 1), epoch=0)
    with pytest.raises(MismatchError, match="weight"):
        state.sync()


@case("B77 names of any length and content")
def _(hvd):
    with pytest.raises(UsageError, match="name must have 1 to"):
        hvd.allreduce(torch.ones(1), name="x" * 65536)
    names = ["a\0b", "a\0c", "a", "é" * 100, "\n", "%s{}"]
    handles = [
        hvd.allreduce_async(torch.full((n + 1,), 1.0), name=name) for n, name in enumerate(names)
    ]
    assert [len(handle.wait()) for handle in handles] == [1, 2, 3, 4, 5, 6]


@case("B78 an operation in the hook of a backward pass that fails")
def _(hvd):
    def hook(gradient):
        try:
            raise KeyError("mine")
        finally:
            hvd.allreduce_(gradient.clone())

    weight = torch.ones(3, requires_grad=True)
    weight.register_hook(hook)
    with pytest.raises(KeyError, match="mine"):
        (2 * weight).sum().backward()


@case("B79 changed PyTorch defaults")
def _(hvd):
    try:
        torch.set_default_dtype(torch.float64)
        assert hvd.allreduce(torch.ones(1)).dtype is torch.float64
        with torch.inference_mode():
            assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()
        with torch.device("meta"):
            hvd.barrier()
            assert hvd.broadcast_object(5, 0) == 5
    finally:
        torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize("bad_input", CASES.values())
def test_next_operation_works_after_bad_input(hvd, bad_input):
    bad_input(hvd)
    found = hvd.allreduce(torch.arange(1000) * (hvd.rank() + 1), op=hvd.Sum)
    assert torch.equal(found, torch.arange(1000) * sum(range(hvd.size() + 1)))
