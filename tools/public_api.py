#!/usr/bin/env python3
"""Maintains the record of the public names of all releases, which must keep working.

The script reads the sources in python/, so it needs no build and no framework, and its result does
not depend on the installed packages. The record has a section for each release, with the entries
that the release has added. test_public_api.py compares all entries with the current sources.
docs/development/testing.md states when an entry may be removed.

    release VERSION
    module MODULE
    name MODULE NAME              a class, a variable or an attribute
    name MODULE NAME(a,b=,*,c=)   a function or a constructor; "=" marks a default value
    flag COMMAND FLAG             a subcommand is written as bench/plot
    variable VARIABLE
    alias MODULE                  the old path of a module

Usage: tools/public_api.py record   adds the new entries to the section of the current version
       tools/public_api.py check    prints them, and exits with status 1 if the record is stale
"""

import argparse
import ast
import importlib
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import griffe
import reference_commands

ROOT = Path(__file__).resolve().parent.parent
RECORD = ROOT / "tests/python/support/public_api.txt"
MANUAL = ("README.md", "docs/**/*.md", "examples/**/*.py")

Member = griffe.Object | griffe.Alias
# The parameters of a function, such as ["tensor", "name=", "*", "op="]. None for other objects.
Parameters = list[str] | None


class UnpackTargets(griffe.Extension):
    """Rewrites `a, b = value` as `a = b = value`, because griffe ignores the names in a tuple."""

    def on_attribute_node(self, *, node: ast.AST, **_: object) -> None:
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Tuple):
            node.targets = node.targets[0].elts


def load_package(root: Path) -> griffe.Module:
    """Parses the package in the checkout `root`, without importing it."""
    extensions = griffe.load_extensions(UnpackTargets)
    return griffe.load(
        "hora", search_paths=[root / "python"], extensions=extensions, allow_inspection=False
    )


def find_module(package: griffe.Module, path: str) -> griffe.Module | None:
    """Returns the module with this dotted path, or None if no file defines it."""
    module = package
    for name in path.split(".")[1:]:
        module = module.members.get(name)
        if not isinstance(module, griffe.Module):
            return None
    return module


def public_modules(root: Path, package: griffe.Module) -> list[griffe.Module]:
    """Returns the modules that the manual offers to programs, as docs/reference.md defines.

    The reference is part of the manual. A submodule that a public module exports is public too.
    """
    pages = {path for pattern in MANUAL for path in root.glob(pattern)}
    pages -= set(root.glob("docs/development/*.md"))  # These may name internal modules.
    text = "\n".join(path.read_text("utf-8") for path in sorted(pages))
    text = re.sub(r"<!--.*?-->", "", text)
    paths = set(re.findall(r"(?:`|\bimport |\bfrom | -m )(hora(?:\.\w+)*)", text))
    # A path may also name a function or a class, which belongs to the module before it.
    paths |= {path.rpartition(".")[0] for path in paths if not find_module(package, path)}
    modules = {}
    while paths:
        module = find_module(package, paths.pop())
        if module is not None and module.path not in modules and "._" not in module.path:
            modules[module.path] = module
            paths |= {f"{module.path}.{name}" for name in exported_names(module)}
    return [modules[path] for path in sorted(modules)]


def exported_names(module: griffe.Module) -> set[str]:
    """Returns `__all__` or, without that list, the public names that the module defines."""
    if module.exports is None:
        return {
            name
            for name, member in module.members.items()
            if not (name.startswith("_") or member.is_alias or member.is_module)
        }
    names = {name for name in module.exports if isinstance(name, str)}
    if "*" in str(module.members["__all__"].value):
        # The list is computed, so the module repeats its names for type checkers.
        names |= set(re.findall(r"import (\w+) as \1$", module.source, re.M))
    return names


def describe(name: str, member: Member) -> dict[str, Parameters]:
    """Returns the parameters of `member` and, for a class, of its public members, by name."""
    try:
        target = member.final_target if member.is_alias else member
    except griffe.AliasResolutionError:  # Another package defines it.
        return {name: None}
    if not target.is_class:
        return {name: _parameters(target.parameters) if target.is_function else None}
    members = target.all_members
    constructor = members.get("__init__")
    api = {name: _parameters(constructor.parameters)[1:] if constructor else None}
    for each in members:
        if not each.startswith("_"):
            api |= describe(f"{name}.{each}", members[each])
    return api


def _parameters(parameters: griffe.Parameters) -> list[str]:
    kinds = griffe.ParameterKind
    found = []
    for each in parameters:
        if each.kind is kinds.var_positional:
            found.append(f"*{each.name}")
        elif each.kind is kinds.var_keyword:
            found.append(f"**{each.name}")
        else:
            if each.kind is kinds.keyword_only and not any(one[0] == "*" for one in found):
                found.append("*")
            found.append(each.name if each.default is None else f"{each.name}=")
    return found


def module_entries(root: Path) -> Iterator[str]:
    """Yields the entries of the public modules and of their names."""
    for module in public_modules(root, load_package(root)):
        yield f"module {module.path}"
        for exported in sorted(exported_names(module)):
            for name, parameters in sorted(describe(exported, module[exported]).items()):
                suffix = "" if parameters is None else f"({','.join(parameters)})"
                yield f"name {module.path} {name}{suffix}"


def flag_entries() -> Iterator[str]:
    """Yields an entry for each flag of the imported hora, including the hidden flags."""
    commands = reference_commands.commands()
    for command in sorted({*commands, *(each.split()[0] for each in commands)}):
        for flag in sorted(reference_commands.parser_of(command)._option_string_actions):
            yield f"flag {command.replace(' ', '/')} {flag}"


def variable_entries() -> Iterator[str]:
    """Yields an entry for each HORA_* variable, and each HOROVOD_* variable that sets one."""
    own = importlib.import_module("hora.config.env_vars").VARIABLES
    horovod = importlib.import_module("hora.config.horovod_env_vars").COUNTERPARTS
    for name in sorted([*own, *(f"HOROVOD_{each}" for each in horovod)]):
        yield f"variable {name}"


def current_entries() -> list[str]:
    """Returns the entries of this checkout. The first names its version."""
    sys.path.insert(0, str(ROOT / "python"))
    with reference_commands.mock_engine():
        version = importlib.import_module("hora.version").__version__
        aliases = importlib.import_module("hora.compat.module_aliases").MOVED
        return [
            f"release {version}",
            *module_entries(ROOT),
            *flag_entries(),
            *variable_entries(),
            *(f"alias {path}" for path in sorted(aliases)),
        ]


def update(record: Path, entries: list[str], *, check: bool) -> int:
    """Appends the entries that `record` lacks, or only prints them. Returns the exit status."""
    recorded = record.read_text(encoding="utf-8").splitlines()
    known = set(recorded)
    new = [entry for entry in entries if entry not in known]
    if not check:
        record.write_text("".join(f"{entry}\n" for entry in recorded + new), encoding="utf-8")
        print(f"public_api: added {len(new)} entries to {record.name}")
    elif new:
        print(*new, sep="\n")
        print(f"public_api: {record.name} lacks these entries. Run `make record-api` and commit it")
        return 1
    return 0


if __name__ == "__main__":
    arguments = argparse.ArgumentParser(description="Maintains the record of the public names.")
    arguments.add_argument("action", choices=("record", "check"))
    is_check = arguments.parse_args().action == "check"
    sys.exit(update(RECORD, current_entries(), check=is_check))
