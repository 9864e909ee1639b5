"""Random ``torch.distributed`` calls: one function per operation, listed in ``OPERATIONS``.

A function draws its arguments from ``call.shared``, which gives the same values on all ranks and
backends. It starts the operation and returns the works to wait for.

Gloo is the reference, and it ignores strides in several operations. It therefore gets contiguous
tensors, and hora gets the same values in a random layout. All values are small integers, so that
every reduction is exact in any order.
"""

from __future__ import annotations

import functools
import math
import random
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp
from torch.distributed import _functional_collectives as functional

from support.distributed.process_groups import GLOO_HAS_ALL_TO_ALL

FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
INTEGERS = (torch.int8, torch.uint8, torch.int32, torch.int64)
COMPLEX = (torch.complex64, torch.complex128)
REAL = (*FLOATS, *INTEGERS, torch.bool)
LAYOUTS = ("contiguous", "contiguous", "contiguous", "offset", "strided", "transposed", "parameter")
_MAX_NUMEL = 1 << 22
_PADDING = 77  # fills outputs and the memory between the elements of a view

OPERATIONS = {}


def operation(function):
    OPERATIONS[function.__name__] = function
    return function


@functools.cache
def _random_values():
    generator = torch.Generator().manual_seed(0)
    return torch.randint(-3, 4, (2 * _MAX_NUMEL,), generator=generator, dtype=torch.int8)


class Call:
    """One rank's part of one call on one backend."""

    def __init__(self, seed, group, *, is_reference):
        self.group = group
        self.rank = group.rank()
        self.size = group.size()
        self.is_reference = is_reference
        self.shared = random.Random(seed)
        self.local = random.Random(f"{seed} {self.rank}")
        self.is_async = self.shared.random() < 0.6
        self.options = {"group": group, "async_op": self.is_async}
        self.results = []  # tensors, other values, and functions that return them after the wait
        self.notes = []  # describe the call in a failure message
        self.dtype = None
        self._scale = 1

    def draw_dtype(self, dtypes=REAL + COMPLEX):
        self.dtype = self.shared.choice(dtypes)

    def draw_reduction(self, dtypes=REAL + COMPLEX):
        """Draws a dtype, and returns the name of an operator that Gloo supports for it."""
        self.draw_dtype(dtypes)
        names = ["SUM"]
        if self.dtype in FLOATS + COMPLEX:
            names += ["SUM", "AVG"]
        if self.dtype in REAL:
            names += ["PRODUCT", "MIN", "MAX"]
        if self.dtype in (*INTEGERS, torch.bool):
            names += ["BAND", "BOR", "BXOR"]
        name = self.shared.choice(names)
        self._scale = self.size if name == "AVG" else 1  # makes the average an integer
        self.notes.append(name)
        return name

    def draw_op(self, dtypes=REAL + COMPLEX):
        return getattr(ReduceOp, self.draw_reduction(dtypes))

    def draw_shape(self, min_dims=0):
        """Returns a shape that is usually tiny, sometimes empty, and rarely large."""
        size_class = self.shared.random()
        if size_class < 0.05:
            return (self.shared.randint(1, 100_000 if size_class < 0.003 else 5000), 3)
        dims = self.shared.randint(min_dims, 3)
        return tuple(self.shared.choice((0, 1, 1, 2, 2, 3, 3, 4, 5, 7, 9, 16)) for _ in range(dims))

    def maybe_flattened(self, shape):
        """Returns ``shape`` on some ranks, and one dimension of the same size on the others."""
        return (math.prod(shape),) if self.local.random() < 0.1 else shape

    def draw_root(self):
        """Returns a group rank and the same rank's global number."""
        root = self.shared.randrange(self.size)
        return root, dist.get_global_rank(self.group, root)

    def values(self, shape):
        begin = self.local.randrange(_MAX_NUMEL)
        values = _random_values()[begin : begin + math.prod(shape)].view(shape) * self._scale
        if self.dtype == torch.bool:
            return values > 0
        return values.to(self.dtype) * (1 + 2j) if self.dtype in COMPLEX else values.to(self.dtype)

    def input(self, shape, *, is_compared=True):
        return self._with_layout(self.values(shape), is_compared)

    def output(self, shape):
        return self._with_layout(torch.full(shape, _PADDING, dtype=self.dtype), True)

    def _with_layout(self, values, is_compared):
        layout = self.local.choice(LAYOUTS)
        self.notes.append(f"{layout} {self.dtype} {list(values.shape)}")
        tensor = values
        if layout in ("offset", "strided"):
            step = 1 if layout == "offset" else 2
            memory = torch.full((step * values.numel() + 2,), _PADDING, dtype=self.dtype)
            if not self.is_reference:
                tensor = memory[1:-1:step].view(values.shape).copy_(values)
            self.results += [memory[:1], memory[-1:]] if step == 1 else [memory[::2]]
        elif layout == "transposed" and values.dim() > 1 and not self.is_reference:
            tensor = values.mT.contiguous().mT
        elif layout == "parameter" and self.dtype in FLOATS and not self.is_reference:
            tensor = torch.nn.Parameter(values)
        if is_compared:
            self.results.append(tensor)
        return tensor


