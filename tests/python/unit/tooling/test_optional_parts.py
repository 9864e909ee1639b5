"""Tests that the build omits a part that does not compile, and that it finds PyTorch under uv."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from hora.cli.check.components import check_plugin
from hora.probes.plugins import PLUGINS

pytestmark = pytest.mark.torch_independent

ROOT = Path(__file__).resolve().parents[4]
PROJECT = f"""
cmake_minimum_required(VERSION 3.24)
project(tiny CXX)
set(hora_library_folder hora)
include("{ROOT}/cmake/OptionalParts.cmake")
add_library(hora_gloo MODULE plugin.cc)
set_target_properties(hora_gloo PROPERTIES PREFIX "" LINK_OPTIONS LINKER:-z,defs)
hora_install_optional(hora_gloo hora_gloo "${{IS_REQUIRED}}")
"""


def install(folder, source, *options):
    """Builds a plugin from `source`. Returns the installed files, or None if the build fails."""
    (folder / "CMakeLists.txt").write_text(PROJECT)
    (folder / "plugin.cc").write_text(source)
    shutil.rmtree(folder / "hora", ignore_errors=True)
    subprocess.run(["cmake", "-B", "build", *options], cwd=folder, check=True)
    if subprocess.run(["cmake", "--build", "build"], cwd=folder, check=False).returncode:
        return None
    subprocess.run(["cmake", "--install", "build", "--prefix", folder], cwd=folder, check=True)
    return os.listdir(folder / "hora")


@pytest.mark.parametrize("generator", ["-GNinja", "-GUnix Makefiles"])
def test_check_reports_the_error_of_an_omitted_plugin(tmp_path, monkeypatch, generator):
    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path / "hora"))
    for source, error in [
        ("#error isConnected is missing\n", "isConnected is missing"),
        ("int Absent(); int Call() { return Absent(); }\n", "Absent()"),
    ]:
        assert install(tmp_path, "int value;\n", generator) == ["hora_gloo.so"]
        assert install(tmp_path, source, generator) == ["hora_gloo_omitted.txt"]
        assert error in check_plugin(PLUGINS[0]).detail


@pytest.mark.parametrize("option", ["-DIS_REQUIRED=ON", "-DHORA_WERROR=ON"])
def test_required_plugin_fails_the_build(tmp_path, option):
    assert install(tmp_path, "#error broken\n", option) is None


@pytest.mark.parametrize(
    ("name", "options", "variables"),
    [
        (".venv", [], {}),
        ("my env", ["--python", "my env/bin/python"], {}),
        ("active", [], {"VIRTUAL_ENV": "active"}),
    ],
)
def test_isolated_build_of_uv_finds_the_target_environment(tmp_path, name, options, variables):
    uv = pytest.importorskip("uv").find_uv_bin()
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / name], check=True)
    project = tmp_path / "project"
    project.mkdir()
    (project / "pyproject.toml").write_text(
        '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    )
    shutil.copy(ROOT / "cmake/package_folders.py", project)
    (project / "backend.py").write_text(
        "import package_folders, pathlib\n"
        "pathlib.Path('found').write_text(';'.join(package_folders.package_folders()))\n"
    )
    command = [uv, "pip", "install", "--offline", "--no-cache", *options, "./project"]
    subprocess.run(command, cwd=tmp_path, env=variables, check=False)  # the backend builds nothing
    packages = tmp_path / name / f"lib/python{sysconfig.get_python_version()}/site-packages"
    assert str(packages) in (project / "found").read_text().split(";")
