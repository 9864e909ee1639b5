"""The functions of ``hora._core``: options, names, handles and directly readable tensors."""

from __future__ import annotations

import ctypes
import gc
import pickle
import weakref

import pytest
import torch
from hora import _core
from hora.errors import UsageError


class Subclass(torch.Tensor):
    """A tensor subclass, whose memory the engine must not read directly."""


READABLE = {
    "float32": lambda: torch.ones(3),
    "bfloat16": lambda: torch.ones(2, 3, dtype=torch.bfloat16),
    "uint64": lambda: torch.ones(3, dtype=torch.uint64),
    "complex": lambda: torch.ones(2, dtype=torch.complex64),
    "float8": lambda: torch.ones(2).to(torch.float8_e5m2),
    "parameter": lambda: torch.nn.Parameter(torch.ones(2)),
    "scalar": lambda: torch.tensor(1.0),
    "empty": lambda: torch.ones(0, 4).t(),
    "seven dimensions": lambda: torch.ones(1, 2, 1, 2, 1, 2, 1),
}
NEED_PREPARATION = {
    "strided": lambda: torch.ones(2, 3).t(),
    "expanded": lambda: torch.ones(1).expand(3),
    "negated": lambda: torch.ones(1, dtype=torch.complex64).conj().imag,
    "conjugated": lambda: torch.ones(1, dtype=torch.complex64).conj(),
    "sparse": lambda: torch.eye(2).to_sparse(),
    "meta": lambda: torch.ones(2, device="meta"),
    "subclass": lambda: torch.ones(2).as_subclass(Subclass),
    "list": lambda: [torch.ones(1)],
    "None": lambda: None,
    "number": lambda: 1.0,
}
SUM = _core.Options(_core.ALLREDUCE, reduce_op=_core.SUM)


@pytest.mark.parametrize("what", READABLE)
def test_engine_reads_plain_tensors_directly(hvd, what):
    tensor = READABLE[what]()
    assert _core.can_read(tensor)
    expected = torch.full_like(tensor, hvd.size()).detach()
    handle = _core.submit("direct", tensor, None, SUM)
    assert type(handle) is hvd.Handle
    assert torch.equal(handle.wait(), expected)
    assert tensor._version == 0
    assert _core.run("direct", tensor, tensor, SUM) is tensor
    assert torch.equal(tensor.detach(), expected)
    assert tensor._version == 1


@pytest.mark.parametrize("what", NEED_PREPARATION)
def test_engine_leaves_other_tensors_to_python(hvd, what):
    operand = NEED_PREPARATION[what]()
    if operand is not None:  # a broadcast has ranks without an input
        for start in (_core.submit, _core.run):
            assert start("other", operand, operand, SUM) is None
            assert start("other", operand, None, SUM) is None
        assert _core.submit("other", [torch.ones(1), operand], None, SUM, True) is None
    assert not _core.can_read(operand)
    assert hvd.allreduce(torch.ones(1), name="other", op=hvd.Sum).item() == hvd.size()


def test_result_keeps_the_subclass(hvd):
    tensor = torch.full((2, 2), 2.0).as_subclass(Subclass)
    for result in (
        hvd.allreduce(tensor, op=hvd.Sum),
        hvd.allreduce_(tensor, op=hvd.Sum),
        hvd.grouped_allreduce([torch.ones(1), tensor], op=hvd.Max)[1],
    ):
        assert type(result) is Subclass
        assert result.tolist() == [[2.0 * hvd.size()] * 2] * 2


def test_unreadable_tensor_is_rejected(hvd):
    """Covers failures of both DLPack, which must leave no error set, and attribute access."""

    # A DLPackExchangeAPI of version 1.3, whose functions all fail.
    fail = ctypes.PYFUNCTYPE(ctypes.c_int)(lambda: -1)
    api = (ctypes.c_void_p * 7)(3 << 32 | 1, None, *[ctypes.cast(fail, ctypes.c_void_p)] * 5)
    new_capsule = ctypes.PYFUNCTYPE(ctypes.py_object, *[ctypes.c_void_p] * 3)(
        ("PyCapsule_New", ctypes.pythonapi)
    )
    name = b"dlpack_exchange_api"

    class ByDLPack:
        __dlpack_c_exchange_api__ = new_capsule(api, name, None)

    class ByAttributes:
        data_ptr = None

        def __getattr__(self, name):
            raise ValueError(name)

    for tensor in (ByDLPack(), ByAttributes()):
        assert not _core.can_read(tensor)
        assert _core.submit("rejected", tensor, None, SUM) is None
        with pytest.raises(UsageError, match=r"expected a torch\.Tensor"):
            hvd.allreduce_(tensor)
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


