"""Lifetime of the operands of compiled operators, which are not Python objects.

The tests call the C function table that the operator library uses.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import threading

import pytest
import torch
from hora import _core
from support.jobs.waiting import wait_until

pytestmark = pytest.mark.depends_on_backend


class Tensor(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_void_p),
        ("dtype", ctypes.c_int32),
        ("gpu", ctypes.c_int32),
        ("ndim", ctypes.c_int32),
        ("dims", ctypes.POINTER(ctypes.c_int64)),
    )


class Call(ctypes.Structure):
    _fields_ = (
        ("name", ctypes.c_char_p),
        ("kind", ctypes.c_int32),
        ("reduce_op", ctypes.c_int32),
        ("root_rank", ctypes.c_int32),
        ("process_set", ctypes.c_int32),
        ("prescale", ctypes.c_double),
        ("postscale", ctypes.c_double),
        ("inputs", ctypes.POINTER(Tensor)),
        ("outputs", ctypes.POINTER(Tensor)),
        ("tensor_count", ctypes.c_size_t),
        ("splits", ctypes.POINTER(ctypes.c_int64)),
        ("split_count", ctypes.c_size_t),
    )


class Result(ctypes.Structure):
    _fields_ = (
        ("owner", ctypes.c_void_p),
        ("error", ctypes.c_char_p),
        ("in_use", ctypes.c_bool),
        ("bytes", ctypes.c_size_t),
        ("rows", ctypes.POINTER(ctypes.c_int64)),
        ("row_count", ctypes.c_size_t),
    )


FLOAT32 = 10  # hora/tensor/dtype.h
Drop = ctypes.CFUNCTYPE(None, ctypes.c_void_p)


class Api(ctypes.Structure):
    _fields_ = (
        ("version", ctypes.c_uint32),
        ("place", ctypes.c_void_p),
        ("run", ctypes.CFUNCTYPE(None, ctypes.POINTER(Call), ctypes.POINTER(Result))),
        ("keep", ctypes.CFUNCTYPE(None, ctypes.POINTER(Result), ctypes.c_void_p, Drop)),
        ("fetch", ctypes.c_void_p),
        ("release", ctypes.CFUNCTYPE(None, ctypes.POINTER(Result))),
    )


class Operator:
    """A small GPU allreduce, run the way the operator library runs it."""

    def __init__(self, name: str) -> None:
        self.api = Api.from_address(_core.torch_ops_api())
        assert self.api.version == 3
        self.dims = (ctypes.c_int64 * 1)(8)
        self.values = torch.ones(8, device="cuda")
        self.tensor = Tensor(
            self.values.data_ptr(), FLOAT32, self.values.device.index, 1, self.dims
        )
        self.call = Call(
            name.encode(),
            int(_core.ALLREDUCE),
            int(_core.SUM),
            -1,
            0,
            1.0,
            1.0,
            ctypes.pointer(self.tensor),
            ctypes.pointer(self.tensor),
            1,
            None,
            0,
        )
        self.result = Result()
        self.dropped: list[int] = []
        self.drop = Drop(self.dropped.append)

    def run(self) -> None:
        self.api.run(self.call, self.result)

    def keep(self) -> None:
        self.api.keep(self.result, 77, self.drop)
        self.api.release(self.result)


def await_submitted(name: str) -> None:
    wait_until(lambda: name in [pending[2] for pending in _core.pending()], name, 20)


def test_operands_are_released_after_a_successful_run(hvd):
    operator = Operator("operands.done")
    operator.run()
    assert not operator.result.error
    assert not operator.result.in_use
    assert operator.values.tolist() == [float(hvd.size())] * 8
    operator.api.release(operator.result)


def test_rejected_operation_does_not_use_its_operands(hvd):
    operator = Operator("operands.captured")
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        operator.values.zero_()
        operator.run()
    assert b"allreduce 'operands.captured': the current stream is being" in operator.result.error
    assert not operator.result.in_use
    operator.api.release(operator.result)


def run_interrupted(operator: Operator, name: str) -> None:
    main = threading.current_thread()

    def interrupt():
        await_submitted(name)
        signal.pthread_kill(main.ident, signal.SIGUSR1)

    def raise_error(*_):
        raise RuntimeError("a test interrupts it")

    before = signal.signal(signal.SIGUSR1, raise_error)
    thread = threading.Thread(target=interrupt)
    thread.start()
    operator.run()
    thread.join()
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.ranks(2)
def test_operands_stay_when_the_wait_is_interrupted(hvd):
    operator = Operator("operands.interrupted")
    interrupted = hvd.rank() == 0
    if interrupted:
        run_interrupted(operator, "operands.interrupted")
        assert b"a test interrupts it" in operator.result.error
        assert operator.result.in_use, "the operation is still pending"
        operator.keep()
        assert operator.dropped == []
    hvd.barrier()
    if not interrupted:
        operator.run()
        assert not operator.result.error
        operator.api.release(operator.result)
    # Each operation frees the operands that the device has finished with.
    dropped = (torch.tensor(not interrupted or operator.dropped == [77]) for _ in range(1000))
    assert any(hvd.allreduce(each, op=hvd.Min) for each in dropped)
    assert operator.values.tolist() == [float(hvd.size())] * 8


def test_operands_stay_until_shutdown_after_a_lost_device(hvd, simulator, restart):
    if os.environ.get("HORA_GPU_BACKEND") != "staged":
        pytest.skip("NCCL operations are done once they are on the device")
    operator = Operator("operands.lost")
    thread = threading.Thread(target=operator.run)
    with simulator.held(torch.cuda.current_stream()), contextlib.ExitStack() as stack:
        thread.start()
        if hvd.rank() == 0:
            await_submitted("operands.lost")
            stack.enter_context(simulator.lost_device())
        thread.join()
    in_use = operator.result.in_use
    try:
        assert operator.result.error
        assert in_use or hvd.rank() != 0, "the device may still be using the operands"
        if in_use:
            operator.keep()
            assert operator.dropped == []
    finally:
        hvd.shutdown()
    assert operator.dropped == ([77] if in_use else [])
