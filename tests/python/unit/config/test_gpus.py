"""GPU detection and its report in ``hora check``, with a fake plugin, NCCL and nvidia-smi."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from hora.cli.check import gpus as check_gpus
from hora.errors import ResourceError
from hora.probes import gpus, plugins

ROOT = Path(__file__).resolve().parents[4]
PLUGIN = Path(__file__).with_name("fake_cuda_plugin.c").read_text()
NCCL = "int ncclGetVersion(int* version) { *version = VERSION; return CODE; }\n"
LISTED = """\
GPU 0: NVIDIA A100-SXM4-80GB (UUID: GPU-aaaa)
GPU 1: NVIDIA A100-SXM4-80GB (UUID: GPU-bbbb)
  MIG 3g.40gb     Device  0: (UUID: MIG-cccc)
  MIG 3g.40gb     Device  1: (UUID: MIG-dddd)
GPU 2: NVIDIA A100-SXM4-80GB (UUID: GPU-eeee)
"""


OWN = "HORA_CUDA_ABI"
OTHER = "(HORA_CUDA_ABI+1)"


def compile_library(path: Path, source: str, **macros: int | str) -> Path:
    if shutil.which("cc") is None:
        pytest.skip("no C compiler")
    argv = ["cc", "-shared", "-fPIC", "-x", "c", "-", f"-I{ROOT / 'csrc'}", "-o", str(path)]
    argv += [f"-D{name}={value}" for name, value in macros.items()]
    subprocess.run(argv, input=source.encode(), check=True)
    return path


def program(path: Path, text: str, code: int = 0) -> None:
    path.write_text(f"#!/bin/sh\ncat <<'END'\n{text}\nEND\nexit {code}\n")
    path.chmod(0o755)


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """An empty directory in which hora looks for plugins, programs and NCCL."""
    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("HORA_NCCL_LIBRARY", str(tmp_path / "libnccl.so.2"))
    return tmp_path


def test_probe_reports_devices_and_nccl(directory):
    compile_library(directory / plugins.CUDA_FILE, PLUGIN, DEVICES=2, ABI=OWN)
    compile_library(directory / "libnccl.so.2", NCCL, VERSION=22809, CODE=0)
    found = gpus.probe_gpus()
    assert found == gpus.GpuInfo(
        cuda="CUDA 13.0, driver 13.1",
        gpus=(
            gpus.Gpu("Chip", "GPU-0", "9.0", 141 << 30),
            gpus.Gpu("Chip MIG 1g.18gb", "GPU-1", "9.1", 141 << 30),
        ),
        problem="",
        nccl_version=22809,
        nccl_path=str(directory / "libnccl.so.2"),
    )
    assert [gpu.is_slice for gpu in found.gpus] == [False, True]
    assert gpus.nccl_text(found.nccl_version) == "2.28.9"


@pytest.mark.parametrize(
    ("macros", "problem"),
    [
        ({"DEVICES": -1, "ABI": OWN}, "driver unavailable"),
        ({"DEVICES": 0, "ABI": OWN}, "none is visible"),
        ({"DEVICES": 1, "ABI": OTHER}, "belongs to another version of hora"),
    ],
)
def test_probe_reports_why_no_device_is_usable(directory, macros, problem):
    compile_library(directory / plugins.CUDA_FILE, PLUGIN, **macros)
    found = gpus.probe_gpus()
    assert problem in found.problem and found.gpus == ()


@pytest.mark.parametrize(
    ("macros", "state", "detail"),
    [
        ({}, "ok", "1 visible"),
        ({"LAUNCH_STATUS": 200}, "warning", "cannot run a kernel on GPU 0: invalid kernel image"),
        ({"LAUNCH_STATUS": 0}, "warning", "cannot run a kernel on GPU 0: its result is wrong"),
    ],
)
def test_check_runs_a_kernel(directory, macros, state, detail):
    compile_library(directory / plugins.CUDA_FILE, PLUGIN, DEVICES=1, ABI=OWN, **macros)
    program(directory / "nvidia-smi", "580.95")
    (found,) = (finding for finding in check_gpus.gpu_findings({}) if finding.key == "gpus")
    assert found.state == state and detail in found.detail


def test_probe_reports_missing_plugin_and_nccl(directory):
    found = gpus.probe_gpus()
    assert "does not exist" in found.problem and found.nccl_version == 0
    assert "libnccl.so.2" in found.nccl_problem
    (directory / plugins.CUDA_FILE).write_text("no library")
    assert (
        "invalid ELF header" in gpus.probe_gpus().problem
        or "too short" in gpus.probe_gpus().problem
    )


def test_probe_rejects_a_library_that_is_not_nccl(directory):
    compile_library(directory / "libnccl.so.2", "int other;\n")
    assert "ncclGetVersion" in gpus.probe_gpus().nccl_problem
    compile_library(directory / "libnccl.so.2", NCCL, VERSION=1, CODE=3)
    assert "ncclGetVersion failed with error 3" in gpus.probe_gpus().nccl_problem


def test_crashed_probe_reports_its_exit_status(directory, monkeypatch):
    monkeypatch.setattr(gpus, "run_probe", lambda argv: (139, ""))
    assert gpus.probe_gpus().problem == "the GPU probe exited with status 139: no output"


def test_probe_works_with_the_plugin_of_this_build():
    found = gpus.probe_gpus()
    if gpus.has_cuda_plugin():
        assert "CUDA" in found.cuda and bool(found.gpus) != bool(found.problem)
    else:
        assert "does not exist" in found.problem


def test_slices_are_listed_instead_of_their_gpu(directory):
    program(directory / "nvidia-smi", LISTED)
    assert gpus.listed_gpus() == ["GPU-aaaa", "MIG-cccc", "MIG-dddd", "GPU-eeee"]


def test_listing_gpus_reports_nvidia_smi_failures(directory, monkeypatch):
    program(directory / "nvidia-smi", "NVIDIA-SMI has failed\nbecause", 9)
    with pytest.raises(ResourceError, match=r"nvidia-smi -L: NVIDIA-SMI has failed$"):
        gpus.listed_gpus()
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ResourceError, match="no nvidia-smi on the PATH"):
        gpus.listed_gpus()


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("__version__ = '2.11.0'\ncuda: Optional[str] = '13.0'\nhip: Optional[str] = None", "13.0"),
        ("cuda = '12.8'\n", "12.8"),
        ("__version__ = '2.13.0+cpu'\ncuda: str | None = None\n", ""),
    ],
)
def test_torch_cuda_version_is_read_from_its_version_file(tmp_path, monkeypatch, text, version):
    (tmp_path / "version.py").write_text(text)
    (tmp_path / "__init__.py").touch()

    class Spec:
        origin = str(tmp_path / "__init__.py")

    monkeypatch.setattr(gpus.importlib.util, "find_spec", lambda name: Spec)
    assert gpus.torch_cuda_version() == version
    monkeypatch.setattr(gpus.importlib.util, "find_spec", lambda name: None)
    assert gpus.torch_cuda_version() is None


def test_nccl_variable_overrides_the_pytorch_wheel(tmp_path, monkeypatch):
    assert gpus.nccl_libraries({"HORA_NCCL_LIBRARY": "/opt/libnccl.so"}) == ["/opt/libnccl.so"]
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib/libnccl.so.2").touch()

    class Spec:
        submodule_search_locations = (str(tmp_path), "/nowhere")

    monkeypatch.setattr(gpus.importlib.util, "find_spec", lambda name: Spec)
    wheel = str(tmp_path / "lib/libnccl.so.2")
    assert gpus.nccl_libraries({}) == [wheel, "libnccl.so.2"]


# --- hora check ----------------------------------------------------------------------------------

CHIP = gpus.Gpu("Chip", "GPU-0", "9.0", 141 << 30)
READY = gpus.GpuInfo("CUDA 13.0, driver 13.0", (CHIP,), "", 22809, "/nccl")


def findings_by_key(
    monkeypatch, facts, driver="580.95", torch_cuda="13.0", environ=None, plugin=True
):
    monkeypatch.setattr(check_gpus, "probe_gpus", lambda **_: facts)
    monkeypatch.setattr(check_gpus, "driver_version", lambda: driver)
    monkeypatch.setattr(check_gpus, "torch_cuda_version", lambda: torch_cuda)
    monkeypatch.setattr(check_gpus, "has_cuda_plugin", lambda: plugin)
    return {finding.key: finding for finding in check_gpus.gpu_findings(environ or {})}


def test_check_passes_with_full_gpu_support(monkeypatch):
    found = findings_by_key(monkeypatch, READY)
    assert {finding.state for finding in found.values()} == {"ok"}
    assert found["gpus"].detail == "1 visible; CUDA 13.0, driver 13.0"
    assert found["gpu_0"].detail == "Chip, 144384 MiB, compute 9.0, GPU-0"
    assert found["nccl"].detail == "2.28.9 (/nccl)"
    assert found["gpu_backend"].detail.startswith("default: NCCL")


@pytest.mark.parametrize(
    ("environ", "ending"),
    [
        ({"NCCL_NET": "IB"}, "also between hosts, without encryption: NCCL_NET=IB is set"),
        ({"HORA_NETWORK_INTERFACES": "127.0.0.0/8"}, ": lo is a virtual interface"),
        ({"HORA_BACKEND": "gloo"}, ": HORA_BACKEND=gloo is set"),
        ({"HORA_GPU_BACKEND": "prefer-nccl"}, "otherwise staged"),
        ({"HORA_GPU_BACKEND": "prefer-nccl", "HORA_DATA_PLANE": "tls"}, "NCCL between hosts"),
    ],
)
def test_check_shows_the_backend_between_hosts_and_its_reason(monkeypatch, environ, ending):
    only_tcp = {"NCCL_NET_PLUGIN": "none", "NCCL_IB_DISABLE": "1", "NCCL_MNNVL_ENABLE": "0"}
    found = findings_by_key(monkeypatch, READY, environ=only_tcp | environ)
    assert found["gpu_backend"].detail.endswith(ending)


def test_check_suggests_reinstalling_a_build_without_cuda(directory, monkeypatch):
    found = findings_by_key(monkeypatch, gpus.probe_gpus(), plugin=False)
    assert found["gpus"].state == "warning" and "HORA_CUDA=REQUIRED" in found["gpus"].advice
    assert (
        findings_by_key(monkeypatch, gpus.probe_gpus(), None, plugin=False)["gpus"].state
        == "absent"
    )
    monkeypatch.undo()
    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(directory))
    plugin = check_gpus.check_cuda_plugin()
    assert plugin.state == "absent" and "HORA_CUDA=REQUIRED" in plugin.advice
    assert plugin.detail == f"there is no {directory}/hora_cuda.so"
    (directory / "hora_cuda_omitted.txt").write_text("HORA_CUDA is OFF\n")
    assert check_gpus.check_cuda_plugin().detail == "not built: HORA_CUDA is OFF"


def test_check_reports_absent_on_a_host_without_gpus(monkeypatch):
    nothing = gpus.GpuInfo("CUDA 13.0, driver 0.0", (), "no driver", 0, "", "no libnccl")
    found = findings_by_key(monkeypatch, nothing, driver=None, torch_cuda="")
    assert {finding.state for finding in found.values()} == {"absent"}


def test_check_warns_about_an_unusable_gpu(monkeypatch):
    lost = gpus.GpuInfo("CUDA 13.0, driver 13.0", (), "none is visible", 0, "", "no libnccl")
    assert "--gpus all" in findings_by_key(monkeypatch, lost)["gpus"].advice
    no_nccl = gpus.GpuInfo(READY.cuda, READY.gpus, "", 0, "", "no libnccl")
    found = findings_by_key(
        monkeypatch, no_nccl, torch_cuda="", environ={"HORA_GPU_BACKEND": "nccl"}
    )
    assert found["torch_cuda"].state == "warning" and "for CUDA" in found["torch_cuda"].advice
    assert found["nccl"].state == "warning" and "nvidia-nccl-cu13" in found["nccl"].advice
    assert found["gpu_backend"].state == "warning"
    old = gpus.GpuInfo(READY.cuda, READY.gpus, "", 21503, "/nccl")
    assert "2.15.3 (/nccl) is too old" in findings_by_key(monkeypatch, old)["nccl"].detail


@pytest.mark.parametrize(
    ("cuda", "problem", "advice"),
    [
        ("CUDA 12.8, driver 12.0", "driver 530", "install a driver for CUDA 12 (530 or newer)"),
        (
            "CUDA 13.0, driver 12.4", "cudaErrorInsufficientDriver",
            "install a driver for CUDA 13 (580 or newer), or reinstall hora with nvcc 12.8 or 12.9",
        ),
        ("CUDA 12.8, driver 13.0", "no device", "check nvidia-smi and CUDA_VISIBLE_DEVICES"),
        ("CUDA 13.0, driver 0.0", "no driver", "check nvidia-smi and CUDA_VISIBLE_DEVICES"),
        ("", "hora_cuda.so belongs to another version of hora", "reinstall hora on this host"),
    ],
)  # fmt: skip
def test_check_suggests_a_fix_for_an_unusable_gpu(monkeypatch, cuda, problem, advice):
    found = findings_by_key(monkeypatch, gpus.GpuInfo(cuda, (), problem, 22809, "/nccl"))
    assert found["gpus"].state == "warning" and problem in found["gpus"].detail
    assert found["gpus"].advice.startswith(advice)


@pytest.mark.parametrize(
    ("torch_cuda", "driver", "state"),
    [("13.0", "12.8", "warning"), ("12.8", "13.0", "ok"), ("13.2", "13.0", "ok")],
)
def test_check_compares_the_cuda_of_pytorch_with_the_driver(monkeypatch, torch_cuda, driver, state):
    facts = gpus.GpuInfo(f"CUDA 12.8, driver {driver}", (CHIP,), "", 22809, "/nccl")
    found = findings_by_key(monkeypatch, facts, torch_cuda=torch_cuda)["torch_cuda"]
    assert found.state == state
    if state == "warning":
        assert found.advice == (
            "install PyTorch for CUDA 12, or a driver for CUDA 13 (580 or newer)"
        )


def test_check_names_the_nccl_that_belongs_to_pytorch(monkeypatch):
    nothing = gpus.GpuInfo("", (), "there is no plugin", 0, "", "no libnccl")
    found = findings_by_key(monkeypatch, nothing, torch_cuda="12.8", plugin=False)["nccl"]
    assert found.state == "warning" and "nvidia-nccl-cu12, " in found.advice


def test_probe_runs_without_importing_hora(tmp_path):
    probe = ROOT / "python/hora/probes/gpu_probe.py"
    code, text = plugins.run_probe(["python3", "-I", str(probe), str(tmp_path / "no.so"), "run"])
    assert code == 0 and "does not exist" in json.loads(text)["problem"]
