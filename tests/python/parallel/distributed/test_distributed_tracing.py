"""The torch.distributed backend under compilers, tracers, dispatch modes and tensor subclasses."""

from __future__ import annotations

import copy
import functools
import re

import pytest
import torch
import torch.distributed as dist
from hora.errors import UsageError
from hora.torch.distributed import compress_gradients
from support.distributed.process_groups import (
    GLOO_HAS_ALL_TO_ALL,
    IS_LEGACY,
    legacy_only,
    needs_backend_base,
)
from support.operations.recorder import Recorder
from torch._C._distributed_c10d import _get_work_registry_size
from torch._functorch.aot_autograd import aot_function
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed import ReduceOp
from torch.distributed import _functional_collectives as functional
from torch.distributed.device_mesh import DeviceMesh
from torch.fx import Interpreter
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.parallel import DistributedDataParallel

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("Gloo is the reference"),
    pytest.mark.usefixtures("world"),
    pytest.mark.filterwarnings("ignore::FutureWarning"),
    pytest.mark.torch_version,
]


@pytest.fixture
def hora():
    return dist.group.WORLD


@pytest.fixture(params=["hora", "switched"])
def either(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def compiler():
    yield functools.partial(torch.compile, backend="aot_eager")
    torch.compiler.reset()


def values(seed=0):
    """Returns one row per rank, with different values on each rank."""
    generator = torch.Generator().manual_seed(100 * seed + dist.get_rank())
    return torch.randint(1, 50, (dist.get_world_size(), 3), generator=generator).float()


# --- One function per operation. Each returns its work and its outputs. --------------------------


def all_reduce(x, **options):
    return dist.all_reduce(x, ReduceOp.MAX, **options), [x]


def reduce(x, **options):
    return dist.reduce(x, 1, **options), [x if dist.get_rank() == 1 else torch.zeros_like(x)]


def broadcast(x, **options):
    return dist.broadcast(x, 1, **options), [x]


def all_gather(x, **options):
    outputs = [torch.zeros_like(x) for _ in x]
    return dist.all_gather(outputs, x, **options), outputs


def all_gather_into_tensor(x, **options):
    output = x.new_zeros(len(x) * len(x), 3)
    return dist.all_gather_into_tensor(output, x, **options), [output]


def reduce_scatter(x, **options):
    output = x.new_zeros(3)
    return dist.reduce_scatter(output, list(x.unbind()), **options), [output]


def reduce_scatter_tensor(x, **options):
    output = x.new_zeros(1, 3)
    return dist.reduce_scatter_tensor(output, x, **options), [output]


def gather(x, **options):
    outputs = [torch.zeros_like(x) for _ in x] if dist.get_rank() == 1 else None
    return dist.gather(x, outputs, 1, **options), outputs or [x]


def scatter(x, **options):
    output = x.new_zeros(3)
    inputs = list(x.unbind()) if dist.get_rank() == 1 else None
    return dist.scatter(output, inputs, 1, **options), [output]


def all_to_all(x, **options):
    outputs = [x.new_zeros(3) for _ in x]
    return dist.all_to_all(outputs, list(x.unbind()), **options), outputs


def all_to_all_single(x, **options):
    output = torch.zeros_like(x)
    return dist.all_to_all_single(output, x, **options), [output]


def barrier(x, **options):
    return dist.barrier(**options), [x]


def monitored_barrier(x, group, async_op):
    return dist.monitored_barrier(group), [x]


def send_and_recv(x, group, async_op):
    output = torch.zeros_like(x)
    rank = dist.get_rank()
    work = dist.irecv(output, (rank - 1) % len(x), group)
    dist.send(x, (rank + 1) % len(x), group)
    return work, [output]


OPERATIONS = [
    all_reduce, reduce, broadcast, all_gather, all_gather_into_tensor, reduce_scatter,
    reduce_scatter_tensor, gather, scatter, all_to_all, all_to_all_single, barrier,
    monitored_barrier, send_and_recv,
]  # fmt: skip
if not GLOO_HAS_ALL_TO_ALL:
    OPERATIONS.remove(all_to_all)
# PyTorch's compilers replace these with functional collectives.
TRACEABLE = [
    all_reduce,
    all_gather,
    all_gather_into_tensor,
    reduce_scatter_tensor,
    all_to_all_single,
]
each_operation = pytest.mark.parametrize("operation", OPERATIONS)
sync_and_async = pytest.mark.parametrize("async_op", [False, True], ids=["sync", "async"])


def step_with(operation, group, async_op=False):
    """Returns a function that computes before and after ``operation``."""

    def step(x):
        work, outputs = operation(x * 2, group=group, async_op=async_op)
        if isinstance(work, dist.Work):  # PyTorch 2.11's compilers return the output instead
            work.wait()
        return torch.stack(outputs) + 1

    return step


def c10d_operators(graph):
    targets = [node.target for node in graph.graph.nodes if node.op == "call_function"]
    return [target for target in targets if getattr(target, "namespace", None) == "c10d"]


def check_graph(graph, operation, gloo):
    if operation is send_and_recv and not IS_LEGACY:
        with pytest.raises(UsageError, match=r"recv: a graph .* would not wait for this message"):
            graph(values(1))
    else:
        assert torch.equal(graph(values(1)), step_with(operation, gloo)(values(1)))


# --- Tracers -------------------------------------------------------------------------------------


@sync_and_async
@each_operation
@pytest.mark.parametrize(
    "options",
    [{}, {"tracing_mode": "fake"}, {"pre_dispatch": True}],
    ids=["real", "fake", "pre_dispatch"],
)
def test_make_fx_graph_contains_the_operation(hora, gloo, operation, async_op, options):
    registered = _get_work_registry_size()
    graph = make_fx(step_with(operation, hora, async_op), **options)(values())
    graph.graph.eliminate_dead_code()
    graph.recompile()
    assert len(c10d_operators(graph)) == (2 if operation is send_and_recv else 1)
    check_graph(graph, operation, gloo)
    assert _get_work_registry_size() == registered


@needs_backend_base
@sync_and_async
@each_operation
@pytest.mark.parametrize("requires_grad", [False, True])
def test_aot_autograd_graph_contains_the_operation(hora, gloo, operation, async_op, requires_grad):
    step = step_with(operation, hora, async_op)
    weight = torch.ones((), requires_grad=requires_grad)
    compiled = aot_function(lambda x, weight: step(x) * weight, lambda graph, _: graph)
    check_graph(lambda x: compiled(x, weight), operation, gloo)


@needs_backend_base
@pytest.mark.parametrize("run", [lambda graph: graph, lambda graph: Interpreter(graph).run])
def test_graph_waits_for_a_large_asynchronous_collective(either, run):
    x = torch.full((1 << 20,), float(either.rank()))
    graph = make_fx(step_with(all_reduce, either, async_op=True), tracing_mode="fake")(x)
    assert run(graph)(x).unique().tolist() == [2 * either.size() - 1]


@needs_backend_base
def test_graph_may_overwrite_a_tensor_that_it_has_sent(hora):
    def step(x):
        dist.send(x, 1)
        return x.zero_()

    x = torch.ones(1 << 22)
    if hora.rank() == 0:
        make_fx(step, tracing_mode="fake")(x)(x)
    elif hora.rank() == 1:
        dist.recv(x.zero_(), 0)
        assert x.min() == 1


@legacy_only
@pytest.mark.parametrize("wait", ["wait", "is_completed", "get_future"])
def test_make_fx_graph_waits_where_the_function_waits(either, wait):
    def step(x):
        work = dist.all_reduce(x, group=either, async_op=True)
        other = torch.ones(2)
        getattr(work, wait)()
        return x + 1, other

    names = [str(node.target) for node in make_fx(step)(values()).graph.nodes]
    position = names.index("_c10d_functional.wait_tensor.default")
    assert names.index("aten.ones.default") < position < names.index("aten.add.Tensor")


@legacy_only
def test_make_fx_rejects_what_a_graph_cannot_represent(hora):
    def premultiplied(x):
        dist.all_reduce(x, dist._make_nccl_premul_sum(2.0))
        return x

    x = torch.ones(2)
    graph = make_fx(premultiplied)(x)
    assert x.tolist() == [2 * hora.size()] * 2
    with pytest.raises(UsageError, match="PREMUL_SUM is not supported in a traced graph"):
        graph(x)
    with pytest.raises(UsageError, match="cannot return the sender's rank"):
        make_fx(dist.recv, tracing_mode="fake", _allow_non_fake_inputs=True)(x, None, None, 0, None)


@legacy_only
@each_operation
def test_jit_trace_is_refused(either, operation):
    with pytest.raises(UsageError, match=r"torch\.jit\.trace cannot record"):
        torch.jit.trace(step_with(operation, either), values(), check_trace=False)


@legacy_only
@each_operation
def test_aot_autograd_is_refused(hora, operation):
    """On Gloo, its graph silently lacks the operation."""
    with pytest.raises(UsageError, match="AOTAutograd would remove"):
        aot_function(step_with(operation, hora), lambda graph, _: graph)(values())


def export(step):
    module = type("Step", (torch.nn.Module,), {"forward": lambda self, x: step(x)})()
    return torch.export.export(module, (values(),)).module()


@pytest.mark.parametrize("operation", [all_reduce, all_to_all_single, reduce, gather])
def test_exported_program_matches_gloo(switched, gloo, operation):
    program = export(step_with(operation, switched))
    assert torch.equal(program(values(1)), step_with(operation, gloo)(values(1)))


# --- torch.compile -------------------------------------------------------------------------------


@each_operation
def test_compiled_function_matches_gloo(switched, gloo, compiler, operation):
    """The call breaks the graph; a traceable collective does so only if it is asynchronous."""
    if operation is monitored_barrier and not IS_LEGACY:
        pytest.skip("Dynamo fails in this function of PyTorch, on any backend")
    compiled = compiler(step_with(operation, switched, async_op=operation in TRACEABLE))
    for seed in range(2):
        assert torch.equal(compiled(values(seed)), step_with(operation, gloo)(values(seed)))


@pytest.mark.parametrize("operation", TRACEABLE)
def test_traceable_collective_needs_no_graph_break(hora, gloo, compiler, operation):
    compiled = compiler(step_with(operation, None), fullgraph=True)
    assert torch.equal(compiled(values()), step_with(operation, gloo)(values()))


def test_compiler_does_not_compile_the_backend(switched, compiler):
    torch.compiler.reset()

    def step(x):
        future = dist.all_reduce(x, group=switched, async_op=True).get_future()
        dist.broadcast(x, 0, switched)
        dist.monitored_barrier(switched) if IS_LEGACY else dist.barrier(switched)
        return future.wait()[0] * switched.size()

    assert compiler(step)(torch.ones(2)).tolist() == [switched.size() ** 2] * 2
    codes = [reference() for reference in torch._dynamo.convert_frame.input_codes.seen]
    compiled_files = [code.co_filename for code in codes if code is not None]
    assert __file__ in compiled_files
    assert [name for name in compiled_files if re.search("/hora/(torch|legacy)", name)] == []


def train(model, forward):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in range(3):
        optimizer.zero_grad()
        forward(values(step)).square().mean().backward()
        optimizer.step()
    return model.state_dict()


def new_model():
    torch.manual_seed(0)
    layers = torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2)
    return torch.nn.Sequential(*layers)


