"""What installing hora changes in a PyTorch program, also if hora cannot support that PyTorch."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.fork_server import WITHOUT_HORA, forked_python

torch = pytest.importorskip("torch")

from support.distributed.process_groups import (  # noqa: E402
    IS_LEGACY,
    legacy_only,
    needs_backend_base,
)

ROOT = Path(__file__).resolve().parents[4]
MANUAL = ROOT / "docs/concepts/patches.md"
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.torch_version]

# The programs load the entry point themselves, after they have changed or recorded PyTorch.
_PRELUDE = """
import importlib.metadata, os, sys, torch, torch.distributed as dist

def autoload():
    for entry in importlib.metadata.entry_points(group="torch.backends"):
        entry.load()()
"""


def run(*argv, cwd=None, **environ):
    done = subprocess.run(
        list(map(str, argv)),
        cwd=cwd,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
        env=os.environ | {"OMP_NUM_THREADS": "1"} | environ,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def run_program(text, ranks=None, **environ):
    """Runs the program without a launcher, or on this number of ranks."""
    argv = forked_python(WITHOUT_HORA), "-c", _PRELUDE + text
    environ |= {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0", "GLOO_SOCKET_IFNAME": "lo"}
    if ranks is None:
        return run(*argv, **environ)
    return launched.run("-np", ranks, *argv, env=environ, timeout_s=300)


def modules_with_a_patch():
    folders = "torch_patches", "legacy_c10d/patches"
    modules = {x.stem for each in folders for x in (ROOT / "python/hora" / each).glob("[a-z]*.py")}
    without_patch = {
        "callers",
        "private_names",
        "dynamo",
        "replace_gloo",
        "gloo_switch",
        "gloo_joining",
    }
    return modules - without_patch


def test_manual_has_a_row_for_each_module_of_patches():
    rows = re.findall(r"^\| \[(\w+)\]\(\S+patches/", MANUAL.read_text(), re.MULTILINE)
    assert set(rows) == modules_with_a_patch()


def test_every_replacement_keeps_the_signature_of_its_original():
    program = Path(__file__).with_name("patched_signatures_program.py").read_text()
    faults = json.loads(run_program(program).stdout)
    assert {module: found for module, found in faults.items() if found} == {}
    # These modules register kernels, set a table or a constant, or patch other libraries.
    others = {
        "c10d_operators",
        "functional_ops",
        "plugin_table",
        "loader_shutdown",
        "separate_training",
    }
    assert faults.keys() == modules_with_a_patch() - others


def test_profile_of_the_first_steps_has_no_event_of_an_import():
    """PyTorch's tracer reads the name of such an event from freed memory."""
    text = """
import hora.torch as hvd

hvd.init()
model = torch.nn.Linear(4, 2)
optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
with torch.profiler.profile(with_stack=True) as profile:
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(3, 4)).sum().backward()
        optimizer.step()
print(*{event.name for event in profile.events()}, sep="\\n")
"""
    names = run_program(text, ranks=2).stdout
    assert "Optimizer.step#SGD.step" in names
    assert "exec_module" not in names


_CHANGES = Path(__file__).with_name("changed_functions_program.py").read_text()


def changes_of_a_job(backend):
    """Returns the functions that differ after a DDP and an FSDP2 step on hora."""
    done = run_program(
        _CHANGES, BACKEND=backend, HORA_REPLACE_GLOO="1" if backend == "gloo" else ""
    )
    return set(done.stdout.split()) - {"excepthook"}  # init_process_group sets that


@legacy_only
def test_manual_names_every_function_and_class_that_changes():
    changed = changes_of_a_job("gloo") - {"_Options._devices"}  # the manual has its full name
    assert {"_new_process_group_helper", "monitored_barrier"} <= changed
    assert changed <= set(re.findall(r"`([\w.]+)`", MANUAL.read_text()))


@needs_backend_base
def test_job_on_backend_hora_wraps_only_the_rendezvous_handlers():
    assert changes_of_a_job("hora") == {"_rendezvous_handlers"}


@needs_backend_base
def test_job_that_replaces_gloo_has_two_more_patches():
    constructor = {
        "ProcessGroupGloo.__new__",
        "ProcessGroupGloo.create_device",
        "_Options._devices",
    }
    logger = {"Reducer.__init__", "Logger.set_construction_data_and_log"}
    assert changes_of_a_job("gloo") == constructor | logger | {"_rendezvous_handlers"}


_ON_A_NEW_RELEASE = Path(__file__).with_name("untested_release_program.py").read_text()
_FAILURES = [
    (when, ranks) for when in ("before the rendezvous", "after it") for ranks in ([0, 1], [0], [1])
]