def test_options(hvd):
    options = _core.Options(
        _core.ALLTOALL, priority=7, process_set=hvd.global_process_set, splits=[1, 2], root_rank=3
    )
    assert (options.kind, options.priority, options.process_set) == (_core.ALLTOALL, 7, 0)
    assert (options.splits, options.root_rank, options.prescale) == ([1, 2], 3, 1.0)
    assert _core.Options(0).splits is None
    assert [_core.Options(0, reduce_op=op).reduce_op for op in (None, hvd.Max, 5)] == [0, 4, 5]
    with pytest.raises(AttributeError):
        options.priority = 8


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ((7,), {}, "takes the operation kind"),
        ((0,), {"color": 1}, "unexpected keyword argument 'color'"),
        (
            (0,),
            {"reduce_op": 6},
            "^op=6 is invalid; expected Average, Sum, Adasum, Min, Max or Product",
        ),
        ((0,), {"reduce_op": "sum"}, "^op='sum' is invalid"),
        ((0,), {"reduce_op": -1}, "^op=-1 is invalid"),
        ((0,), {"prescale": "x"}, "^allreduce: prescale_factor='x' is not a number"),
        ((0,), {"postscale": None}, "^allreduce: postscale_factor=None is not a number"),
        ((0,), {"priority": 0.5}, "^allreduce: priority=0.5 is not a 32-bit integer"),
        ((0,), {"priority": 1 << 31}, "is not a 32-bit integer"),
        ((4,), {"splits": "ab"}, "^alltoall: splits='ab' is not a list of integers"),
        ((0,), {"process_set": "all"}, "process_set='all' is not a ProcessSet"),
    ],
)
def test_invalid_options_are_rejected(hvd, arguments, options, message):
    with pytest.raises((UsageError, TypeError), match=message):
        _core.Options(*arguments, **options)


def test_invalid_call_signatures_are_rejected():
    tensor = torch.ones(1)
    for function in (_core.submit, _core.run):
        with pytest.raises(TypeError, match="incompatible function arguments"):
            function("x", tensor, tensor)
        with pytest.raises(TypeError, match="an operation needs Options, not int"):
            function("x", tensor, tensor, 0)


SUFFIXES = "", "_", "_async", "_async_"


@pytest.mark.parametrize(
    ("argument", "value", "message"),
    [
        ("name", 5, r"name=5 is not a string"),
        ("name", b"bytes", r"name=b'bytes' is not a string"),
        ("name", "\ud800", r"name=.* is not a string"),
        ("prescale_factor", "one", r"prescale_factor='one' is not a number"),
        ("priority", "high", r"priority='high' is not a 32-bit integer"),
        ("priority", None, r"priority=None is not a 32-bit integer"),
        ("op", [1], r"op=\[1\] is invalid; expected Average"),
    ],
)
def test_bad_arguments_are_named(hvd, argument, value, message):
    for suffix in SUFFIXES:
        with pytest.raises(UsageError, match=message):
            getattr(hvd, f"allreduce{suffix}")(torch.ones(1), **{argument: value})
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


@pytest.mark.parametrize("root", [1.5, "0", 1 << 40, None])
def test_invalid_root_types_are_rejected(hvd, root):
    for suffix in SUFFIXES:
        with pytest.raises(UsageError, match=f"broadcast: root_rank={root!r} is not"):
            getattr(hvd, f"broadcast{suffix}")(torch.ones(1), root)


def number_of(handle):
    return int(handle.name.removeprefix("allreduce.noname."))


def test_unnamed_operations_reuse_256_names(hvd):
    numbers = [number_of(hvd.allreduce_async_(torch.ones(1))) for _ in range(300)]
    assert numbers == [(numbers[0] + n) % 256 for n in range(300)]