@pytest.mark.parametrize(
    ("either", "options"),
    [("hora", {}), ("switched", {"find_unused_parameters": True})],
    indirect=["either"],
)
def test_compiled_ddp_matches_gloo(either, gloo, compiler, options):
    reference = DistributedDataParallel(new_model(), process_group=gloo, **options)
    model = DistributedDataParallel(new_model(), process_group=either, **options)
    torch.testing.assert_close(train(model, compiler(model)), train(reference, reference))


@pytest.mark.parametrize("has_hook", [False, True])
def test_compiled_training_step_with_ddp_matches_gloo(hora, gloo, compiler, has_hook):
    """The backward pass, and with it DDP's reducer, runs inside the compiled function."""
    reference = DistributedDataParallel(new_model(), process_group=gloo)
    model = DistributedDataParallel(new_model())
    if has_hook:
        compress_gradients(model, {".*": None})
    step = compiler(lambda x: model(x).square().mean().backward())
    for seed in range(3):
        step(values(seed))
        reference(values(seed)).square().mean().backward()
    for parameter, expected in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, expected.grad)


def tensor_parallel(group):
    """Returns a model and its tensor-parallel copy."""
    from torch.distributed.tensor import parallel

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4 * group.size()), torch.nn.ReLU())
    model.append(torch.nn.Linear(4 * group.size(), 3))
    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    mesh = DeviceMesh.from_group(group, "cpu")
    return model, parallel.parallelize_module(copy.deepcopy(model), mesh, plan)


