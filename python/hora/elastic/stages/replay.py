"""Brings a new process to the stage that the job is in.

A new process runs the script from its start. A call that the job has finished does not run again:
it loads the final state of that stage and returns the recorded value. The code between the calls
thus sees what it saw in the other processes.
"""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from hora import runtime
from hora._internal.script_warnings import warn
from hora.config.env_vars import get_value
from hora.core.ops import (
    count_collectives,
    dump_sequence_counters,
    load_sequence_counters,
    reset_count,
)
from hora.elastic.arrival import Setup, are_all_outside, gather_on_arrival
from hora.elastic.references import array_bytes
from hora.elastic.stages.log import Call, Record, StageLog
from hora.elastic.stages.plan import Jump, Report, Skip, plan_catch_up
from hora.elastic.stages.recorder import StageRecorder
from hora.errors import UsageError
from hora.frameworks.objects import allgather_object, broadcast_bytes
from hora.membership import detect
from hora.membership.root_cause import RANK_LOST
from hora.probes.cgroup import available_memory, memory_limit
from hora.process_sets import ProcessSet, global_process_set

_NAME = "hora.elastic.stages"  # the prefix of the names of the collectives
_LIMIT = "HORA_STAGE_MEMORY_BYTES"
_SHARE_OF_MEMORY = 8  # by default, the logs of a host use an eighth of its memory
_SHARE_OF_AVAILABLE = 4  # recording needs twice the size of a record, so half remains free
_SMALL_RESULT_BYTES = 1 << 16  # a return value of this size is kept even beyond the limit


class Replay(NamedTuple):
    """The record with which this process skips its call."""

    step: Skip
    result: bytes
    state: bytes
    is_shared: bool  # all ranks skip the call, so the script's next collectives work


