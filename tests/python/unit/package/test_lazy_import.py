"""The packages that import their modules on first use."""

import pytest
from hora.torch import algorithms


def test_unknown_name_of_a_package_without_public_names_raises_attribute_error():
    with pytest.raises(AttributeError, match="has no attribute 'Missing'"):
        _ = algorithms.Missing