def stacked(shape, count):
    """Returns the shape of ``count`` tensors of ``shape`` concatenated along dimension 0."""
    return (shape[0] * count, *shape[1:])


# --- Reductions ----------------------------------------------------------------------------------


@operation
def all_reduce(call):
    op = call.draw_op()
    return [
        dist.all_reduce(call.input(call.maybe_flattened(call.draw_shape())), op, **call.options)
    ]


@operation
def all_reduce_sparse(call):
    call.draw_dtype((torch.float32, torch.float64, torch.int64))
    shape = tuple(call.shared.randint(1, 5) for _ in range(call.shared.randint(1, 3)))
    sparse_dims = call.shared.randint(1, len(shape))
    entries = call.local.randint(0, 4)
    indices = [[call.local.randrange(dim) for _ in range(entries)] for dim in shape[:sparse_dims]]
    values = call.values((entries, *shape[sparse_dims:]))
    tensor = torch.sparse_coo_tensor(indices, values, shape, check_invariants=True)
    call.notes.append(f"{call.dtype} {shape} with indices {indices}")
    call.results.append(tensor.to_dense)
    return [dist.all_reduce(tensor, **call.options)]


@operation
def reduce(call):
    op = call.draw_op(REAL)
    root, dst = call.draw_root()
    tensor = call.input(call.draw_shape(), is_compared=call.rank == root)  # Gloo overwrites others
    return [dist.reduce(tensor, dst, op, **call.options)]


@operation
def reduce_scatter(call):
    op = call.draw_op(REAL)
    shape = call.draw_shape()
    inputs = [call.input(shape) for _ in range(call.size)]
    return [dist.reduce_scatter(call.output(shape), inputs, op, **call.options)]


@operation
def reduce_scatter_tensor(call):
    op = call.draw_op(REAL)
    shape = call.draw_shape(1)
    output = call.output(shape)
    tensor = call.input(stacked(shape, call.size))
    return [dist.reduce_scatter_tensor(output, tensor, op, **call.options)]


# --- Data movement -------------------------------------------------------------------------------


@operation
def broadcast(call):
    call.draw_dtype()
    tensor = call.input(call.maybe_flattened(call.draw_shape()))
    return [dist.broadcast(tensor, call.draw_root()[1], **call.options)]


@operation
def all_gather(call):
    call.draw_dtype()
    shape = call.maybe_flattened(call.draw_shape())
    outputs = [call.output(shape) for _ in range(call.size)]
    return [dist.all_gather(outputs, call.input(shape), **call.options)]


