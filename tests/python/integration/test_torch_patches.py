"""What installing hora changes in a PyTorch program, also if hora cannot support that PyTorch."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("hora._core")

ROOT = Path(__file__).resolve().parents[3]
MANUAL = ROOT / "docs/concepts/patches.md"
HORARUN = (sys.executable, "-m", "hora.launch")
pytestmark = pytest.mark.cpu_bound

# The programs load the entry point themselves, after they have changed or recorded PyTorch.
_PRELUDE = """
import importlib.metadata, os, sys, torch, torch.distributed as dist

def autoload():
    for entry in importlib.metadata.entry_points(group="torch.backends"):
        entry.load()()
"""


def run(*argv, cwd=None, **environ):
    done = subprocess.run(
        list(map(str, argv)), cwd=cwd, capture_output=True, text=True, timeout=300, check=False,
        env=os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"} | environ,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def run_program(text, *launcher, **environ):
    argv = *launcher, sys.executable, "-c", _PRELUDE + text
    return run(*argv, TORCH_DEVICE_BACKEND_AUTOLOAD="0", **environ)


def test_manual_has_a_row_for_each_module_of_patches():
    modules = {path.stem for path in (ROOT / "python/hora/torch_patches").glob("[a-z]*.py")}
    rows = re.findall(r"^\| \[(\w+)\]\(\S+/torch_patches/", MANUAL.read_text(), re.MULTILINE)
    assert set(rows) == modules - {"private_names"}


_CHANGES = """
import pickle
if torch.__version__ < "2.12":
    import torch._dynamo  # hora imports it there, and it patches PyTorch too

def snapshot():
    found = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("torch", "os", "sys", "threading", "multiprocessing"):
            for key, value in vars(module).items():
                found[name, key] = value
                if issubclass(type(value), type):
                    found.update({(value, each): one for each, one in vars(value).items()})
    return {
        key: (value, value.__code__ if type(value) is type(snapshot) else None)
        for key, value in found.items()
        if type(value).__name__ in ("function", "builtin_function_or_method", "instancemethod",
                                    "type", "pybind11_type", "staticmethod", "classmethod")
    }

before = snapshot()
autoload()
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
assert type(dist.group.WORLD).__module__.startswith("hora.")
assert pickle.loads(pickle.dumps(os._exit)) is before["os", "_exit"][0]
after = snapshot()
for (owner, name), (value, code) in before.items():
    new_value, new_code = after.get((owner, name), (None, None))
    if new_value is not value:
        print(f"{owner.__name__}.{name}" if isinstance(owner, type) else name)
    elif new_code is not code:
        print(code.co_name)
"""


def test_manual_names_every_function_and_class_that_changes():
    done = run_program(_CHANGES, HORA_REPLACE_GLOO="1")
    changed = set(done.stdout.split()) - {"excepthook"}  # init_process_group sets that
    assert {"_new_process_group_helper", "monitored_barrier"} <= changed
    assert changed <= set(re.findall(r"`([\w.]+)`", MANUAL.read_text()))


_WITHOUT_NAMES = """
plugin_class = dist.Backend._BackendPlugin
del torch._C._dynamo.eval_frame._FrameExecStrategy, dist.Backend._BackendPlugin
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


def test_all_ranks_stay_on_gloo_with_one_warning_if_pytorch_lacks_a_name():
    done = run_program(_WITHOUT_NAMES, *HORARUN, "-np", "2")
    reason = (
        f"PyTorch {torch.__version__} lacks torch._C._dynamo.eval_frame._FrameExecStrategy and 1 "
        "more private name(s), which this version of hora needs. Upgrade hora"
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
