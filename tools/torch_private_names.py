"""The part of check_layers.py that compares the sources with the list of PyTorch's private names.

A name is private if it, or a module on its path, starts with an underscore. An expression that
starts at an import of torch needs an entry for its path. The type of any other object is unknown,
so its private attribute needs an entry with the same last component, unless hora defines it.
"""

import ast
import functools
import re
import runpy
from collections.abc import Iterator
from pathlib import Path

from source_tree import Changed, Problem, SourceFile, select

LIST = Path("python/hora/torch_patches/private_names.py")
VERIFY_LIST = Path("python/hora/cli/verify/worker/private_names.py")
TRAINER_LIST = Path("python/hora/_internal/framework_support.py")
_RECOVERY = Path("python/hora/recovery")
# These paths use PyTorch's objects without importing it. Other files may use other frameworks.
_USES_TORCH = re.compile(r"python/hora/(torch|c10d|legacy_c10d|data/|membership/rendezvous/torch)")
_STANDARD_LIBRARY = {
    "_asdict",
    "_current_frames",
    "_exit",
    "_fields",
    "_getframe",
    "_make",
    "_replace",
    "_run_exitfuncs",
}
_FSSPEC = {"_strip_protocol"}  # documented, despite its underscore
_PRIVATE = re.compile(r"_[A-Za-z]\w*")


def check_private_names(
    root: Path, files: list[SourceFile], changed: Changed = None
) -> Iterator[Problem]:
    """Yields the private names that the list lacks, and the entries that no source mentions."""
    if not (root / LIST).exists():
        return
    namespace = runpy.run_path(str(root / LIST))
    lists = {LIST: namespace["names_of"](*namespace["NAMES"])}
    if (root / VERIFY_LIST).exists():
        lists[VERIFY_LIST] = runpy.run_path(str(root / VERIFY_LIST))["NAMES"]
    list_of = {name.replace("()", ""): path for path, names in lists.items() for name in names}
    listed = list(list_of)
    sources = [source for source in files if source.path not in (*lists, TRAINER_LIST)]
    known = _STANDARD_LIBRARY | _FSSPEC
    known |= {name.rpartition(".")[2] for name in listed}
    trainer_names = _trainer_names(root)
    known |= trainer_names

    @functools.cache
    def is_known(name: str) -> bool:
        return name in known or any(
            name in each.text and name in _defined_names(each.text) for each in sources
        )

    for source in select(sources, changed):
        tree = ast.parse(source.text)
        if source.path.parent == _RECOVERY and re.match("lightning|transformers", source.path.name):
            yield from _check_trainer_source(source, tree, trainer_names)
        aliases = _aliases(tree)
        uses_torch = bool(aliases or _USES_TORCH.match(str(source.path)))
        missing = {
            name: line
            for line, name in _private_uses(tree, aliases)
            if (not _is_listed(name, listed) if "." in name else uses_torch and not is_known(name))
        }
        own_list = VERIFY_LIST if source.path.parent == VERIFY_LIST.parent else LIST
        for name, line in missing.items():
            yield source.problem(line, f"{name} is private to PyTorch; add it to {own_list}")
    words = {word for source in sources for word in re.findall(r"\w+", source.text)}
    for name in listed:
        if name.rpartition(".")[2] not in words:
            yield Problem(list_of[name], 1, f"no source uses {name}; remove it")


def _trainer_names(root: Path) -> set[str]:
    """Returns the last component of each listed name of Lightning and Transformers."""
    if not (root / TRAINER_LIST).exists():
        return set()
    names_of = runpy.run_path(str(root / TRAINER_LIST))["names_of"]
    paths = names_of("lightning.pytorch") + names_of("transformers")
    return {path.rpartition(".")[2] for path in paths}


def _check_trainer_source(source: SourceFile, tree: ast.AST, listed: set[str]) -> Iterator[Problem]:
    """Yields the unlisted private names of a file that patches a trainer, also those in strings."""
    known = listed | _FSSPEC | set(_definitions(tree)) | {"_mask", "_orig"}  # suffixes of pruning
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name) | ast.Constant(str(name)) | ast.keyword(str(name)):
                if _PRIVATE.fullmatch(name) and name not in known:
                    message = f"{name} is private to a trainer; add it to {TRAINER_LIST}"
                    yield source.problem(node.lineno, message)


def _is_listed(path: str, listed: list[str]) -> bool:
    """Returns whether ``path`` leads to an entry, or to a public attribute of an entry."""
    return any(
        f"{name}.".startswith(f"{path}.")
        or (path.startswith(f"{name}.") and not _is_private(path.removeprefix(name)))
        for name in listed
    )


def _is_private(path: str) -> bool:
    return any(_PRIVATE.fullmatch(part) for part in path.split("."))


@functools.cache
def _defined_names(text: str) -> frozenset[str]:
    return frozenset(_definitions(ast.parse(text)))


def _definitions(tree: ast.AST) -> Iterator[str]:
    """Yields the names of the functions, classes, variables and fields that a module defines."""
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name) | ast.ClassDef(name):
                yield name
            case ast.Name(name, ast.Store()):
                yield name
            case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                yield name


def _imports(node: ast.AST) -> Iterator[tuple[str, str, str]]:
    """Yields the variable, its path and the imported path for each name that comes from torch."""
    if isinstance(node, (ast.Import, ast.ImportFrom)):
        for alias in node.names:
            is_from = isinstance(node, ast.ImportFrom)
            path = f"{node.module}.{alias.name}" if is_from else alias.name
            if path.partition(".")[0] == "torch":
                variable = alias.asname or (alias.name if is_from else "torch")
                yield variable, "torch" if variable == "torch" else path, path


def _aliases(tree: ast.AST) -> dict[str, str]:
    """Returns the path of each variable that refers to a module or an attribute of torch."""
    aliases = {name: path for node in ast.walk(tree) for name, path, _ in _imports(node)}
    for node in ast.walk(tree):
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value:
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name) and (path := _path(node.value, aliases)):
                aliases.setdefault(target.id, path)
    return aliases


def _access(node: ast.AST) -> tuple[ast.AST, str] | None:
    """Returns the object and the name of ``x.name``, ``getattr(x, "name")`` and similar calls."""
    match node:
        case ast.Attribute(owner, name):
            return owner, name
        case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [owner, ast.Constant(name), *_]):
            return owner, str(name)
    return None


def _path(node: ast.AST, aliases: dict[str, str]) -> str | None:
    """Returns the dotted path of an expression that starts at torch, or None."""
    if access := _access(node):
        owner = _path(access[0], aliases)
        is_group = access[1] == "WORLD"  # WORLD may be one of hora's groups
        return f"{owner}.{access[1]}" if owner and not is_group else None
    match node:
        case ast.Name(name):
            return aliases.get(name)
        case ast.Call(ast.Attribute(attr="import_module"), [ast.Constant(str(module))]):
            return module if module.partition(".")[0] == "torch" else None
    return None


def _private_uses(tree: ast.AST, aliases: dict[str, str]) -> Iterator[tuple[int, str]]:
    """Yields the line and the path of each private name, or only the attribute's name."""
    for node in ast.walk(tree):
        names = [path for _, _, path in _imports(node)]
        if access := _access(node):
            names.append(_path(node, aliases) or access[1])
        yield from ((node.lineno, name) for name in names if _is_private(name))
