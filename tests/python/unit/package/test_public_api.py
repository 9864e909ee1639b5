"""Everything that the last release offered, as listed in public_api.txt, still exists."""

import importlib
from collections import defaultdict
from pathlib import Path

import public_api
import pytest

RELEASE = defaultdict(list)
for line in Path(public_api.__file__).with_suffix(".txt").read_text().splitlines():
    *key, entry = line.split()
    RELEASE[" ".join(key)].append(entry)


def accepts_old_calls(old, new):
    """Returns whether every call that fits the parameters `old` also fits `new`."""

    def positional(parameters):
        end = next((i for i, each in enumerate(parameters) if each[0] == "*"), len(parameters))
        return [each.rstrip("=") for each in parameters[:end]]

    keeps_order = positional(new)[: len(positional(old))] == positional(old)
    keeps_names = all(each in new or f"{each}=" in new for each in old if each != "*")
    adds_only_optional = all(each in old or each[-1] == "=" or each[0] == "*" for each in new)
    return keeps_order and keeps_names and adds_only_optional


@pytest.mark.parametrize("module", RELEASE["module"])
def test_module_keeps_its_names_and_parameters(module):
    framework = public_api.missing_framework(module)
    current = public_api.module_api(module)
    broken = []
    for entry in RELEASE[f"name {module}"]:
        name, is_function, parameters = entry.rstrip(")").partition("(")
        if name not in current and not framework:  # It may be importable, but not in __all__.
            top = name.split(".")[0]
            if hasattr(imported := importlib.import_module(module), top):
                current |= public_api.object_api(top, getattr(imported, top))
        if name not in current:
            broken.append(f"{name} is missing")
        elif is_function and current[name] is not None:
            old = parameters.split(",") if parameters else []
            if not accepts_old_calls(old, current[name]):
                broken.append(f"{entry} became ({','.join(current[name])})")
    assert not broken, "\n".join(broken)
    if framework:
        pytest.skip(f"{framework} is not installed; only the source of {module} was checked")


@pytest.mark.parametrize("command", public_api.COMMANDS)
def test_command_keeps_its_flags(command):
    released = set(RELEASE[f"flag {command.replace(' ', '/')}"])
    assert released
    assert released - public_api.command_flags(command) == set()


def test_variables_are_still_known():
    assert set(RELEASE["variable"]) - public_api.variables() == set()


@pytest.mark.parametrize("alias", RELEASE["alias"])
def test_module_alias_still_imports(alias):
    assert public_api.missing_framework(alias) is None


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
