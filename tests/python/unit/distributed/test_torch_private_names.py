"""The list of PyTorch's private names agrees with the sources and with the installed PyTorch."""

import ast
import sys
from pathlib import Path

import pytest
from hora.torch_patches import private_names

ROOT = Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "tools"))

from source_tree import SourceFile  # noqa: E402
from torch_private_names import check_private_names  # noqa: E402

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]

torch = pytest.importorskip("torch")


def unlisted(text):
    """Returns the names that the check reports for a module of hora.torch with this text."""
    problems = check_private_names(ROOT, [SourceFile(Path("python/hora/torch/new.py"), text)])
    return [each.message.split()[0] for each in problems if each.path.name == "new.py"]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("import torch\ntorch._new()", "torch._new"),
        ("import torch.distributed as dist\ndist._new", "torch.distributed._new"),
        ("from torch._C import New", "torch._C.New"),
        ("import torch._new", "torch._new"),
        ("import torch\nc10d: Any = torch._C\nc10d.new", "torch._C.new"),
        ("import torch\ngetattr(torch, '_new', None)", "torch._new"),
        ("nn = importlib.import_module('torch.nn')\nnn._new", "torch.nn._new"),
        (
            "from torch._C._distributed_c10d import Work\nWork._new",
            f"{private_names._C10D}.Work._new",
        ),
        ("def f(tensor):\n    return tensor._new", "_new"),
        ("def f(module):\n    module._new = 1", "_new"),
        ("class A(Base):\n    def f(self):\n        self._new()", "_new"),
    ],
)
def test_check_reports_a_private_name_that_the_list_lacks(text, name):
    assert unlisted(text) == [name]


@pytest.mark.parametrize(
    "text",
    [
        "import torch\ntorch._C._is_tracing(), torch.ones, torch.__version__",
        "def f(tensor):\n    return tensor._version",
        "class A:\n    def f(self, other):\n        self._own = other._own",
    ],
)
def test_check_accepts_listed_public_and_own_names(text):
    assert unlisted(text) == []


def test_check_of_a_changed_file_knows_the_definitions_of_other_files():
    changed = SourceFile(Path("python/hora/torch/new.py"), "a._own\na._unknown")
    other = SourceFile(Path("python/hora/torch/old.py"), "def _own(): b._unchecked")
    problems = check_private_names(ROOT, [changed, other], {changed.path})
    messages = [each.message for each in problems if each.path in (changed.path, other.path)]
    assert [message.split()[0] for message in messages] == ["_unknown"]


def test_check_reports_an_entry_that_no_source_uses():
    messages = [problem.message for problem in check_private_names(ROOT, [])]
    assert "no source uses torch._C._is_tracing; remove it" in messages


def test_list_has_the_attributes_of_pytorch_whose_names_hora_also_defines():
    """The check cannot tell these from hora's own attributes, because it does not import torch."""
    module = torch.nn.Linear(1, 1)
    objects = (
        torch.Tensor,
        module,
        torch.optim.SGD(module.parameters()),
        torch.amp.GradScaler("cpu"),
    )
    of_torch = {name for each in objects for name in dir(each) if name[0] == "_" != name[1]}
    used = {
        node.attr
        for folder in ("torch", "torch_patches", "legacy_c10d")
        for path in (ROOT / "python/hora" / folder).glob("**/*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self"
    }
    listed = {name.rpartition(".")[2] for name in private_names.names_of(*private_names.NAMES)}
    assert "_buffers" in used & of_torch
    assert used & of_torch <= listed


@pytest.mark.parametrize("feature", sorted(private_names.NAMES.keys() - {"optional"}))
def test_installed_pytorch_has_the_names(feature):
    oldest = {"training": "2.6", "elastic_fsdp": "2.13", "backend_base": "2.16"}
    if torch.__version__ < oldest.get(feature, "2.11"):
        pytest.skip("the feature needs a newer PyTorch")
    assert private_names.missing_names(feature) == []


def test_missing_attributes_modules_operators_and_parameters_are_found(monkeypatch):
    names = {
        "torch": "_gone _gone.too ops.c10d.gone nn.Module.eval",
        "torch.nn.Module()": "_gone _buffers",
        "torch.nn.functional.relu()": "gone inplace",
    }
    monkeypatch.setitem(private_names.NAMES, "test", names)
    gone = [name for name in private_names.names_of("test") if "gone" in name]
    assert private_names.missing_names("test") == gone
