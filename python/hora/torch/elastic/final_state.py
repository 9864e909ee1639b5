"""The state of a ``TorchState`` at the end of a stage, for the processes that skip that stage."""

from __future__ import annotations

from typing import Any

from hora.errors import UsageError
from hora.torch.elastic.resharding import has_encoded_shards
from hora.torch.elastic.state.broadcasts import has_subsets
from hora.torch.elastic.state.contents import EXTRA, Contents
from hora.torch.elastic.storage.commit_memory import CommitMemory
from hora.torch.elastic.storage.replication import complete, equal_paths, without_paths
from hora.torch.serialization import encode, from_bytes, to_bytes


def dump_final(
    contents: Contents, memory: CommitMemory, commits: int, limit: int
) -> memoryview | None:
    """Returns the serialized state, or None if its tensors exceed ``limit`` bytes."""
    data = contents.capture()
    if sum(tensor.nbytes for tensor in encode(data, "the state")[1]) > limit:
        return None
    last = next(iter(memory.commits()), None)
    unchanged = equal_paths(data, memory.load(last)) if last else []
    return to_bytes([data, commits, last and last.key, unchanged])


def read_final(content: bytes) -> dict[str, Any]:
    """Returns the data in a result of ``dump_final``."""
    data: dict[str, Any] = from_bytes(content)[0]
    return data


def load_final(
    contents: Contents, memory: CommitMemory, content: bytes, *, is_own: bool
) -> tuple[int, bool]:
    """Loads a result of ``dump_final``. Returns its number of commits, and whether it is exact.

    If the result is from another rank, this rank loads its own last commit where it has one, and
    takes only the later changes from that rank.
    """
    data, commits, key, unchanged = from_bytes(content)
    if is_own:
        contents.load(data, "the final state")
        return commits, True
    commit = next((item for item in memory.commits() if item.key == key), None)
    if own := memory.load(commit) if commit else None:
        changes = without_paths(data, set(unchanged))
    else:
        own, changes = contents.capture(), data
    has_tensors = bool(encode(changes, "the state")[1])
    if has_encoded_shards(changes) or (has_tensors and has_subsets(contents)):
        raise UsageError(
            "the ranks hold different parts of the model, and this rank's part was lost. Commit at "
            "the end of the function, and use keep_in() to survive the loss of a host"
        )
    merged = dict(complete(changes, own))
    merged[EXTRA] = dict(merged[EXTRA])
    for name in contents.per_rank_keys():
        merged[name] = own[name]
        if name in own[EXTRA]:
            merged[EXTRA][name] = own[EXTRA][name]
    contents.load(merged, "the final state", is_from_peer=changes is data)
    return commits, not has_tensors
