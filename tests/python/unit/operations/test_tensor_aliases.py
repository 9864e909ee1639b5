"""The detection of shared storage, which depends on PyTorch's internals."""

import pytest

torch = pytest.importorskip("torch")

from hora.torch.operations.tensors import has_aliases  # noqa: E402

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


def test_tensor_has_aliases_while_a_view_exists():
    tensor = torch.ones(4)
    assert not has_aliases(tensor)
    view = tensor.detach()[1:]
    assert has_aliases(tensor)
    del view
    assert not has_aliases(tensor)