def test_compiled_tensor_parallel_model_matches_one_process(switched, compiler):
    model, sharded = tensor_parallel(switched)
    x, y = torch.ones(2, 3, requires_grad=True), torch.ones(2, 3, requires_grad=True)
    output = compiler(sharded, fullgraph=True)(x)
    expected = model(y)
    torch.testing.assert_close(output, expected)
    (output.sum() + expected.sum()).backward()
    torch.testing.assert_close(x.grad, y.grad)


# --- Dispatch modes, and tensors without data ----------------------------------------------------


@sync_and_async
@each_operation
def test_dispatch_mode_sees_the_same_operators_as_on_gloo(hora, gloo, operation, async_op):
    """The copies that hora makes for a transposed tensor are not among them."""
    x = values().t().contiguous().t()
    with Recorder() as on_hora:
        result = step_with(operation, hora, async_op)(x)
    x = values()
    with Recorder() as on_gloo:
        expected = step_with(operation, gloo, async_op)(x)
    assert torch.equal(result, expected)
    copies_of_gloo = (torch.ops.aten.split.Tensor, torch.ops.aten.copy_.default)
    assert on_hora.operators == [one for one in on_gloo.operators if one not in copies_of_gloo]


def test_comm_debug_mode_counts_each_collective_once(either):
    from torch.distributed.tensor.debug import CommDebugMode

    with CommDebugMode() as mode:
        dist.all_reduce(values(), group=either)
        dist.reduce(values(), 0, ReduceOp.MAX, either)
        functional.all_reduce(values(), "sum", either).wait()
    counts = {str(operator): count for operator, count in mode.get_comm_counts().items()}
    assert counts == {"c10d.allreduce_": 1, "c10d.reduce_": 1, "c10d_functional.all_reduce": 1}


