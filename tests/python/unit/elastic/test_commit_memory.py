"""Tests of commits to the memory that the launcher keeps for the ranks of a host."""

from __future__ import annotations

import os

import pytest

torch = pytest.importorskip("torch")

from hora.launch.ranks.checkpoint_memory import CheckpointMemory  # noqa: E402
from hora.membership.detect import MEMORY  # noqa: E402
from hora.torch.elastic.storage.commit_memory import CommitMemory  # noqa: E402
from hora.torch.elastic.storage.resume_plan import Commit  # noqa: E402


@pytest.mark.parametrize("initial_ranks", [1, 2])
def test_ranks_share_equal_tensors_also_on_a_host_that_has_grown(initial_ranks, monkeypatch):
    host = CheckpointMemory(range(initial_ranks))
    descriptors = [host.fds_for(rank)[MEMORY] for rank in range(2)]
    memories = [CommitMemory([os.dup(fd) for fd in fds]) for fds in descriptors]
    weight = torch.rand(1 << 20)
    commit = Commit(number=1, group=1, serial=1)
    monkeypatch.setattr("hora.runtime.local_size", lambda: 2)
    for rank, memory in enumerate(memories):
        monkeypatch.setattr("hora.runtime.local_rank", lambda rank=rank: rank)
        memory.store(commit, {"weight": weight}, identical={weight.data_ptr()})
    for memory, (own, *_) in zip(memories, descriptors, strict=True):
        assert torch.equal(memory.load(commit)["weight"], weight)
        assert os.fstat(own).st_size < weight.nbytes
