"""Models of Transformers under ``data_parallel``, and the manual's count for a causal model."""

from __future__ import annotations

import pytest
from regression import needs, run_cases

pytestmark = [pytest.mark.full, pytest.mark.timeout(630), needs("transformers")]


def test_cases_on_two_ranks(tmp_path):
    run_cases("divided_cases.py", tmp_path)


def test_recipes_for_masks_on_two_ranks(tmp_path):
    run_cases("mask_cases.py", tmp_path)
