"""The TensorFlow and Keras modules export all framework-independent names."""

import ast
from pathlib import Path

import hora
import pytest
from hora import introspection, runtime
from hora.frameworks import basics


def test_basics_has_the_names_of_runtime_and_introspection() -> None:
    assert {*runtime.__all__, *introspection.__all__} <= set(basics.__all__)


@pytest.mark.parametrize("package", ["keras", "tensorflow", "tensorflow/keras"])
def test_framework_module_imports_all_names_of_basics(package: str) -> None:
    """Reads the source, because the framework may not be installed."""
    source = Path(hora.__file__).parent / package / "__init__.py"
    imported = {
        alias.name
        for node in ast.parse(source.read_text(encoding="utf-8")).body
        if isinstance(node, ast.ImportFrom) and node.module == basics.__name__
        for alias in node.names
    }
    assert imported == set(basics.__all__)