def test_any_number_of_unnamed_operations_may_be_pending(hvd):
    """The last rank submits nothing before the others have submitted everything."""
    is_last = hvd.rank() == hvd.size() - 1
    if is_last:
        hvd.barrier()
    handles = [hvd.allreduce_async_(torch.full((1,), n), op=hvd.Sum) for n in range(800)]
    if not is_last:
        assert not handles[0].completed()
        hvd.barrier()
    sums = [handle.wait().item() for handle in reversed(handles)]
    assert sums[::-1] == [n * hvd.size() for n in range(800)]


def test_join_follows_all_pending_unnamed_operations(hvd):
    count = 600 if hvd.rank() == 0 else 300
    handles = [hvd.allreduce_async_(torch.full((1,), n), op=hvd.Sum) for n in range(count)]
    hvd.join()
    expected = [n * (hvd.size() if n < 300 else 1) for n in range(count)]
    assert [handle.wait().item() for handle in handles] == expected


def test_rejected_operation_consumes_no_name(hvd):
    before = number_of(hvd.allreduce_async_(torch.ones(1)))
    for rejected in (3.0, torch.ones(1).expand(2), torch.tensor([True])):
        with pytest.raises(UsageError):
            hvd.allreduce_(rejected)
    with pytest.raises(UsageError):
        _core.submit(None, torch.ones(2), torch.ones(3), SUM)
    assert number_of(hvd.allreduce_async_(torch.ones(1))) == (before + 1) % 256


def test_handles(hvd):
    tensor = torch.ones(3)
    named = hvd.allreduce_async_(tensor, name="handle", op=hvd.Sum)
    unnamed = hvd.allreduce_async(torch.ones(2), op=hvd.Sum)
    for handle in (named, unnamed, unnamed.then(torch.sum)):
        assert isinstance(handle, hvd.Handle)
        assert weakref.ref(handle)() is handle
        assert handle() is handle.wait(timeout=30)
        if tensor.is_cuda:  # wait() has blocked only the stream
            torch.cuda.synchronize()
        assert handle.poll() and handle.done()
        assert "done" in repr(handle)
        with pytest.raises(TypeError):
            handle("now")
        with pytest.raises(TypeError):
            handle.wait(1, 2)
        with pytest.raises(TypeError):
            pickle.dumps(handle)
    assert named.name == "handle"
    with pytest.raises(TypeError, match="submit an operation to create one"):
        hvd.Handle("handle")


def test_subclass_of_handle_need_not_call_the_base_initializer(hvd):
    class Labelled(hvd.Handle):
        def __new__(cls, other, label):
            return super().__new__(cls, other, "result")

        def __init__(self, other, label):
            self.label = label

    handle = Labelled(hvd.allreduce_async(torch.ones(1)), "loss")
    assert (handle.wait(), handle.label) == ("result", "loss")


def test_a_dropped_handle_keeps_its_tensors_until_it_is_done(hvd):
    turns = [torch.full((1000,), float(turn)) for turn in range(20)]
    alive = [weakref.ref(tensor) for tensor in turns]
    for turn, tensor in enumerate(turns):
        hvd.allreduce_async_(tensor, name=f"dropped.{turn}")
    del turns, tensor
    # A barrier alone may complete before the operations that were agreed together with it.
    hvd.allreduce(torch.ones(1), name="dropped.last")
    hvd.barrier()
    for turn in range(20):
        assert hvd.allreduce(torch.ones(1), name=f"dropped.{turn}", op=hvd.Sum) == hvd.size()
    gc.collect()
    assert not any(reference() is not None for reference in alive)


@pytest.mark.ranks(2)
def test_compiled_broadcast_rejects_a_root_outside_the_set(hvd):
    from hora.torch.operations import compiled

    one = hvd.add_process_set([1])
    if hvd.rank() == 1 and compiled.available:
        with pytest.raises(RuntimeError, match=r"'away'.*root_rank 0 .*ranks 1\)"):
            compiled.broadcast(torch.ones(2), 0, "away", one)
    hvd.remove_process_set(one)
