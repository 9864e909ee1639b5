"""The stages of a ``TorchState``: their final states and return values, in memory and on disk."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

from hora import runtime
from hora.elastic.stages.recorder import StageRecorder
from hora.errors import PeerFailedError, ShutDownError, UsageError
from hora.frameworks.objects import allreduce_max
from hora.torch.elastic.resharding import has_encoded_shards
from hora.torch.elastic.state.broadcasts import has_subsets
from hora.torch.elastic.state.contents import EXTRA, Contents
from hora.torch.elastic.state.value_encoding import ValueEncoding
from hora.torch.elastic.storage.disk_checkpoint import COMMIT, RANKS, CheckpointFile
from hora.torch.elastic.storage.replication import (
    complete,
    equal_paths,
    gather_states,
    without_paths,
)
from hora.torch.elastic.storage.resume_plan import Commit
from hora.torch.serialization import encode, from_bytes, to_bytes

STAGE = "_stage"  # in a commit: the Stage; absent in the first call with a state
RESULT = "_result"  # in the file for the end of a stage: the return value


class Stage(NamedTuple):
    """The position of a state in the calls of training functions."""

    returns: int = 0  # the number of calls with this state that have returned
    signature: str = ""  # of the current call; empty outside a call


class _StageEnd(NamedTuple):
    """The end of a call, which ``keep_in`` writes to disk once the next call starts."""

    stage: Stage
    result: memoryview | None  # None if the return value needs pickle or is too large
    read_state: Callable[[], bytes]


class TorchStageRecorder(StageRecorder):
    """Owns the position of a ``TorchState`` in the stages, and the end of its last stage.

    Attributes:
        stage: The position of the state.
        result: The encoded return value of the current call, if it has finished on disk.
        loaded: The state includes the checkpoints up to this number, from earlier stages.
    """

    def __init__(self, state: Any) -> None:
        super().__init__(state)
        self.stage = Stage()
        self.result: tuple[Any] | None = None
        self.loaded = -1
        self._index: int | None = None  # among all calls of the script
        self._end: _StageEnd | None = None
        self._held: memoryview | None = None  # the state between two calls, while a group forms

    @property
    def _contents(self) -> Contents:
        contents: Contents = self._state._contents
        return contents

    @property
    def needs_records(self) -> bool:
        """Whether some rank has called ``keep_in``."""
        return self._state._checkpoint is not None or bool(self._state._any_checkpoint)

    def hold(self) -> None:
        """Copies what an earlier call has left in the engine, such as compression residuals."""
        if self._index is not None and self._held is None:
            with contextlib.suppress(PeerFailedError, ShutDownError):  # an exchange was pending
                self._held = to_bytes(self._contents.capture())

    def enter(self, stage: int, signature: str) -> None:
        """Starts from the current values: the commits of earlier calls lack the later changes."""
        state = self._state
        self.stage = self.stage._replace(signature=signature)
        self.result = None
        if self._held is not None:
            held, self._held = from_bytes(self._held), None
            self._contents.load(held, "the state before the call")
        has_new_memory = state._take_launcher_memory()
        is_first = self._index is None and (not stage or state._snapshot.is_private)
        if has_new_memory or not (is_first or stage == self._index):
            if state._resumed_in is not None:
                self.loaded = state._commits
            state._start_over(stage)
        self._index = stage

    def advance_to(self, other: Stage) -> None:
        """Counts the calls that had returned in another process or in a checkpoint."""
        self.stage = self.stage._replace(returns=max(other.returns, self.stage.returns))

    def stored_result(self) -> tuple[Any] | None:
        """Decodes ``result``."""
        return self.result and (self._encoding().decode(self.result[0]),)

    def settle(self) -> None:
        """Tells each attribute's entry that the call has ended."""
        for entry in self._contents.entries():
            entry.after_call()

    def finish(self, result: tuple[Any] | None, read_state: Callable[[], bytes]) -> None:
        """Keeps the end of the stage for ``write_end``."""
        self._end = None
        if self.needs_records and self.result is None:
            packed = None
            encoding = self._encoding()
            with contextlib.suppress(UsageError):  # a restart that needs the value reports this
                if result is not None:
                    packed = to_bytes(encoding.encode(result[0], "the result"))
            self._end = _StageEnd(self.stage, packed, read_state)
        self.stage = Stage(self.stage.returns + 1)
        self.result = None

    def write_end(self) -> None:
        """Writes the end of the previous call with this state to disk. Collective."""
        end = self._end
        checkpoint = self._state._checkpoint
        final = end.read_state() if end else b""
        lacks = [end is None, end is None or end.result is None, not final]
        lacks_end, lacks_result, lacks_state = allreduce_max(lacks, "hora.elastic.stage")
        if end is None or lacks_end:
            return
        data = {} if lacks_state else from_bytes(final)[0]
        data[STAGE] = tuple(end.stage)
        if end.result is not None and not lacks_result:
            data[RESULT] = from_bytes(end.result)
        others = gather_states(data)
        if checkpoint is not None and runtime.rank() == 0:
            commit = Commit(1, 0, self._state._commits, size=runtime.size())
            checkpoint.write_stage(end.stage.returns + 1, {**data, COMMIT: commit, RANKS: others})

    def discard_end(self) -> None:
        """Frees the end of the previous call, once all ranks are past ``write_end``."""
        self._end = None

    def dump_state(self, limit: int) -> bytes | memoryview | None:
        """Returns the serialized state, or None if its tensors exceed ``limit`` bytes."""
        if self._state._has_own_save:
            return super().dump_state(limit)
        data = self._contents.capture()
        memory = self._state._snapshot
        if sum(tensor.nbytes for tensor in encode(data, "the state")[1]) > limit:
            return None
        last = next(iter(memory.commits()), None)
        unchanged = equal_paths(data, memory.load(last)) if last else []
        return to_bytes([data, self._state._commits, last and last.key, unchanged])

    def load_state(self, content: bytes, *, is_own: bool) -> bool:
        """Loads a result of ``dump_state``, which also replaces the checkpoints before it."""
        data, commits, key, unchanged = from_bytes(content)
        if is_own:
            self._contents.load(data, "the final state")
        is_exact = is_own or self._load_from_peer(data, key, unchanged)
        self.loaded = self._state._commits = commits
        self._state._must_resume = False
        self._state._reset_changes = None  # they apply to an earlier state
        return is_exact

    def _load_from_peer(self, data: Any, key: Any, unchanged: list[str]) -> bool:
        """Loads the final state of another rank, and returns whether the result is exact.

        This rank loads its own last commit where it has one, and takes only the later changes.
        """
        contents = self._contents
        memory = self._state._snapshot
        commit = next((item for item in memory.commits() if item.key == key), None)
        if own := memory.load(commit) if commit else None:
            changes = without_paths(data, set(unchanged))
        else:
            own = contents.capture()
            changes = data
        has_tensors = bool(encode(changes, "the state")[1])
        if has_encoded_shards(changes) or (has_tensors and has_subsets(contents)):
            raise UsageError(
                "the ranks hold different parts of the model, and this rank's part was lost. "
                "Commit at the end of the function, and use keep_in() to survive the loss of a host"
            )
        merged = dict(complete(changes, own))
        merged[EXTRA] = dict(merged[EXTRA])
        for name in contents.per_rank_keys():
            merged[name] = own[name]
            if name in own[EXTRA]:
                merged[EXTRA][name] = own[EXTRA][name]
        contents.load(merged, "the final state", is_from_peer=changes is data)
        return not has_tensors

    def dump_result(self, result: Any) -> bytes | memoryview:
        """Serializes a return value, which may also refer to parts of the state's modules."""
        return to_bytes(self._encoding(stays_in_memory=True).encode(result, "the result"))

    def load_result(self, content: bytes) -> Any:
        """Reverses ``dump_result``."""
        return self._encoding(stays_in_memory=True).decode(from_bytes(content))

    def _encoding(self, *, stays_in_memory: bool = False) -> ValueEncoding:
        own = self.result_references()
        return self._contents.encoding(own, refers_to_parts=True, stays_in_memory=stays_in_memory)


def select_stage(
    newest: CheckpointFile, own: Stage, find_end: Callable[[int], CheckpointFile | None]
) -> CheckpointFile:
    """Returns the end of the current call if ``newest`` is from a later one. Collective."""
    stored = Stage(*newest.base.get(STAGE, ()))
    if not own.signature or stored.returns <= own.returns:
        return newest
    end = find_end(own.returns + 1)
    ended = end and Stage(*end.base[STAGE])
    if end and ended and ended.signature == own.signature and RESULT in end.base:
        return end
    if own.signature == stored.signature:  # the script omits or repeats calls by itself
        return newest
    if not ended:
        reason = f"the file stage-{own.returns + 1}.safetensors is missing or damaged"
    elif ended.signature != own.signature:
        reason = f"the saved call was {ended.signature}. Make the same calls as that job"
    else:
        reason = "its return value was not saved. Return plain data, arrays or tensors"
    raise UsageError(
        f"keep_in: {newest.path} is from call {stored.returns + 1} with this state, "
        f"{stored.signature}, and the job cannot skip call {own.returns + 1}, {own.signature}: "
        f"{reason}. Use an empty directory to start over"
    )