@each_operation
def test_fake_tensors_cause_no_communication(hora, gloo, operation):
    expected = step_with(operation, gloo)(values())
    x = values()
    if hora.rank() == 0:
        with FakeTensorMode() as mode:
            assert step_with(operation, hora)(mode.from_tensor(x)).shape == expected.shape
    assert torch.equal(step_with(operation, hora)(values()), expected)


@pytest.mark.parametrize("operation", [one for one in OPERATIONS if "barrier" not in one.__name__])
def test_meta_tensors_cause_no_communication(hora, gloo, operation):
    expected = step_with(operation, gloo)(values())
    if hora.rank() == 0:
        assert step_with(operation, hora)(values().to("meta")).shape == expected.shape
    assert torch.equal(step_with(operation, hora)(values()), expected)


# --- Tensor subclasses ---------------------------------------------------------------------------


@pytest.mark.parametrize("operation", [all_reduce, broadcast, all_gather_into_tensor, gather])
def test_output_of_tensor_parallel_layer_is_awaited(either, gloo, operation):
    model, sharded = tensor_parallel(either)
    x = torch.ones(either.size(), 3)
    with torch.no_grad():
        pending = sharded(x)
        assert isinstance(pending, functional.AsyncCollectiveTensor)
        _, outputs = operation(pending, group=either)
        torch.testing.assert_close(outputs, operation(model(x), group=gloo)[1])


