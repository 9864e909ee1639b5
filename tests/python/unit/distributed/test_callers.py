"""hora recognizes its callers, and PyTorch's objects, in the installed release of PyTorch."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from hora._internal.stack_trace import frames_of_main_thread  # noqa: E402
from hora._internal.torch_releases import needs_legacy_backend  # noqa: E402
from hora.diagnosis import call_site  # noqa: E402
from hora.torch.elastic.state import loader_passes  # noqa: E402
from hora.torch.optimizer.reducer.usage_errors import is_in_ddp  # noqa: E402
from hora.torch_patches import callers  # noqa: E402
from torch.fx.experimental.proxy_tensor import make_fx  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

pytestmark = pytest.mark.torch_version
needs_backend_base = pytest.mark.skipif(needs_legacy_backend(), reason="needs PyTorch 2.16")


@pytest.fixture
def group() -> Iterator[None]:
    dist.init_process_group("hora", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def results_of(function: Any, action: Any) -> set[Any]:
    """Returns what ``function`` returns during ``action``. A mock would add a stack frame."""
    results = set()

    def record(frame: Any, event: str, value: Any) -> None:
        if event == "return" and frame.f_code is function.__code__:
            results.add(value)

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        action()
    finally:
        sys.setprofile(previous)
    return results


@needs_backend_base
def test_reducer_is_recognized(group: None) -> None:
    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    function = callers.is_called_by_reducer
    assert results_of(function, model(torch.ones(1)).sum().backward) == {True}
    assert results_of(function, model._match_all_reduce_for_bwd_pass) == {True}  # after a join
    tensor = torch.ones(1).half()
    assert results_of(function, lambda: dist.all_reduce(tensor, async_op=True).wait()) == {False}


@needs_backend_base
def test_graph_is_recognized(group: None) -> None:
    from functorch.compile import aot_function, nop

    def step(tensor: Any) -> Any:
        result = tensor.clone()
        dist.all_reduce(result, async_op=True).wait()
        return result

    tensor = torch.ones(1)
    function = callers.is_called_by_graph
    graph = make_fx(step)(tensor)
    compiled = aot_function(step, nop)
    compiled(tensor)
    assert results_of(function, lambda: graph(tensor)) == {True}
    assert results_of(function, lambda: torch.fx.Interpreter(graph).run(tensor)) == {True}
    assert results_of(function, lambda: compiled(tensor)) == {True}
    assert results_of(function, lambda: step(tensor)) == {False}


def test_dynamo_is_recognized(hvd: Any) -> None:
    inner = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=0.5)
    optimizer = hvd.DistributedOptimizer(inner)
    function = callers.is_called_by_dynamo
    compiled = torch.compile(lambda tensor: tensor * optimizer.defaults["lr"], backend="eager")
    assert True in results_of(function, lambda: compiled(torch.ones(1)))
    assert results_of(function, lambda: vars(optimizer)) == {False}


@pytest.mark.parametrize("method", ["step", "unscale_"])
def test_scaler_is_found(hvd: Any, method: str) -> None:
    model = torch.nn.Linear(1, 1)
    scaler = torch.amp.GradScaler("cpu")
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()))
    scaler.scale(model(torch.ones(1)).sum()).backward()
    assert results_of(callers.calling_scaler, lambda: optimizer.param_groups) == {None}
    assert scaler in results_of(callers.calling_scaler, lambda: getattr(scaler, method)(optimizer))


def test_backend_of_init_process_group_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    backends = []

    def handler(url: str, **_: Any) -> Iterator[Any]:
        backends.append(callers.requested_backend())
        return iter([(dist.HashStore(), 0, 1)])

    handlers = sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers
    monkeypatch.setitem(handlers, "env", handler)
    dist.init_process_group("hora", rank=0, world_size=1)
    dist.destroy_process_group()
    dist.rendezvous("env://")
    assert backends == ["hora", None]


@pytest.mark.parametrize("is_reentrant", [True, False])
def test_reentrant_checkpoint_is_recognized(is_reentrant: bool) -> None:
    layer = torch.nn.Linear(1, 1)
    results = []
    layer.weight.register_hook(lambda _: results.append(callers.is_in_reentrant_checkpoint()))
    checkpoint(layer, torch.ones(1, requires_grad=True), use_reentrant=is_reentrant).backward()
    assert results == [is_reentrant]


def test_parameter_of_a_ddp_model_is_found(group: None) -> None:
    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    assert is_in_ddp(model.module.weight)
    assert not is_in_ddp(torch.nn.Linear(1, 1).weight)


def test_loader_with_started_workers_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    started, unused = (
        torch.utils.data.DataLoader([0], num_workers=1, persistent_workers=True) for _ in range(2)
    )
    list(started)
    monkeypatch.setattr(loader_passes, "_loaders", {})
    loader_passes.find_started_loaders()
    assert id(started) in loader_passes._loaders
    assert id(unused) not in loader_passes._loaders


def test_warning_about_an_unfinished_pass_names_the_commit() -> None:
    from hora.torch.elastic.state.unfinished_passes import check_saved_pass, record_saved_pass

    loader = torch.utils.data.DataLoader([0, 1])
    loader._iterator = iter(loader)  # as in a StatefulDataLoader
    next(loader._iterator)
    record_saved_pass("loader", loader, is_unfinished=True)
    loader._iterator = iter(loader)
    with pytest.warns(UserWarning, match=r"the commit at [^,]*test_callers\.py:\d+, called from"):
        check_saved_pass(loader._iterator)


def stacks_during(action: Any) -> list[str]:
    """Returns the main thread's stack at each call of a Python function during ``action``."""
    stacks: list[str] = []
    previous = sys.gettrace()
    sys.settrace(lambda *_: stacks.append(frames_of_main_thread()))
    try:
        action()
    finally:
        sys.settrace(previous)
    return stacks


def test_diagnosis_recognizes_the_passes_of_ddp(group: None) -> None:
    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    tensor = torch.ones(1)
    assert any(map(call_site.reduces_gradients, stacks_during(model(tensor).backward)))
    assert any(map(call_site.is_in_ddp_forward, stacks_during(lambda: model(tensor))))
    assert not any(map(call_site.is_in_ddp_forward, stacks_during(lambda: model.module(tensor))))


def test_diagnosis_recognizes_blocking_calls_of_pytorch(group: None) -> None:
    file = io.BytesIO()
    actions = {
        call_site.DATA_LOADER: lambda: list(torch.utils.data.DataLoader([0])),
        call_site.NEW_GROUP: dist.new_group,
        "torch.save": lambda: torch.save(0, file),
        "torch.load": lambda: torch.load(io.BytesIO(file.getvalue())),
    }
    for name, action in actions.items():
        frames = (frame for stack in stacks_during(action) for frame in call_site._frames(stack))
        assert name in map(call_site._name_of, frames)


def test_compiled_call_is_found_in_its_eager_parts():
    probe = torch.compiler.disable(lambda: callers.is_in_compiled_call())  # noqa: PLW0108
    assert torch.compile(lambda x: (-x, probe()), backend="eager")(torch.ones(2))[1]
    assert not callers.is_in_compiled_call()


@pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="there is no TorchScript")
@pytest.mark.filterwarnings("ignore:.*is deprecated")
def test_jit_trace_is_found_also_while_it_checks_the_trace():
    def function(values):
        found.append((torch.jit.is_tracing(), callers.is_in_jit_trace()))
        return -values

    found = []
    torch.jit.trace(function, torch.ones(2))
    assert set(found) == {(True, True), (False, True)} and not callers.is_in_jit_trace()
