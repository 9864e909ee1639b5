"""The custom operator library, profiler ranges and lazy imports. Results are in parallel/."""

from __future__ import annotations

import importlib.util
import inspect
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from hora.torch.operations.profiling import profiled

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]

LIBRARY = Path(importlib.util.find_spec("hora._core").origin).with_name("_torch_ops.so")

# PyTorch's stable ABI covers only the C functions with these prefixes.
STABLE = re.compile(r"(aoti_torch|torch)_\w+")
SYSTEM = re.compile(r"@(GLIBC|GLIBCXX|CXXABI|GCC)_")
WEAK = {"w", "v"}

needs_stable_abi = pytest.mark.skipif(
    torch.__version__ < "2.10", reason="the operators need PyTorch 2.10"
)


@pytest.mark.skipif(not LIBRARY.exists(), reason="built without the PyTorch operators")
@pytest.mark.skipif(shutil.which("nm") is None, reason="needs nm")
def test_the_library_uses_only_the_stable_functions_of_pytorch():
    listing = subprocess.run(
        ["nm", "-D", "--undefined-only", LIBRARY], check=True, capture_output=True, text=True
    ).stdout
    symbols = [line.split()[-2:] for line in listing.splitlines()]
    foreign = [
        name
        for kind, name in symbols
        if kind not in WEAK and not SYSTEM.search(name) and not STABLE.fullmatch(name)
    ]
    assert foreign == []
    assert any(STABLE.fullmatch(name) for _, name in symbols)


@pytest.mark.skipif(not LIBRARY.exists(), reason="built without the PyTorch operators")
@needs_stable_abi
def test_operator_raises_before_init():
    from hora.torch.operations import custom_ops as operators

    assert operators.unavailable_reason is None
    with pytest.raises(RuntimeError, match="has not been initialized"):
        torch.ops.hora.allreduce(torch.ones(2), "x", 1, 1.0, 1.0, 0)


# Simulates PyTorch 2.8, which lacks the stable ABI.
OLD_PYTORCH = """
import types, torch

def load_library(path):
    raise OSError("undefined symbol: torch_call_dispatcher")

torch.__version__, torch.Tag = "2.8.0", types.SimpleNamespace()
torch.ops.load_library = load_library
from hora.torch.operations import custom_ops as operators
print(operators.unavailable_reason)
"""


@pytest.mark.skipif(not LIBRARY.exists(), reason="built without the PyTorch operators")
def test_old_pytorch_error_names_the_required_version():
    output = subprocess.run(
        [sys.executable, "-c", OLD_PYTORCH], check=True, capture_output=True, text=True
    ).stdout
    assert "needs PyTorch 2.10 or newer" in output


@pytest.mark.skipif(not LIBRARY.exists(), reason="built without the PyTorch operators")
@needs_stable_abi
def test_operators_are_tagged_cudagraph_unsafe():
    from hora.torch.operations import custom_ops as operators
    from torch._inductor import utils

    assert operators.unavailable_reason is None
    graph = torch.fx.Graph()
    for schema in operators._SCHEMAS:
        operator = getattr(torch.ops.hora, schema.partition("(")[0]).default
        assert torch.Tag.cudagraph_unsafe in operator.tags
        is_unsafe = getattr(utils, "is_cudagraph_unsafe_fx_node", None)  # PyTorch 2.13
        assert is_unsafe is None or is_unsafe(graph.call_function(operator))


def test_ranges_have_the_kind_and_the_name():
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        with profiled("allreduce", "grad.w"):
            pass
        with profiled("barrier", None):
            pass
    names = {event.key for event in profile.key_averages()}
    assert {"hora::allreduce grad.w", "hora::barrier"} <= names


def test_operations_record_profiler_ranges(hvd):
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        hvd.allreduce(torch.ones(2), name="grad.w")
        hvd.broadcast_(torch.ones(2), 0)
        hvd.allgather_async(torch.ones(2), name="rows").wait()
    names = {event.key for event in profile.key_averages() if event.key.startswith("hora::")}
    assert names == {
        "hora::allreduce grad.w",
        "hora::broadcast broadcast.noname.0",
        "hora::allgather_async rows",
        "hora::wait rows",
    }


def test_without_a_profiler_no_range_is_made():
    assert profiled("allreduce", "grad.w") is profiled("allgather", None)


WITHOUT_OPERATORS = """
import torch

def load_library(path):
    raise OSError("undefined symbol")

torch.ops.load_library = load_library
import hora.torch as hvd

def step(x):
    x = hvd.broadcast(hvd.allreduce(x + 1, prescale_factor=2.0), 0)
    (x,) = hvd.grouped_allreduce([x])
    return hvd.alltoall(hvd.reducescatter(hvd.allgather(x))) + 1

hvd.init()
assert torch.compile(step, backend="eager")(torch.ones(2)).tolist() == [5, 5]
torch.compiler.reset()
try:
    torch.compile(step, backend="eager", fullgraph=True)(torch.ones(2))
except Exception as error:
    print(error)
"""


@pytest.mark.extended
def test_compile_falls_back_to_eager_operations_without_the_library():
    output = subprocess.run(
        [sys.executable, "-c", WITHOUT_OPERATORS], check=True, capture_output=True, text=True
    ).stdout
    has_reason = "reason" in inspect.signature(torch.compiler.disable).parameters
    assert ("hora has no PyTorch operators" if has_reason else "disable") in output


def test_array_operations_accept_tensors_without_importing_hora_torch():
    script = """
import hora, torch
hora.init()
x = torch.ones(2, requires_grad=True)
hora.allreduce(x, prescale_factor=3.0).sum().backward()
assert x.grad.tolist() == [3, 3]
"""
    subprocess.run([sys.executable, "-c", script], check=True)