class Stages:
    """The stages of this process. Main thread only.

    Attributes:
        is_nested: Whether the current call is inside another one, whose stage it belongs to.
        is_stale: Whether the state lacks the result of an earlier stage until it is synchronized.
        has_optional_broadcasts: Whether a new process waits for an answer in its setup code.
    """

    def __init__(self) -> None:
        self.has_optional_broadcasts = False
        self.start_job()

    def start_job(self) -> None:
        """Forgets all stages. A worker of Ray or Spark may run several jobs."""
        self._job = detect.session.job
        self._opened_log: StageLog | None = None
        self.is_nested = self.is_stale = False
        self._call = Call(-1, "", {}, 0, 0)
        self._depth = 0
        self._last_state: Callable[[], Any] = lambda: None
        self._collectives = (0, 0)  # the group and the number of collectives after the last call
        self._obstacle = ""  # for the next call

    @property
    def index(self) -> int:
        """The number of the current stage, from 0."""
        return self._call.stage

    @property
    def is_in_setup(self) -> bool:
        """Whether this code is outside of all elastic calls, and a new process may run it."""
        return not self._depth and detect.session.may_replace_ranks()

    @contextmanager
    def enter(self, state: object, signature: str) -> Iterator[None]:
        """Encloses a call of an elastic function, with all its attempts."""
        if not self._depth:
            if self._job != detect.session.job:
                self.start_job()
            self._begin(state, signature)
        self._depth += 1
        self.is_nested = self._depth > 1
        try:
            yield
        finally:
            self._depth -= 1
            self.is_nested = self._depth > 1
            self._collectives = reset_count(), count_collectives()

    @contextmanager
    def optional_collectives(self) -> Iterator[None]:
        """Encloses collectives that a new process omits, so they are allowed between two calls."""
        before = count_collectives()
        try:
            yield
        finally:
            group, count = self._collectives
            self._collectives = group, count + count_collectives() - before

    def run_if_together(self, broadcast: Callable[[], None], process_set: ProcessSet) -> None:
        """Runs a broadcast, unless the next elastic call must synchronize the state instead.

        That is the case in a new process, for which the other ranks already wait in that call.
        """
        if not self.is_in_setup:
            broadcast()
        elif process_set != global_process_set:  # the ranks outside the set would not answer
            if not detect.is_elastic():
                broadcast()
        else:
            self.has_optional_broadcasts = True
            try:
                with self.optional_collectives():
                    if are_all_outside():
                        broadcast()
            except RANK_LOST:
                if not detect.is_elastic():
                    raise

    def add_obstacle(self, reason: str) -> None:
        """Records that a process which skips the current stage cannot run the later ones."""
        self._obstacle = reason

    def _begin(self, state: object, signature: str) -> None:
        last = self._call
        stage = self._call.stage + 1
        is_same_state = self._last_state() is state
        is_repeated = is_same_state and signature == last.signature and not self._obstacle
        group, count = self._collectives
        if stage and count_collectives() > (count if group == reset_count() else 0):
            self._obstacle = self._obstacle or (
                f"the script runs collectives between calls {stage} and {stage + 1}, and a new "
                "process would run them alone. Move them into an elastic function"
            )
        self._call = Call(
            stage,
            signature,
            dump_sequence_counters(),
            last.state_since if is_same_state else stage,
            last.repeats_since if is_repeated else stage,
            *((stage, self._obstacle) if self._obstacle else (last.obstacle_stage, last.obstacle)),
        )
        self.is_stale &= is_same_state
        self._obstacle = ""
        try:
            self._last_state = weakref.ref(state)  # the script may free a model after its stage
        except TypeError:
            self._last_state = lambda: state

    @property
    def _log(self) -> StageLog:
        if self._opened_log is None:
            self._opened_log = StageLog(detect.session.stage_log_fd())
        return self._opened_log

    # --- catching up -----------------------------------------------------------------------------

    def catch_up(self, setup: Setup | None = None) -> Replay | None:
        """Waits until all ranks are in the job's current stage, or returns a replay. Collective.

        A survivor passes ``setup`` in a new group. Raises ``UsageError`` on all ranks if some rank
        cannot reach that stage.
        """
        while detect.session.may_replace_ranks():
            logged = self._log.last_call
            own = [self.index, logged.stage if logged else 0, self._depth]
            stages, entered, depths = zip(*gather_on_arrival(own, setup), strict=True)
            setup = None
            if len(set(depths)) > 1:
                raise UsageError(
                    f"hvd.elastic.run: rank {depths.index(min(depths))} cannot join the job inside "
                    "an elastic function that another one has called. Remove the decorator of the "
                    "inner or of the outer function"
                )
            if min(stages) == max(*stages, *entered):
                if logged != self._call or self.index in self._log.records:
                    self._log.append(self._call)
                break
            steps = plan_catch_up(self._gather_reports(min(stages)))
            payload = self._transfer(steps)
            step = steps.get(runtime.rank())
            if isinstance(step, Skip):
                skips = sum(isinstance(item, Skip) for item in steps.values())
                return Replay(step, *payload, is_shared=skips == runtime.size())
            if step is not None:
                self._jump(step)
        return None

    def _gather_reports(self, stage: int) -> list[Report]:
        own = Report(self._call, self._log.last_call, self._log.records.get(stage), self.is_stale)
        return [
            Report(Call(*call), logged and Call(*logged), record and Record(*record), is_stale)
            for call, logged, record, is_stale in _allgather(own, "reports")
        ]

    def _transfer(self, steps: dict[int, Skip | Jump]) -> tuple[bytes, bytes]:
        """Returns the return value and the state of this rank's ``Skip``. Collective."""
        skips = {rank: step for rank, step in steps.items() if isinstance(step, Skip)}
        own = skips.get(runtime.rank())
        found = (b"", b"")
        sent = {step.holder: step.record for rank, step in skips.items() if step.holder != rank}
        for holder, record in sorted(sent.items()):
            result, state = (
                broadcast_bytes(functools.partial(read, record.stage), holder, f"{_NAME}.record")
                for read in (self._log.read_result, self._log.read_state)
            )
            if own and own.holder == holder:
                found = result, state
        if own and own.holder == runtime.rank():
            return self._log.read_result(self.index), self._log.read_state(self.index)
        return found

    def _jump(self, step: Jump) -> None:
        if step.warning:
            warn(step.warning)
        self._call = step.call
        self.is_stale = True
        load_sequence_counters(step.call.counters)

    def skip(self, recorder: StageRecorder, replay: Replay) -> Any:
        """Loads the final state of the current stage, and returns the stage's return value."""
        holder, record, needs_state = replay.step
        subject = f"call {self.index + 1}, {self._call.signature}"
        is_own = record.rank == runtime.rank()
        error = record.state_error
        is_exact = is_own
        recorder.enter(self.index, self._call.signature)
        try:
            if not error:
                is_exact = recorder.load_state(replay.state, is_own=is_own)
        except UsageError as failure:
            error = str(failure)
        prefix = f"hvd.elastic.run: rank {runtime.rank()} skips {subject}, which has finished"
        if error and needs_state:
            raise UsageError(f"{prefix}, but cannot load its final state: {error}")
        try:
            result = recorder.load_result(replay.result)
        except Exception as cause:
            raise UsageError(
                f"{prefix}, but cannot load its return value: {type(cause).__name__}: {cause}. "
                "Return plain data, arrays or tensors"
            ) from cause
        if error and not self.is_stale:
            warn(
                f"{prefix}, without its final state. The script sees an older state until it "
                f"reaches the job's current call: {error}",
            )
        elif not (error or is_own or (is_exact and result is None)):
            warn(
                f"{prefix}, with the result of rank {record.rank}. Values that differ between "
                "ranks may therefore differ from those of an uninterrupted run",
            )
        self.is_stale = bool(error)
        if not error:
            detect.session.on_state_synchronized()
        load_sequence_counters(record.counters)
        if holder == runtime.rank() and is_own and not error:
            recorder.finish((result,), functools.partial(self._log.read_state, self.index))
        else:
            self.record(recorder, result, error)
        return result

    # --- recording -------------------------------------------------------------------------------

    def record(self, recorder: StageRecorder, result: Any, state_error: str = "") -> None:
        """Records the end of the current stage. Errors are raised only if a rank needs it."""
        if self.is_nested:
            return
        recorder.settle()
        if not (detect.session.may_replace_ranks() or recorder.needs_records):
            recorder.finish(None, bytes)
            return

        def dump_result(limit: int) -> bytes | memoryview | None:
            fits = array_bytes(result, recorder.result_references().values()) <= limit
            return recorder.dump_result(result) if fits else None

        available = max(_record_limit(self._log.size), 0)
        packed, result_error = _serialize(
            "return value", dump_result, available + _SMALL_RESULT_BYTES
        )
        final: bytes | memoryview = b""
        if not state_error:
            final, state_error = _serialize("state", recorder.dump_state, available - len(packed))
        rank = runtime.rank() if runtime.is_initialized() else -1
        fields = self.index, self._call.signature, dump_sequence_counters(), rank
        try:
            record = Record(*fields, len(packed), len(final), result_error, state_error)
            self._log.append(record, packed, final)
        except OSError as error:
            self._log.append(Record(*fields, 0, 0, *[f"cannot record the call: {error}"] * 2))
        read_final = functools.partial(self._log.read_state, self.index)
        recorder.finish(None if result_error else (result,), read_final)


def _serialize(
    what: str, dump: Callable[[int], bytes | memoryview | None], limit: int
) -> tuple[bytes | memoryview, str]:
    """Returns the result of ``dump(limit)``, or else the reason why it cannot be kept."""
    try:
        content = dump(limit)
    except Exception as error:  # a script with one stage never needs the record
        return b"", f"the {what} of that call could not be saved: {error}"
    if content is None or len(content) > limit:
        return b"", f"the {what} of that call did not fit in the stage memory. Raise {_LIMIT}"
    return content, ""


def _record_limit(log_bytes: int) -> int:
    """Returns the size limit of the next record, which must not exhaust the host's memory."""
    if (value := get_value(_LIMIT, os.environ)).isdigit():
        return int(value) - log_bytes
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    ranks = runtime.local_size() if runtime.is_initialized() else 1
    share = min(total, memory_limit() or total) // (_SHARE_OF_MEMORY * ranks)
    return min(share - log_bytes, available_memory() // (_SHARE_OF_AVAILABLE * ranks))


def _allgather(value: Any, name: str) -> list[Any]:
    return allgather_object(value, f"{_NAME}.{name}", allow_pickle=False)


stages = Stages()
