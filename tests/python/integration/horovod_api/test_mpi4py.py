"""Scripts that use mpi4py beside hora. A fake mpi4py takes its size from Open MPI's variable."""

from __future__ import annotations

import sys

import pytest
from support.jobs import launched
from support.launchers.mpiruns import AS_ROOT, path_to

pytestmark = pytest.mark.extended

FAKE_MPI = """
import os
import mpi4py

def Is_initialized():
    return mpi4py.initialize

def Is_finalized():
    return False

class COMM_WORLD:
    def Get_size():
        assert Is_initialized()
        return int(os.environ.get("OMPI_COMM_WORLD_SIZE", 1))
"""
IMPORT_FIRST = "from mpi4py import MPI; hvd.init()"
INIT_FIRST = "hvd.init(); from mpi4py import MPI"
# Like Lightning, which imports mpi4py in a function to detect its launcher.
DETECTOR = "lightning.fabric.plugins.environments.mpi"
DETECT = f"""
import sys
sys.modules[{DETECTOR!r}] = detector = type(sys)({DETECTOR!r})
exec("def detect(): from mpi4py import MPI", vars(detector))
del mpi4py
"""


@pytest.mark.parametrize(
    ("options", "code", "warnings"),
    [
        ("-np 2", IMPORT_FIRST, 1),
        ("-np 2", f"{INIT_FIRST}; hora.shutdown(); hvd.init()", 1),
        ("-np 2", f"mpi4py.initialize = False; {INIT_FIRST}", 1),
        ("-np 2", "hvd.init()", 0),
        ("-np 1", INIT_FIRST, 0),
        ("-np 2 --mpi", INIT_FIRST, 0),
        ("-np 2", f"{DETECT}detector.detect(); hvd.init()", 0),
        ("-np 2", f"{DETECT}hvd.init(); detector.detect()", 0),
        ("-np 2", f"{DETECT}detector.detect(); {IMPORT_FIRST}", 1),
        ("-np 2", f"{DETECT}{INIT_FIRST}", 1),
    ],
    ids=[
        "import first",
        "init first",
        "uninitialized",
        "unused",
        "one rank",
        "mpirun",
        "Lightning first",
        "Lightning later",
        "Lightning and script",
        "script beside Lightning",
    ],
)
@pytest.mark.allow_stderr("mpi4py sees only one rank")
def test_warning_and_thread_support_depend_on_the_launcher(tmp_path, options, code, warnings):
    (tmp_path / "mpi4py").mkdir()
    (tmp_path / "mpi4py" / "__init__.py").write_text("initialize = True\n")
    (tmp_path / "mpi4py" / "MPI.py").write_text(FAKE_MPI)
    uses_mpirun = "--mpi" in options
    script = tmp_path / "script.py"
    script.write_text(
        "import hora.introspection, mpi4py\n"
        "import hora.horovod.torch_shims as hvd\n"  # horovod.torch would import PyTorch
        f"{code}\n"
        f"assert hvd.mpi_threads_supported() is {uses_mpirun}\n"
        "assert 'mpi_threads_supported' in hvd.__all__\n"
        "assert not hora.introspection.mpi_threads_supported()\n"
    )
    variables = {**AS_ROOT, "PATH": path_to("openmpi", tmp_path)} if uses_mpirun else {}
    done = launched.run(
        "--horovod", *options.split(), sys.executable, script, env=variables, timeout_s=120
    )
    assert done.stderr.count("start it with horarun --mpi") == warnings
