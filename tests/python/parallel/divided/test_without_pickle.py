"""Divided calls work with ``HORA_NO_PICKLE=1``."""

from __future__ import annotations

import pickle

import pytest
import torch
from support.training import divided_programs

pytestmark = [pytest.mark.once, pytest.mark.ranks(2)]


@pytest.fixture(autouse=True)
def forbid_pickle(monkeypatch):
    monkeypatch.setenv("HORA_NO_PICKLE", "1")
    monkeypatch.setattr(pickle, "loads", lambda *_: pytest.fail("a rank has loaded a pickle"))


def test_random_programs(hvd):
    for seed in range(5):
        divided_programs.check_seed(seed)
        divided_programs.check_padded_seed(seed)


def test_samples_of_plain_data_keep_their_gradient(hvd):
    @hvd.data_parallel
    def call(items):
        return hvd.Samples({"name": x["name"] * 2, "boxes": x["boxes"] * 3} for x in items)

    boxes = [torch.ones(size, requires_grad=True) for size in (1, 3, 2)]
    found = call(hvd.Samples({"name": str(len(x)), "boxes": x} for x in boxes))
    assert [each["name"] for each in found] == ["11", "33", "22"]
    sum(each["boxes"].sum() for each in found).backward()
    assert [each.grad.tolist() for each in boxes] == [[3], [3, 3, 3], [3, 3]]


def test_samples_of_other_objects_raise_on_all_ranks(hvd):
    call = hvd.data_parallel(lambda rows: hvd.Samples(range(each) for each in rows))
    with pytest.raises(hvd.UsageError, match=r"range.*HORA_NO_PICKLE"):
        list(call(torch.arange(4)))


def test_error_on_one_rank(hvd):
    divided_programs.check_error_on_one_rank(1)