def test_all_members_of_a_subgroup_use_gloo_if_hora_fails_on_an_untested_release():
    text = f"""
dist.init_process_group("gloo")
results = [serves(dist.group.WORLD)]
for when, ranks in {[*_FAILURES, ("never", [])]}:
    break_hora(when, ranks)
    results.append(serves(dist.new_group()))
try:
    dist.new_group(timeout=3)
except TypeError:
    results.append("TypeError")
print(*results)
dist.destroy_process_group()
"""
    done = run_program(_ON_A_NEW_RELEASE + text, ranks=2)
    assert done.stdout.count(f"hora {'gloo ' * len(_FAILURES)}hora TypeError") == 2


@pytest.mark.parametrize(("when", "ranks"), [_FAILURES[2], _FAILURES[3], _FAILURES[5]])
@pytest.mark.allow_stderr("all process groups stay on Gloo")
def test_all_ranks_stay_on_gloo_with_one_warning_if_hora_fails_on_an_untested_release(when, ranks):
    text = f"""
break_hora({when!r}, {ranks})
dist.init_process_group("gloo")
print(serves(dist.group.WORLD), serves(dist.new_group()))
dist.destroy_process_group()
"""
    done = run_program(_ON_A_NEW_RELEASE + text, ranks=2)
    assert done.stdout.count("gloo gloo") == 2
    (warning,) = re.findall("hora: .*", done.stderr)
    assert re.fullmatch(
        r"hora: all process groups stay on Gloo because .* with PyTorch 2\S+ \(rank [01]: "
        r"TypeError: the interface has changed\)\. Upgrade hora",
        warning,
    )


_WITHOUT_NAMES = """
plugin_class = dist.Backend._BackendPlugin
del torch._C._dynamo.eval_frame._FrameExecStrategy, dist.Backend._BackendPlugin
del dist.distributed_c10d._cleanup_process_group_global_state
os.environ["HORA_REPLACE_GLOO"] = "1"
autoload()
dist.Backend._BackendPlugin = plugin_class  # PyTorch 2.14 needs it to register Gloo
for backend in ("hora", "cpu:hora"):
    try:
        dist.init_process_group(backend)
    except ValueError as error:
        print(error)
dist.init_process_group("gloo")
alone = dist.new_group([1])
total = torch.ones(1)
dist.all_reduce(total)
print(type(dist.group.WORLD).__name__, total.item(), "hora._core" in sys.modules)
dist.destroy_process_group()
"""


@pytest.mark.allow_stderr("all process groups stay on Gloo")
def test_all_ranks_stay_on_gloo_with_one_warning_if_pytorch_lacks_a_name():
    done = run_program(_WITHOUT_NAMES, ranks=2)
    reason = (
        f"PyTorch {torch.__version__} lacks torch._C._dynamo.eval_frame._FrameExecStrategy and "
        f"{1 + IS_LEGACY} more private name(s), which this version of hora needs. Upgrade hora"
    )
    assert done.stdout.count("ProcessGroup 2.0 False") == 2
    assert done.stdout.count(reason) == 4
    (warning,) = re.findall("hora: .*", done.stderr)
    assert warning.startswith(f"hora: all process groups stay on Gloo because {reason}")


@pytest.mark.parametrize(
    ("name", "environ"),
    [
        ("torch._C._increment_version", {}),
        (
            "torch.nn.parallel.distributed._sync_module_states",
            {"HORA_ELASTIC_TIMEOUT_SECONDS": "9"},
        ),
    ],
)
@pytest.mark.allow_stderr("all process groups stay on Gloo")
def test_backend_hora_raises_an_error_that_names_the_missing_name(name, environ):
    text = f"""
del {name}
autoload()
try:
    dist.init_process_group("hora", store=dist.HashStore(), rank=0, world_size=1)
except ValueError as error:
    print(type(error).__name__, error)
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
"""
    done = run_program(text, HORA_REPLACE_GLOO="1", **environ)
    assert done.stdout.startswith(f"UsageError PyTorch {torch.__version__} lacks {name}, which")
    assert done.stderr.count("stay on Gloo") == 1
    assert "cannot recover" not in done.stderr


def test_import_torch_does_not_run_a_script_named_hora(tmp_path):
    (tmp_path / "hora.py").write_text("print('started')\nimport torch\n")
    done = run(sys.executable, "hora.py", cwd=tmp_path, HORA_REPLACE_GLOO="1")
    assert done.stdout == "started\n"
    assert f"{tmp_path / 'hora.py'} hides the package hora. Rename it" in done.stderr


@pytest.mark.parametrize(
    "setup",
    [
        "sys.modules['hora'] = type(sys)('hora')",
        "sys.modules['hora'] = None",
        "sys.modules['hora.c10d_backend'] = None",
        "sys.modules['torch.distributed'] = None",
    ],
)
def test_entry_point_is_silent_if_it_cannot_load_hora(setup):
    program = f"import sys, _hora_autoload\n{setup}\n_hora_autoload.register()"
    assert run(sys.executable, "-c", program).stderr == ""
