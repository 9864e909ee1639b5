"""Tests the guarantees of SECURITY.md about the installed files."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest
from hora import _core

CORE = Path(_core.__file__)
LIBHORA = CORE.with_name("libhora.so")


def elf(library: Path, *options: str) -> str:
    return subprocess.check_output(["readelf", "--wide", *options, library], text=True)


def library_name(path):
    """Returns the name without the tag of the Python version, which differs between CI's stages."""
    return path.name.partition(".")[0]


@pytest.mark.parametrize("library", sorted(CORE.parent.glob("*.so")), ids=library_name)
def test_libraries_have_full_relro_and_no_executable_stack(library):
    found = elf(library, "--segments", "--dynamic")
    assert "GNU_RELRO" in found
    assert "BIND_NOW" in found
    assert re.search(r"GNU_STACK.* RW ", found)


def test_libhora_exports_only_its_own_namespace():
    rows = [line.split() for line in elf(LIBHORA, "--dyn-syms").splitlines()]
    defined = [row[7] for row in rows if len(row) > 7 and row[6].isdigit()]
    assert defined
    assert [name for name in defined if not re.match(r"_Z(T.)?NK?4hora", name)] == []


@pytest.mark.parametrize("library", [CORE, LIBHORA], ids=library_name)
def test_core_has_stack_protector_and_fortify_source(library):
    symbols = elf(library, "--dyn-syms")
    assert "__stack_chk_fail" in symbols
    assert re.search(r"__\w+_chk@", symbols)


def test_the_bill_of_materials_names_each_library_with_its_version():
    components = json.loads(CORE.with_name("sbom.cdx.json").read_text())["components"]
    versions = {one["name"]: one["version"] for one in components}
    assert versions.keys() == {"fmt", "expected", "flatbuffers", "openssl", "pybind11"}
    assert all(re.fullmatch(r"\d+\.\d+\.\d+", one) for one in versions.values()), versions
