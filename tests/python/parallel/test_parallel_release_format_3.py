"""A checkpoint of commit b19366b5 loads, and each rank continues its own shard."""

from __future__ import annotations

import shutil

import pytest

pytest.importorskip("torchdata")

from release_format_3 import make

pytestmark = [pytest.mark.any_backend, pytest.mark.cpu_only("the data was saved on the CPU")]


@pytest.mark.filterwarnings("ignore:'set_vital'")
def test_stateful_loader_resumes_from_keep_in_directory(hvd, tmp_path):
    if hvd.size() != 2:
        pytest.skip("the data was saved for 2 ranks")
    state = make.make_state(shutil.copytree(make.DIRECTORY, tmp_path / "keep_in"))
    remaining = hvd.elastic.run(lambda state: [batch.item() for batch in state.loader])(state)
    assert remaining == [4 + hvd.rank(), 6 + hvd.rank()]
    assert state.model.weight.item() == 7