@operation
def all_gather_into_tensor(call):
    call.draw_dtype()
    shape = call.draw_shape(1)
    output = call.output(stacked(shape, call.size))
    tensor = call.input(shape)
    if call.local.random() < 0.25 and not call.is_reference:  # as FSDP does
        call.notes.append("in place")
        tensor = output.detach().narrow(0, call.rank * shape[0], shape[0]).copy_(tensor.detach())
    return [dist.all_gather_into_tensor(output, tensor, **call.options)]


@operation
def gather(call):
    call.draw_dtype(REAL)
    shape = call.draw_shape()
    root, dst = call.draw_root()
    outputs = [call.output(shape) for _ in range(call.size)] if call.rank == root else None
    return [dist.gather(call.input(shape), outputs, dst, **call.options)]


@operation
def scatter(call):
    call.draw_dtype()
    shape = call.draw_shape()
    root, src = call.draw_root()
    inputs = [call.input(shape) for _ in range(call.size)] if call.rank == root else None
    return [dist.scatter(call.output(shape), inputs, src, **call.options)]


def all_to_all(call):
    call.draw_dtype()
    shape = call.draw_shape()
    outputs = [call.output(shape) for _ in range(call.size)]
    inputs = [call.input(shape) for _ in range(call.size)]
    return [dist.all_to_all(outputs, inputs, **call.options)]


if GLOO_HAS_ALL_TO_ALL:
    operation(all_to_all)


def _draw_splits(call):
    """Returns the row shape, and how many rows this rank receives from and sends to each rank."""
    most, *row = call.draw_shape(1)
    rows = [[call.shared.randint(0, most) for _ in range(call.size)] for _ in range(call.size)]
    return row, [sent[call.rank] for sent in rows], rows[call.rank]


@operation
def all_to_all_single(call):
    call.draw_dtype()
    if call.shared.random() < 0.3:
        shape = stacked(call.draw_shape(1), call.size)
        return [dist.all_to_all_single(call.output(shape), call.input(shape), **call.options)]
    row, received, sent = _draw_splits(call)
    output = call.output((sum(received), *row))
    tensor = call.input((sum(sent), *row))
    return [dist.all_to_all_single(output, tensor, received, sent, **call.options)]


@operation
def barrier(call):
    if call.shared.random() < 0.3:
        return [dist.monitored_barrier(call.group, timedelta(seconds=60))]
    return [dist.barrier(**call.options)]


@operation
def objects(call):
    kind = call.shared.choice(("all_gather", "broadcast", "scatter"))
    root, src = call.draw_root()
    values = [{rank: "x" * call.local.randrange(300)} for rank in range(call.size)]
    call.notes.append(kind)
    call.results.append(values)
    if kind == "all_gather":
        dist.all_gather_object(values, values[call.rank], call.group)
    elif kind == "broadcast":
        dist.broadcast_object_list(values, src, call.group)
    else:
        inputs = list(values) if call.rank == root else None
        dist.scatter_object_list(values, inputs, src, call.group)
    return []


# --- Coalesced forms -----------------------------------------------------------------------------


def _draw_shapes(call):
    return [call.draw_shape(1) for _ in range(call.shared.randint(1, 3))]


@operation
def coalescing_manager(call):
    kind = call.shared.choice(("all_reduce", "all_gather", "reduce_scatter"))
    op = call.draw_op(REAL)
    call.notes.append(kind)
    with dist._coalescing_manager(call.group, async_ops=call.is_async) as manager:
        for shape in _draw_shapes(call):
            whole = stacked(shape, call.size)
            if kind == "all_reduce":
                dist.all_reduce(call.input(shape), op, call.group)
            elif kind == "all_gather":
                dist.all_gather_into_tensor(call.output(whole), call.input(shape), call.group)
            else:
                dist.reduce_scatter_tensor(call.output(shape), call.input(whole), op, call.group)
    return manager.works


