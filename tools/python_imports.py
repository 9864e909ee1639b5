"""The part of check_layers.py that sees ``import_module("hora…")``, which import-linter does not.

Such a call must respect the layers of .importlinter unless UPWARD_IMPORTS lists it. No import of
either kind may close a cycle between files, even under ``TYPE_CHECKING``.
"""

import ast
import configparser
import graphlib
import itertools
from collections.abc import Iterator
from pathlib import Path

from source_tree import Changed, Problem, SourceFile, select

# The patches load during `import torch`, and import the engine only when a group needs it.
UPWARD_IMPORTS = {
    ("hora.torch_patches.elastic_init", "hora.torch.elastic.distributed.process_groups"),
    ("hora.torch_patches.gloo_joining", "hora.torch.distributed.factory"),
    ("hora.torch_patches.gloo_joining", "hora.torch.distributed.gloo_peers"),
    # PyTorch 2.11 to 2.15 need the legacy backend in place of the usual one.
    ("hora.torch_patches.replace_gloo", "hora.legacy_c10d.patches.group_creation"),
    ("hora.torch.distributed.design", "hora.legacy_c10d.backend"),
}


def check_python_imports(
    contracts: Path, files: list[SourceFile], changed: Changed = None
) -> Iterator[Problem]:
    """Yields the calls of import_module that go upward, and the imports of one cycle.

    It reads the changed files and everything that they import, which includes any new cycle.
    """
    sources = {_module_name(file.path): file for file in files if not file.is_cpp}
    config = configparser.ConfigParser()
    config.read(contracts)
    graph: dict[str, dict[str, int]] = {}
    pending = [_module_name(file.path) for file in select(list(sources.values()), changed)]
    while pending:
        name = pending.pop()
        if name in graph:
            continue
        graph[name] = {}
        source = sources[name]
        for line, candidates, is_call in _imports(ast.parse(source.text)):
            other = next((each for each in candidates if each in sources), name)
            if other == name:
                continue
            graph[name].setdefault(other, line)
            pending.append(other)
            if is_call and (name, other) not in UPWARD_IMPORTS and _is_upward(config, name, other):
                yield source.problem(line, f"{name} imports {other}, which is not in a lower layer")
    for name, other in sorted(UPWARD_IMPORTS):
        if name in graph and other not in graph[name]:
            yield sources[name].problem(1, f"UPWARD_IMPORTS lists {other}, which is not imported")
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        for other, name in itertools.pairwise(error.args[1]):
            yield sources[name].problem(graph[name][other], f"the import of {other} is in a cycle")


def _module_name(path: Path) -> str:
    return ".".join(path.with_suffix("").parts[1:]).removesuffix(".__init__")


def _imports(node: ast.AST) -> Iterator[tuple[int, list[str], bool]]:
    """Yields the line of each import, the modules it may mean, and if it is a call."""
    if isinstance(node, ast.Import):
        yield from ((node.lineno, [alias.name], False) for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and node.module:
        for alias in node.names:
            yield node.lineno, [f"{node.module}.{alias.name}", node.module], False
    elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module"):
        names = [str(each.value) for each in node.args[:1] if isinstance(each, ast.Constant)]
        yield node.lineno, names, True
    for child in ast.iter_child_nodes(node):
        yield from _imports(child)


def _is_upward(config: configparser.ConfigParser, importer: str, imported: str) -> bool:
    """Returns whether a contract has ``imported`` in a higher layer, or beside ``importer``."""
    for contract in config.values():
        levels = {
            f"{contract['containers']}.{name.strip()}.": level
            for level, layer in enumerate(contract.get("layers", "").strip().splitlines())
            for name in layer.split("|")
        }
        own, other = (
            next((prefix for prefix in levels if f"{name}.".startswith(prefix)), "")
            for name in (importer, imported)
        )
        if own and other and own != other and levels[other] <= levels[own]:
            return True
    return False
