"""A commit copies a frozen parameter only if it has changed."""

from __future__ import annotations

import copy
import gc
from pathlib import Path

import pytest
from hora._internal.memfd import memfd_create

torch = pytest.importorskip("torch")

from hora.torch.elastic.storage import shared_snapshot, snapshot  # noqa: E402

FROZEN_NUMEL = 4 * 3 * 11 * 11


@pytest.fixture
def state():
    import hora.torch as hvd

    hvd.init()
    frozen = torch.nn.Conv2d(3, 4, 11).to(memory_format=torch.channels_last).requires_grad_(False)
    yield hvd.elastic.TorchState(torch.nn.Sequential(frozen, torch.nn.Linear(2, 2)))
    hvd.shutdown()


def test_unchanged_parameters_are_not_copied(state, monkeypatch):
    copied = []
    for module in (snapshot, shared_snapshot):
        monkeypatch.setattr(module, "copy_nontemporal", lambda to, _: copied.append(to.numel()))
    state.commit()
    assert copied
    assert FROZEN_NUMEL not in copied


def test_restore_returns_frozen_parameters_that_changed_through_data(state):
    for changed in (None, "weight", "weight", None, None, "bias", None, None):
        if changed:
            getattr(state.model[0], changed).data.add_(1)
        state.commit()
        expected = copy.deepcopy(state.model.state_dict())
        for parameter in state.model.parameters():
            parameter.data.zero_()
        state.restore()
        torch.testing.assert_close(state.model.state_dict(), expected, rtol=0, atol=0)


def test_previous_commit_survives_a_new_copy_of_the_frozen_parameters(state):
    state.commit()
    expected = state.model[0].bias.clone()
    state.model[0].bias.add_(1)
    state.commit()
    state._snapshot.undo()
    state.restore()
    assert torch.equal(state.model[0].bias, expected)


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("launcher_files", [0, 5])
def test_deleted_state_closes_its_memory_files(hvd, monkeypatch, is_frozen, launcher_files):
    def open_files():
        return [memfd_create("test") for _ in range(launcher_files)]

    def count_files():
        gc.collect()
        return sum("memfd:" in str(fd.resolve()) for fd in Path("/proc/self/fd").iterdir())

    monkeypatch.setattr("hora.membership.detect.session.checkpoint_memory_fds", open_files)
    monkeypatch.setattr(hvd.elastic.TorchState, "_memory_in_use", False)
    before = count_files()
    hvd.elastic.TorchState(torch.nn.Linear(64, 64).requires_grad_(not is_frozen)).commit()
    assert count_files() == before
