"""``hora install-horovodrun`` in a virtual environment, with pip and a mock of Horovod."""

from __future__ import annotations

import importlib.metadata
import os
import subprocess
import sys
import venv
import zipfile

import pytest
from hora.version import IMPORTED_FROM
from support.package import manual

pytestmark = pytest.mark.extended

# Importing horovod.torch would take seconds, and horovod.common needs no framework.
TRAIN = """
import os, hora, horovod.common.exceptions
hora.init()
assert horovod.common.exceptions.HorovodInternalError is hora.errors.HoraError
os.write(1, f"rank {os.environ.get('HOROVOD_RANK')} of {hora.size()}\\n".encode())
"""
MOCK = {
    "horovod/__init__.py": "def main(): print('the real Horovod')",
    "horovod-0.28.1.dist-info/METADATA": "Metadata-Version: 2.1\nName: horovod\nVersion: 0.28.1",
    "horovod-0.28.1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true",
    "horovod-0.28.1.dist-info/entry_points.txt": "[console_scripts]\nhorovodrun = horovod:main",
    "horovod-0.28.1.dist-info/RECORD": "",
}
WHEEL = "horovod-0.28.1-py3-none-any.whl"
INSTALL = "hora install-horovodrun"


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs a command in a new environment that can import hora and pip."""
    folder = tmp_path / "an environment"
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    outer = [path for path in sys.path if "-packages" in path or path == IMPORTED_FROM]
    (packages / "outer.pth").write_text("\n".join(outer))
    (tmp_path / "train.py").write_text(TRAIN)
    with zipfile.ZipFile(tmp_path / WHEEL, "w") as wheel:
        for name, text in MOCK.items():
            wheel.writestr(name, text)
    functions = 'hora() { python -m hora.cli "$@"; }; pip() { python -m pip "$@"; }'
    env = {**os.environ, "PATH": f"{folder / 'bin'}:/usr/bin:/bin", "PIP_NO_INDEX": "1"}

    def run(command, status=0):
        done = subprocess.run(
            ["bash", "-ec", f"{functions}; {command}"],
            cwd=tmp_path,
            env=env,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=100,
            check=False,
        )
        assert done.returncode == status, f"{command}\n{done.stdout}"
        return done.stdout

    return run


def test_job_scripts_need_no_edit(run):
    (commands,) = manual.commands("horovodrun").values()
    output = run("\n".join(commands))
    assert all(f"rank {rank} of 4" in output for rank in range(4))
    assert "of 1" in run("python train.py")  # as under mpirun or srun
    run(INSTALL)  # a second time
    output = run("pip install 'horovod[pytorch]==0.28.1'")
    assert "Requirement already satisfied" in output and "does not provide" not in output


def test_horovod_is_kept_if_it_is_installed_first(run):
    run(f"pip install {WHEEL}")
    assert "Horovod 0.28.1 is installed" in run(INSTALL, status=1)
    assert run("horovodrun") == "the real Horovod\n"


def test_horovod_replaces_the_command_if_it_is_installed_later(run, tmp_path):
    run(f"{INSTALL}; pip install {WHEEL}")
    assert run("horovodrun") == "the real Horovod\n"
    assert not list(tmp_path.rglob("*hora*"))


def test_command_of_another_program_is_kept(run, tmp_path):
    script = tmp_path / "an environment/bin/horovodrun"
    script.write_text("a wrapper")
    assert f"{script} belongs to another program" in run(INSTALL, status=1)
    assert script.read_text() == "a wrapper"


def test_removing_hora_cannot_remove_horovod():
    """pip removes the files that a distribution records, and the scripts of its entry points."""
    hora = importlib.metadata.distribution("hora")
    names = {point.name for point in hora.entry_points} | {path.name for path in hora.files}
    assert "horarun" in names and "horovodrun" not in names
    assert not [path for path in hora.files if path.parts[0].startswith("horovod")]