@operation
def allgather_coalesced(call):
    call.draw_dtype(REAL)
    shapes = _draw_shapes(call)
    outputs = [[call.output(shape) for shape in shapes] for _ in range(call.size)]
    return [call.group.allgather_coalesced(outputs, [call.input(shape) for shape in shapes])]


# --- Functional collectives ----------------------------------------------------------------------


@operation
def functional_collective(call):
    op = call.draw_reduction(REAL).lower()
    group = call.group
    size = call.size
    shapes = _draw_shapes(call)
    root, _ = call.draw_root()
    row, received, sent = _draw_splits(call)

    def inputs(count=1):
        tensors = [call.input(stacked(shape, count)).detach() for shape in shapes]
        takes_strides = torch.__version__ >= "2.13"  # PyTorch's own check in older versions
        return tensors if takes_strides else [tensor.contiguous() for tensor in tensors]

    starts = {
        "all_reduce": lambda: [functional.all_reduce(one, op, group) for one in inputs()],
        "broadcast": lambda: [functional.broadcast(one, root, group) for one in inputs()],
        "all_gather": lambda: [functional.all_gather_tensor(one, 0, group) for one in inputs()],
        "reduce_scatter": lambda: [
            functional.reduce_scatter_tensor(one, op, 0, group) for one in inputs(size)
        ],
        "all_to_all": lambda: [
            functional.all_to_all_single(call.values((sum(sent), *row)), received, sent, group)
        ],
        "all_reduce_coalesced": lambda: functional.all_reduce_coalesced(inputs(), op, group),
        "all_gather_coalesced": lambda: functional.all_gather_into_tensor_coalesced(
            inputs(), group
        ),
        "reduce_scatter_coalesced": lambda: functional.reduce_scatter_tensor_coalesced(
            inputs(size), op, [0] * len(shapes), group
        ),
    }
    kind = call.shared.choice(list(starts))
    call.notes.append(kind)
    call.results += [functools.partial(torch.clone, result) for result in starts[kind]()]
    return []


# --- Point-to-point ------------------------------------------------------------------------------


def _draw_message(call):
    """Returns the sender, the receiver, and this rank's tensor if it is one of the two."""
    call.draw_dtype()
    sender, receiver = call.shared.sample(range(call.size), 2)
    shape = call.draw_shape()
    call.notes.append(f"{sender} to {receiver}")
    if call.rank == receiver:
        return sender, receiver, call.output(call.maybe_flattened(shape))
    return sender, receiver, call.input(shape) if call.rank == sender else None


@operation
def send_and_recv(call):
    if call.size == 1:
        return []
    sender, receiver, tensor = _draw_message(call)
    # No other receive may match a message that is meant for a receive from any rank.
    source, tag = call.shared.choice(((sender, 0), (None, call.shared.randrange(9, 1 << 30))))
    if call.rank == sender:
        dist.send(tensor, group=call.group, tag=tag, group_dst=receiver)
    elif call.rank == receiver:
        if call.is_reference and tensor.numel() == 0:  # Gloo needs the source of an empty message
            source = sender
        call.results.append(dist.recv(tensor, group=call.group, tag=tag, group_src=source))
    return []


@operation
def isend_and_irecv(call):
    """Each rank starts its sends and receives with different tags in its own order."""
    operations = []
    for _ in range(call.shared.randint(1, 4) if call.size > 1 else 0):
        sender, receiver, tensor = _draw_message(call)
        tag = call.shared.randrange(3)
        if tensor is not None:
            start, peer = (dist.isend, receiver) if call.rank == sender else (dist.irecv, sender)
            operations.append(dist.P2POp(start, tensor, None, call.group, tag, peer))
    tags = call.local.sample(range(3), 3)
    operations.sort(key=lambda one: tags.index(one.tag))  # keeps the order within a tag
    if operations and call.local.random() < 0.5:
        return dist.batch_isend_irecv(operations)
    return [one.op(one.tensor, one.peer, call.group, one.tag) for one in operations]
