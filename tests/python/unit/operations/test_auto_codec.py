"""The values with which ``compression="auto"`` times its candidates."""

from __future__ import annotations

from unittest import mock

import pytest

torch = pytest.importorskip("torch")

from hora.torch.operations import auto_codec  # noqa: E402


def test_no_candidate_is_timed_with_the_rounded_result_of_another(monkeypatch):
    inputs = []

    def round_in_place(name, tensor, options, blocking):
        inputs.append(tensor.clone())
        tensor.round_()
        return mock.Mock()

    monkeypatch.setattr(auto_codec, "start_in_place", round_in_place)
    auto_codec._measure([mock.Mock()] * 3)
    *probes, times = inputs
    assert len(times) == 3 and len(probes) == 12
    assert all(torch.equal(each, probes[0]) for each in probes)
    assert probes[0].std().item() == pytest.approx(1, abs=0.01)
