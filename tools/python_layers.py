"""The Python part of check_layers.py: allowed imports within python/hora, and import cycles.

A part is a folder, a module directly in hora/, or a module that TABLE lists. Imports inside
functions count, because they form cycles too. Imports under TYPE_CHECKING do not.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

from source_tree import Problem, SourceFile

PACKAGE = Path("python/hora")
ROOT = "hora"  # the package's own __init__
THIS_FILE = Path("tools/python_layers.py")

# Lower parts first. A part may import itself, the parts on its line, and their dependencies.
TABLE = {
    "version": "",
    "_internal": "",
    "errors": "",
    "_core": "",
    "compat": "_core errors",
    "diagnosis": "_core _internal errors",
    "probes": "errors",
    "config.parsers": "errors",
    # Rank discovery and rendezvous.
    "membership": "_internal errors",
    "membership.rendezvous": "membership version",
    "membership.launchers": "membership.rendezvous",
    "membership.detect": "membership.launchers",
    "config": "config.parsers membership.detect",
    "core": "_core compat membership.detect",
    "diagnosis.summary": "config core diagnosis",
    "introspection": "config.parsers core diagnosis probes",
    "process_sets": "core",
    "runtime": "diagnosis.summary process_sets",
    "compression": "",
    "frameworks": "compression introspection runtime",
    "elastic": "frameworks",
    # The API of a training script.
    "codecs": "errors",
    "torch.compression": "compression",
    "torch.operations": "codecs runtime torch.compression",
    "data": "torch.operations",
    "torch.optimizer.reducer": "torch.operations",
    "torch_patches": "config",
    "torch.optimizer": "frameworks torch.optimizer.reducer torch_patches",
    "torch.algorithms": "torch.optimizer",
    "torch.compat": "torch.optimizer",
    "torch.distributed": "torch.operations torch_patches version",
    "c10d_backend": "torch.distributed",
    "torch": "data elastic torch.algorithms",
    "torch.elastic.distributed": "torch torch.distributed",
    "torch.elastic.storage": "torch",
    "torch.elastic.state": "torch.elastic.distributed torch.elastic.storage",
    "torch.elastic": "torch.elastic.state",
    "arrays": "torch",
    # The launcher.
    "launch.output": "_internal",
    "launch.options": "config launch.output probes",
    "launch.ranks.spare_site": "",
    "launch.ranks": "launch.options",
    "launch.elastic": "launch.ranks",
    "launch.supervisor": "launch.ranks",
    "launch.parameter_servers": "launch.ranks version",
    "launch.remote": "launch.elastic launch.parameter_servers launch.supervisor",
    "launch": "launch.remote",
    "hora": "arrays introspection launch",
    # Frameworks that reach the engine through NumPy.
    "tensorflow.errors": "errors",
    "tensorflow.ordering": "process_sets",
    "tensorflow.completion": "_core errors",
    "tensorflow.execution": "tensorflow.completion tensorflow.errors tensorflow.ordering",
    "tensorflow.collectives": "runtime tensorflow.execution",
    "tensorflow.normalization": "frameworks tensorflow.execution",
    "tensorflow.operations": "tensorflow.collectives tensorflow.normalization",
    "tensorflow.gradients": "tensorflow.operations",
    "keras": "hora tensorflow.gradients",
    "tensorflow": "keras",
    "tensorflow.keras": "tensorflow",
    "tensorflow.data": "hora",
    # The Horovod alias and the command line.
    "horovod": "launch tensorflow.keras torch.compat torch.elastic",
    "horovod.path.horovod": "horovod",
    "cli.arguments": "config.parsers",
    "cli.environment": "hora torch cli.arguments",
    "cli.bench": "hora torch cli.arguments",
    "cli.check": "cli.environment",
    "cli.self_test": "cli.bench cli.check",
    "cli.status": "cli.arguments diagnosis membership",
    "cli.install_horovodrun": "cli.arguments horovod",
    "cli": "cli.bench cli.install_horovodrun cli.self_test cli.status",
    # Integrations with other trainers and schedulers.
    "integrations": "launch.elastic runtime",
    "ray": "integrations",
    "spark": "integrations",
    "spark.tensorflow": "spark tensorflow.data",
}


class Tree:
    """The modules of python/hora, named without "hora.", and their imports of each other."""

    def __init__(self, files: list[SourceFile]) -> None:
        self.sources = {
            _name(source.path): source for source in files if source.path.is_relative_to(PACKAGE)
        }
        self.imports = {name: list(self._imports(name)) for name in self.sources}

    def part(self, module: str) -> str:
        """Returns the TABLE key of a module."""
        folder = self.sources[module].path.parent.relative_to(PACKAGE)
        return module if module in TABLE or not folder.parts else ".".join(folder.parts)

    def _imports(self, name: str) -> Iterator[tuple[int, str]]:
        """Yields the line number and module of every run-time import."""
        if self.sources[name].path.suffix == ".pyi":
            return
        pending: list[ast.AST] = [ast.parse(self.sources[name].text)]
        while pending:
            node = pending.pop()
            if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test):
                pending += node.orelse
                continue
            pending += ast.iter_child_nodes(node)
            named: list[str] = []
            if isinstance(node, ast.Import):
                named = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and node.module:
                named = [f"{node.module}.{alias.name}" for alias in node.names]
            for dotted in named:
                if found := self._find(dotted):
                    yield node.lineno, found

    def _find(self, dotted: str) -> str | None:
        """Returns the module that a dotted name refers to or is defined in; None outside hora."""
        package, _, rest = dotted.partition(".")
        if package != ROOT:
            return None
        while rest and rest not in self.sources:
            rest = rest.rpartition(".")[0]
        return rest or ROOT


def _name(path: Path) -> str:
    inside = path.relative_to(PACKAGE).with_suffix("")
    dotted = inside.parts[:-1] if inside.name == "__init__" else inside.parts
    return ".".join(dotted) or ROOT


def check_python(files: list[SourceFile]) -> Iterator[Problem]:
    """Yields the errors in TABLE, the imports that it does not allow, and import cycles."""
    yield from _check_table()
    tree = Tree(files)
    for name, found in tree.imports.items():
        part, source = tree.part(name), tree.sources[name]
        if part not in TABLE:
            yield source.problem(1, f"{part} is missing in TABLE of {THIS_FILE}")
            continue
        allowed = _may_import(part)
        for line, other in sorted(found):
            if tree.part(other) not in allowed:
                names = ", ".join(sorted(allowed - {part})) or "nothing"
                yield source.problem(
                    line, f"{part} imports {_full_name(other)}; it may use: {names}"
                )
    graph = {name: {to for _, to in found} for name, found in tree.imports.items()}
    for first, *others in map(sorted, find_cycles(graph)):
        yield tree.sources[first].problem(1, f"{first} and {', '.join(others)} form a cycle")


def _full_name(module: str) -> str:
    return module if module == ROOT else f"{ROOT}.{module}"


def find_cycles(graph: dict[str, set[str]]) -> list[set[str]]:
    """Returns the strongly connected components that have two or more nodes."""
    reached = {name: _reachable(graph, name) for name in graph}
    cycles = {
        frozenset(other for other in reached[name] if name in reached[other]) for name in graph
    }
    return sorted((set(cycle) for cycle in cycles if len(cycle) > 1), key=sorted)


def _check_table() -> Iterator[Problem]:
    """Yields the dependencies on later lines of TABLE, which could create a cycle."""
    above: set[str] = set()
    for part, uses in TABLE.items():
        for other in uses.split():
            if other not in above:
                yield Problem(THIS_FILE, 1, f"{part} uses {other}, which no line above it names")
        above.add(part)


def _may_import(part: str) -> set[str]:
    return _reachable({name: set(uses.split()) for name, uses in TABLE.items()}, part) | {part}


def _reachable(graph: dict[str, set[str]], start: str) -> set[str]:
    """Returns the nodes reachable from `start`, including `start` only if it is on a cycle."""
    found: set[str] = set()
    pending = [start]
    while pending:
        new = graph.get(pending.pop(), set()) - found
        found |= new
        pending += new
    return found
