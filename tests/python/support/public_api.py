"""Lists the public API of the installed hora, one entry per line.

public_api.txt is the output for the last release, and test_public_api.py checks that the
current tree still offers all of it. To record a release, run with that release's interpreter:

    python tests/python/support/public_api.py > tests/python/support/public_api.txt
"""

import argparse
import ast
import contextlib
import dis
import importlib
import inspect
import io
import itertools
import re
from pathlib import Path
from unittest import mock

import hora
from hora.cli import main as run_command

# The top-level packages, and the modules that docs/ and examples/ show, relative to hora.
MODULES = """
    . arrays data errors horovod integrations.lightning integrations.pytorch_lightning
    introspection keras keras.callbacks keras.optimizer launch launch.function process_sets ray
    runtime spark tensorflow tensorflow.keras tensorflow.keras.callbacks tensorflow.operations
    tensorflow.tape torch torch.algorithms.gossip torch.algorithms.local_sgd torch.compression
    torch.distributed torch.elastic torch.metrics torch.objects torch.operations.allreduces
    torch.operations.autograd torch.operations.barriers torch.operations.broadcasts
    torch.operations.compiled torch.operations.devices torch.operations.exchanges
    torch.operations.grouped torch.operations.handle torch.operations.sparse
    torch.operations.symmetric_memory torch.optimizer.distributed_optimizer
    torch.optimizer.learning_rate torch.optimizer.strategy torch.primary torch.shards torch.state
    torch.sync_batch_norm
"""
# Modules of which the reference shows only these names.
SHOWN_NAMES = {
    "hora.process_sets": ["ProcessSet", "add_process_set", "remove_process_set"],
    "hora.torch.operations.autograd": [],
    "hora.torch.operations.compiled": [],
}
COMMANDS = (
    "run",
    "env",
    "check",
    "test",
    "server",
    "kubernetes",
    "timeline",
    "bench",
    "bench plot",
)


def missing_framework(module):
    """Returns the third-party package that `module` needs and that is not installed, or None."""
    try:
        importlib.import_module(module)
    except ImportError as error:
        package = (error.name or getattr(error.__cause__, "name", None) or "hora").split(".")[0]
        if package == "hora":
            raise
        return package
    return None


def module_api(module):
    """Returns {name: parameters} for the public names of `module` and the members of its classes.

    Parameters are a list such as ["tensor", "name=", "*", "op="], or None if the name is not a
    Python function. A module whose framework is not installed is read from its source.
    """
    if missing_framework(module):
        path = Path(hora.__file__).parent.joinpath(*module.split(".")[1:])
        source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
        return _source_api(ast.parse(source.read_text()).body)
    imported = importlib.import_module(module)
    names = SHOWN_NAMES.get(module, getattr(imported, "__all__", None))
    if names is None:
        defined = _source_api(ast.parse(inspect.getsource(imported)).body)
        names = [name for name in defined if "." not in name]
    api = {}
    for name in names:
        api |= object_api(name, getattr(imported, name))
    return api


def object_api(name, value):
    """Returns {name: parameters} for `value` and, if it is a class, for its public members."""
    api = {name: _parameters(value)}
    for base in reversed(value.__mro__) if inspect.isclass(value) else ():
        if not base.__module__.startswith("hora"):
            continue
        for member in {*vars(base), *inspect.get_annotations(base), *_attributes(base)}:
            if not member.startswith("_"):
                api[f"{name}.{member}"] = _parameters(getattr(value, member, None))
    return api


def _attributes(cls):
    """Returns the attributes that the constructor of `cls` assigns to `self`."""
    constructor = vars(cls).get("__init__")
    code = list(dis.get_instructions(constructor)) if inspect.isfunction(constructor) else []
    return [
        store.argval
        for load, store in itertools.pairwise(code)
        if store.opname == "STORE_ATTR" and "self" in str(load.argval)
    ]


def _parameters(value):
    if not (inspect.isroutine(value) or inspect.isclass(value)):
        return None
    if not (getattr(value, "__module__", None) or "").startswith("hora"):
        return None
    try:
        signature = inspect.signature(value)
    except ValueError:  # Implemented in C++.
        return None
    plain = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else 0)
        for each in signature.parameters.values()
    ]
    return re.findall(r"[\w*]+=?(?=0?[,)])", str(inspect.Signature(plain)).replace("=0", "="))


def _source_api(statements, prefix=""):
    api, exported = {}, None
    for node in statements:
        if isinstance(node, ast.FunctionDef):
            arguments = node.args
            for each in ast.walk(arguments):
                if isinstance(each, ast.arg):
                    each.annotation = None
            arguments.defaults = [ast.Name("") for _ in arguments.defaults]
            arguments.kw_defaults = [each and ast.Name("") for each in arguments.kw_defaults]
            parameters = re.findall(r"[\w*]+=?", ast.unparse(arguments))
            api[prefix + node.name] = None if node.decorator_list else parameters
        elif isinstance(node, ast.ClassDef):
            api |= {prefix + node.name: None} | _source_api(node.body, f"{prefix}{node.name}.")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name) and target.id == "__all__":
                exported = re.findall(r"'(\w+)'", ast.unparse(node.value))
            elif isinstance(target, ast.Name):
                api[prefix + target.id] = None
    if exported is not None:
        own = {name: api[name] for name in api if name.split(".")[0] in exported}
        api = dict.fromkeys(exported) | own
    return {name: api[name] for name in api if "._" not in f".{name}"}


def command_flags(command):
    """Returns every flag of `hora COMMAND`, including hidden flags and those of subcommands."""
    flags = set()
    add_action = argparse._ActionsContainer._add_action

    def record(container, action):
        flags.update(action.option_strings)
        return add_action(container, action)

    with mock.patch.object(argparse._ActionsContainer, "_add_action", record):
        _command_output([*command.split(), "--help"])
    return flags


def variables():
    """Returns the HORA_* variables, and the HOROVOD_* variables that hora translates."""
    horovod = inspect.getsource(importlib.import_module("hora.horovod_settings"))
    own = _command_output(["env", "--variables"])
    return {*re.findall(r"\bHORA_\w+", own), *re.findall(r'"(HOROVOD_\w+)"', horovod)}


def _command_output(argv):
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.suppress(SystemExit):
        run_command(argv)
    return output.getvalue()


def main():
    """Prints lines of the form "KIND OWNER NAME", with parameters after the name of a function."""
    for module in (f"hora.{name}".rstrip(".") for name in MODULES.split()):
        print("module", module)
        for name, parameters in sorted(module_api(module).items()):
            print(
                "name", module, name + ("" if parameters is None else f"({','.join(parameters)})")
            )
    for command in COMMANDS:
        for flag in sorted(command_flags(command)):
            print("flag", command.replace(" ", "/"), flag)
    for variable in sorted(variables()):
        print("variable", variable)
    for alias in sorted(importlib.import_module("hora.moved").MOVED):
        print("alias", alias)


if __name__ == "__main__":
    main()
