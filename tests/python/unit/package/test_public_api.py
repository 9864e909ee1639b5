"""Everything that public_api.txt lists still exists."""

import functools
import importlib
import inspect
import re
import sys
from collections import defaultdict
from pathlib import Path

import pytest
from hora.compat.module_aliases import MOVED

ROOT = Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "tools"))
pytest.importorskip("griffe", reason="griffelib needs Python 3.11")

import public_api  # noqa: E402

RELEASED = defaultdict(list)
for line in public_api.RECORD.read_text().splitlines():
    *key, entry = line.split()
    RELEASED[" ".join(key)].append(entry)


@pytest.fixture(scope="module")
def package():
    return public_api.load_package(ROOT)


def missing_framework(module):
    """Imports `module`. Returns the third-party package that it needs and lacks, or None."""
    try:
        importlib.import_module(module)
    except ImportError as error:
        name = (error.name or getattr(error.__cause__, "name", None) or "hora").split(".")[0]
        if name == "hora":
            raise
        return name
    return None


def imported_api(module, name):
    """Returns {name: parameters} if the imported module has the dotted `name`, and else {}."""
    try:
        value = functools.reduce(getattr, name.split("."), importlib.import_module(module))
    except AttributeError:
        return {}
    if not inspect.isfunction(value):
        return {name: None}
    plain = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else 0)
        for each in inspect.signature(value).parameters.values()
    ]
    return {name: re.findall(r"[\w*]+=?", str(inspect.Signature(plain)).replace("=0", "="))}


def accepts_old_calls(old, new):
    """Returns whether every call that fits the parameters `old` also fits `new`."""

    def positional(parameters):
        end = next((i for i, each in enumerate(parameters) if each[0] == "*"), len(parameters))
        return [each.rstrip("=") for each in parameters[:end]]

    keeps_order = positional(new)[: len(positional(old))] == positional(old)
    keeps_names = all(each in new or f"{each}=" in new for each in old if each != "*")
    adds_only_optional = all(each in old or each[-1] == "=" or each[0] == "*" for each in new)
    return keeps_order and keeps_names and adds_only_optional


@pytest.mark.parametrize("module", RELEASED["module"])
def test_module_keeps_its_names_and_parameters(package, module):
    framework = missing_framework(module)
    source = public_api.find_module(package, MOVED.get(module, module))
    declared = {}
    for name in {re.match(r"\w+", entry)[0] for entry in RELEASED[f"name {module}"]}:
        # The source also has the names that only a type checker sees.
        if name in source.members and (framework or imported_api(module, name)):
            declared |= public_api.describe(name, source[name])
    broken = []
    for entry in RELEASED[f"name {module}"]:
        name, is_function, parameters = entry.rstrip(")").partition("(")
        current = declared
        # The import may create the name, or a decorator may set the signature of a forwarder. An
        # entry that records the forwarder itself is compared with the source.
        is_forwarder = (declared.get(name) or [])[-2:] == ["*args", "**kwargs"]
        is_recorded_as_forwarder = parameters.endswith("*args,**kwargs")
        is_unknown = declared.get(name) is None or (is_forwarder and not is_recorded_as_forwarder)
        if is_unknown and not framework:
            current = declared | imported_api(module, name)
        if name not in current:
            broken.append(f"{name} is missing")
        elif is_function and current[name] is not None:
            old = parameters.split(",") if parameters else []
            if module.endswith(".keras") and old[:1] == ["array"] and "array=" in current[name]:
                old[0] = "value"  # The parameter has Horovod's name, and array= is its alias.
            if not accepts_old_calls(old, current[name]):
                broken.append(f"{entry} became ({','.join(current[name])})")
    assert not broken, "\n".join(broken)
    if framework:
        pytest.skip(f"{framework} is not installed; only the source of {module} was checked")


@pytest.mark.parametrize(
    ("kind", "entries"),
    [("flag", public_api.flag_entries), ("variable", public_api.variable_entries)],
)
def test_flags_and_variables_still_exist(kind, entries):
    released = {
        line for line in public_api.RECORD.read_text().splitlines() if line.startswith(kind)
    }
    assert released
    assert released - set(entries()) == set()


def test_module_aliases_still_import():
    for alias in RELEASED["alias"]:
        if missing_framework(alias):
            assert alias in MOVED


def test_record_has_every_release_of_the_changelog():
    releases = re.findall(r"^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert RELEASED["release"] == releases[::-1], "run: make record-api"


def test_public_modules_come_from_the_manual_and_the_package(package):
    modules = {module.path for module in public_api.public_modules(ROOT, package)}
    assert "hora.ray.ray_logger" in modules  # The reference shows one of its functions.
    assert "hora.recovery.transformers" in modules  # The manual imports it.
    assert "hora.codecs" in modules  # The first page of the reference lists it.
    assert "hora.tensorflow.keras.elastic" in modules  # A public module exports it.
    assert "hora.config.env_vars" not in modules  # Only a comment of the manual names it.


def test_stale_record_is_rejected_until_it_has_the_new_entries(tmp_path, capsys):
    record = tmp_path / "record.txt"
    old = ["release 1.0.0", "flag run --kept", "flag run --removed"]
    record.write_text("\n".join(old) + "\n")
    entries = ["release 1.1.0", "flag run --kept", "flag run --new"]

    assert public_api.update(record, entries, check=True) == 1
    assert capsys.readouterr().out.startswith("release 1.1.0\nflag run --new\n")
    assert record.read_text().splitlines() == old

    assert public_api.update(record, entries, check=False) == 0
    assert record.read_text().splitlines() == [*old, "release 1.1.0", "flag run --new"]
    assert public_api.update(record, entries, check=True) == 0


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("a,b=", "a,b=,c=", True),
        ("a,*,b", "a,b=", True),
        ("a,b", "b,a", False),
        ("a,b=", "a,b", False),
        ("a,b=", "a,*,b=", False),
        ("a", "a,*,b", False),
        ("a,*,b=", "a,*,c=", False),
    ],
)
def test_signature_comparison(old, new, is_compatible):
    assert accepts_old_calls(old.split(","), new.split(",")) == is_compatible
