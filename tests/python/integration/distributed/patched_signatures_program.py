"""Installs every patch, and prints by module how its functions differ from their originals."""

import functools
import importlib
import inspect
import json
import re
import sys
from inspect import Parameter

import torch
from hora._internal.torch_releases import needs_legacy_backend

FUNCTIONS = ("function", "builtin_function_or_method", "instancemethod", "partial")
ANY_POSITIONAL, ANY_KEYWORD = Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD


def unused(*_):
    raise AssertionError("the program calls no patched function")


def patch_nccl_launches(module):
    patches = module._Patches(unused)
    patches.patch_coalescing()
    patches._patch_replay()


def patch_elastic_ddp(_):
    importlib.import_module("hora.torch.elastic.distributed.ddp").patch_constructor()


def patch_c10d_functions(_):
    importlib.import_module("hora.legacy_c10d.c10d_functions").patch_torch_distributed()


c10d = torch.distributed.distributed_c10d
INSTALLERS = {
    "backward_calls": lambda x: x.patch_backward(x.Layer.OPTIMIZER, unused),
    "ddp_compression": lambda x: x.patch_ddp_compression(unused),
    "ddp_logger": lambda x: x.patch_ddp_logger(unused),
    "elastic_ddp": patch_elastic_ddp,
    "elastic_init": lambda x: x.patch_init_process_group(False),
    "gloo_constructor": lambda x: x.patch_gloo_constructor(c10d, unused),
    "gpu_indices": lambda x: x.patch_gpu_indices(),
    "loader_iterator": lambda x: (
        x.patch_loader_iterator(unused),
        x.observe_batches(unused, unused),
        x.observe_distributed_samplers(unused),
    ),
    "nccl_launches": patch_nccl_launches,
    "optimizer_steps": lambda x: x.patch_steps(unused),
    "rendezvous_handlers": lambda x: x.patch_rendezvous_handlers(),
    "restart_init": lambda x: x.patch_init_process_group(),
    "state_loading": lambda x: x.patch_state_loading(unused),
    "unsupported_torch": lambda x: (x.warn_on_first_gloo_group(""), x.reject_backend_name("")),
    "untested_torch": lambda x: x.fall_back_on_failure(False),
}
LEGACY_INSTALLERS = {
    "dynamo_groups": lambda x: x.register_group_class(int),
    "c10d_functions": patch_c10d_functions,
    "ddp_builtin_hook": lambda x: x.patch_builtin_hook(),
    "ddp_reducer": lambda x: x.patch_reducer(int),
    "group_methods": lambda x: x.patch_register_backend(),
    "group_creation": lambda x: x.patch_group_creation(),
}


def snapshot():
    """Returns each function of PyTorch with its code, which a patch may replace in place."""
    tables = {"handlers": sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "torch":
            tables[name] = members = vars(module)
            tables |= {x: vars(x) for x in members.values() if issubclass(type(x), type)}
    found = {}
    for owner, table in tables.items():
        for name, value in table.items():
            function = value.__func__ if type(value) in (staticmethod, classmethod) else value
            if type(function).__name__ in FUNCTIONS:
                found[owner, name] = function, getattr(function, "__code__", None)
    return found


def signatures_of(original):
    """Returns the parameters of each overload. pybind11 lists them only in the docstring."""
    if type(original).__name__ in ("function", "partial"):
        return [list(inspect.signature(original).parameters.values())]
    overloads = []
    for line in re.findall(r"^(?:\d+\. )?\w+(\(.*\)) -> ", original.__doc__, re.MULTILINE):
        names = re.findall(r"(?:^\(|, )(\w+): ", line)
        named = [name for name in names if not re.fullmatch(r"arg\d+", name)]
        overloads.append([Parameter(name, Parameter.POSITIONAL_OR_KEYWORD) for name in named])
    assert overloads, original
    return overloads


def accepts(replacement, expected):
    """Returns whether the code of ``replacement`` takes these parameters under the same names."""
    if isinstance(replacement, functools.partial):  # it has the attributes of the original
        replacement = functools.partial(replacement.func, *replacement.args)
    actual = list(inspect.signature(replacement, follow_wrapped=False).parameters.values())
    kinds = {each.kind for each in actual}
    named = [each for each in actual if each.kind is not ANY_POSITIONAL]
    for index, parameter in enumerate(expected):
        if parameter.kind in (ANY_POSITIONAL, ANY_KEYWORD):
            is_accepted = parameter.kind in kinds
        elif parameter.kind is Parameter.KEYWORD_ONLY:
            is_accepted = ANY_KEYWORD in kinds or parameter.name in [x.name for x in named]
        elif index < len(named) and named[index].kind < ANY_POSITIONAL:
            own = named[index]
            is_accepted = (own.name, own.kind) == (parameter.name, parameter.kind)
            is_accepted &= parameter.default is Parameter.empty or own.default == parameter.default
        else:
            is_accepted = {ANY_POSITIONAL, ANY_KEYWORD} <= kinds
        if not is_accepted:
            return False
    return True


def faults_of(name, original, replacement):
    functions = [replacement]
    if replacement is original:  # the new code calls the patch, and then a copy of the old code
        functions.append(replacement.__kwdefaults__["_patch"])
    overloads = signatures_of(original)
    if not all(accepts(each, expected) for each in functions for expected in overloads):
        yield f"{name} has other parameters than its original"
    if inspect.isfunction(original) and signatures_of(replacement) != overloads:
        yield f"{name} reports another signature than its original"


def check(package, name, install):
    module = importlib.import_module(f"hora.{package}.{name}")
    before = snapshot()
    install(module)
    after = snapshot()
    changed = [key for key in before if key in after and after[key] != before[key]]
    if not changed and not (name == "dynamo_groups" and torch.__version__ >= "2.12"):
        return ["the installer has replaced no function"]
    return [fault for key in changed for fault in faults_of(key[1], before[key][0], after[key][0])]


if torch.__version__ < "2.12":
    importlib.import_module("torch._dynamo.variables.distributed")
importlib.import_module("torch.distributed.device_mesh")
faults = {name: check("torch_patches", name, install) for name, install in INSTALLERS.items()}
for name, install in LEGACY_INSTALLERS.items():
    faults[name] = check("legacy_c10d.patches", name, install) if needs_legacy_backend() else []
print(json.dumps(faults))