class Wrapper(torch.Tensor):
    """A tensor whose values are in another tensor, like DTensor and torchao's types."""

    @staticmethod
    def __new__(cls, inner):
        wrapper = torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)
        wrapper.inner = inner
        return wrapper

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        tree_map_only = torch.utils._pytree.tree_map_only
        args, kwargs = tree_map_only(cls, lambda one: one.inner, (args, kwargs or {}))
        return tree_map_only(torch.Tensor, cls, func(*args, **kwargs))


class Tagged(torch.Tensor):
    """A subclass that has its own memory, like torchvision's Image."""


@sync_and_async
@each_operation
def test_tensor_subclasses_match_gloo(hora, gloo, operation, async_op):
    step = step_with(operation, hora, async_op)
    expected = step_with(operation, gloo)(values())
    assert torch.equal(step(Wrapper(values())).inner, expected)
    assert torch.equal(step(values().as_subclass(Tagged)), expected)


def test_subclass_on_one_rank_matches_plain_tensors_on_the_others(hora):
    x = torch.ones(2)
    work = dist.all_reduce(Wrapper(x) if hora.rank() == 0 else x, async_op=True)
    assert work.get_future().wait()[0].tolist() == [hora.size()] * 2
    assert work.is_completed()


# --- Other thread-local state --------------------------------------------------------------------


@sync_and_async
@each_operation
@pytest.mark.parametrize(
    "context",
    [lambda: torch.autocast("cpu"), lambda: torch.device("meta"), torch.inference_mode],
    ids=["autocast", "default_device", "inference_mode"],
)
def test_context_does_not_affect_the_operation(hora, gloo, context, operation, async_op):
    x = values().half().t().contiguous().t()
    with context():
        work, outputs = operation(x, group=hora, async_op=async_op)
        if work is not None:
            work.wait()
    assert torch.equal(torch.stack(outputs) + 1, step_with(operation, gloo)(values().half() / 2))


@sync_and_async
@each_operation
def test_operation_inside_func_grad_matches_gloo(hora, gloo, operation, async_op):
    def loss(x):
        return (x * step_with(operation, hora, async_op)(x.detach()).sum()).sum()

    expected = step_with(operation, gloo)(values()).sum().expand_as(values())
    assert torch.equal(torch.func.grad(loss)(values()), expected)


@each_operation
def test_operation_inside_func_functionalize_matches_gloo(hora, gloo, operation):
    if torch.__version__ < "2.12" and operation in (reduce_scatter, scatter):
        pytest.skip("PyTorch cannot pass views under functionalize to any backend")
    result = torch.func.functionalize(step_with(operation, hora))(values())
    assert torch.equal(result, step_with(operation, gloo)(values()))


def test_vmap_reduces_unbatched_tensors_and_rejects_batched_ones(hora):
    def scaled(row):
        count = torch.ones(())
        dist.all_reduce(count)
        return row * count

    assert torch.equal(torch.func.vmap(scaled)(values()), values() * hora.size())
    with pytest.raises(RuntimeError, match="Batching rule not implemented for c10d::allreduce_"):
        torch.func.vmap(step_with(all_reduce, hora))(values())
