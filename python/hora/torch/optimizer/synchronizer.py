"""One reduction of an optimizer's gradients, with the checks that precede and follow it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch

from hora._internal.stopwatch import stopwatch
from hora.core.ops import JoinWatcher, ReduceOp, SequenceCounter
from hora.errors import PeerFailedError, UsageError
from hora.torch.operations.auto_codec import codec_named, fastest_codec
from hora.torch.operations.barriers import before_join_hooks
from hora.torch.operations.default_codec import default_codec, report_compression
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.parameter_names import distinct_parameters, parameters_in, parameters_of
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.votes import Place, Vote
from hora.torch.optimizer.replica_check import ReplicaCheck, verify_same_parameters
from hora.torch.optimizer.strategy import Strategy
from hora.torch.optimizer.wrapped_optimizer import GuardedParameters

_verified = SequenceCounter("first steps")  # numbers the optimizers in the order of these steps
before_join_hooks.append(_verified.restart)  # a rank may join before its first step


class Synchronizer:
    """Runs a reducer and its strategy for the parameters that an optimizer has now.

    It does not refer to the distributed optimizer, which replaces it together with the reducer.
    Not thread-safe.

    Attributes:
        is_member: This rank belongs to the process set.
        is_running: A vote or a reduction is running, which a signal handler must not repeat.
        is_skipped: The script is inside ``skip_synchronize()``.
        is_guarded: The groups hold ``GuardedParameters``.
        new_ids: The IDs of the parameters added or put in place since the owner has cleared them.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        strategy: Strategy,
        settings: OptimizerSettings,
        *,
        call: str,
        is_member: bool,
    ) -> None:
        self._optimizer = optimizer
        self._strategy = strategy
        self._settings = settings
        self._call = call
        self.reducer = reducer
        self.process_set = settings.process_set
        self.set_id = settings.op_options().process_set
        self.is_member = is_member
        self.is_running = False
        self.is_skipped = False
        self.is_guarded = False
        self.new_ids: set[int] = set()
        self._verified_in = -1  # the reset_count at which the ranks' parameters were last verified
        self._replica_check: ReplicaCheck | None = None  # set by the verification
        self._views_in = _verified.reset_count  # the group that the gradient views belong to
        self._codec_size: int | None = None  # the number of ranks for which "auto" has selected
        self._keeps_codec = False  # "auto" uses the codec of a commit instead of selecting one
        self._joins = JoinWatcher(self.process_set)
        self._follows_join = False  # a join has completed that catch_up has not handled yet

    # --- the reduction ---------------------------------------------------------------------------

    def propose(self, place: Place) -> Vote | None:
        """Returns the reducer's vote, or None if ``reduce_once`` must do more before it votes."""
        reducer = self.reducer
        self.track_parameters()
        self._follows_join |= self._joins.poll()
        if self._follows_join or self._needs_verification() or reducer.is_suspended:
            return None
        return reducer.propose(place, is_synchronized=self.is_skipped)

    def send_with_vote(self, own: Vote, *, is_certain: bool) -> None:
        """Submits gradients early. ``is_certain`` means that ``reduce_once`` will follow."""
        self.reducer.send_with_vote(own, may_submit=is_certain and not self._may_defer)

    def reduce_once(self, place: Place, for_step: bool, combined: Vote | None = None) -> bool:
        """Takes part in one vote, and returns whether a reduction has followed it. Collective.

        Args:
            place: The call in which this rank votes.
            for_step: The step follows at once, so a strategy may reduce as part of it.
            combined: The result, if the caller has just exchanged what ``propose`` has returned.
        """
        reducer = self.reducer
        self.is_running = True
        try:
            is_first = False
            if combined is None:
                self.track_parameters()
                self.catch_up()
                is_first = self._verify()
            with self._timing():
                is_due = self._reduce(place, for_step and not stopwatch.is_running, combined)
            if is_due and reducer.feedback.guard and reducer.codec:
                reducer.feedback.guard.observe(p.grad for p in parameters_of(self._optimizer))
            if is_first:
                self._select_codec()
            if is_due and self._strategy.reduces_gradients:
                self.check_replicas()
            return is_due
        finally:
            self.is_running = False

    @contextmanager
    def voting(self) -> Iterator[None]:
        """Returns a context for a vote that the caller exchanges itself."""
        self.is_running = True
        try:
            with self._timing():
                yield
        finally:
            self.is_running = False

    def discard_step(self) -> None:
        """Forgets the step in progress, except for the gradients. Works after a rank has failed."""
        self.reducer.discard()
        self._strategy.discard_step()

    @property
    def _may_defer(self) -> bool:
        return self.is_member and self._strategy.updates_parameters

    def _reduce(self, place: Place, for_step: bool, combined: Vote | None) -> bool:
        """Reduces the gradients if that is due on any rank, and returns whether it was."""
        reducer = self.reducer
        may_defer = self._may_defer
        if self.is_member and self._strategy.reduces_gradients:
            is_due = reducer.agree(
                place, not may_defer, is_synchronized=self.is_skipped, combined=combined
            )
        else:
            is_due = not reducer.is_reduced
        if is_due and may_defer and self._strategy.defer_reduction(for_step):
            reducer.skip()
        elif is_due:
            reducer.finish()
        return is_due

    def _timing(self) -> AbstractContextManager[None]:
        """Measures the wait for other ranks if a data loader uses it to balance batch sizes."""
        if not stopwatch.is_running:
            return nullcontext()
        if self._settings.op == ReduceOp.AVERAGE and self.reducer.weight is None:
            raise UsageError(
                "with DistributedDataLoader(balance=True) ranks have batches of different sizes: "
                "call optimizer.set_weight(len(labels)), with the number of samples, before each "
                "backward pass"
            )
        has_gpu = any(parameter.is_cuda for parameter in self.reducer.parameters)
        return stopwatch.waiting(torch.cuda.synchronize if has_gpu else lambda: None)

    # --- the group of ranks ----------------------------------------------------------------------

    def catch_up(self) -> None:
        """Realigns the ranks if they have called ``join()`` since the last step."""
        if self._joins.poll() or self._follows_join:
            self._follows_join = False
            self._verified_in = -1  # some ranks may not have taken a step yet
            self._strategy.after_join()

    def check_replicas(self) -> None:
        """Counts a step, and compares the ranks' parameters if that is due. Collective."""
        check = self._replica_check
        strategy = self._strategy
        if check is not None and self._settings.check_replicas and strategy.has_equal_replicas():
            check.step(strategy.replica_tensors, self._optimizer)

    def renew_views(self) -> None:
        """Makes the reducer replace the gradient views of an earlier group of ranks."""
        if self._views_in != _verified.reset_count:
            self._views_in = _verified.reset_count
            self.reducer.renew_views()

    def step_state(self) -> dict[str, Any]:
        """Returns the state that a commit must keep, as plain data."""
        self._follows_join |= self._joins.poll()
        codec = [type(self.reducer.codec).__name__, self._codec_size]
        return {"follows_join": self._follows_join, "codec": codec}

    def load_step_state(self, saved: Mapping[str, Any]) -> None:
        """Loads a ``step_state``."""
        self._follows_join = saved["follows_join"]
        if self._settings.compression == "auto":
            name, self._codec_size = saved["codec"]
            self.reducer.set_codec(codec_named(name))
            self._keeps_codec = self._codec_size == self.process_set.size()

    def _needs_verification(self) -> bool:
        is_new = self._verified_in != _verified.reset_count
        return is_new and self.is_member and self.process_set.size() != 1

    def _verify(self) -> bool:
        """Verifies the parameters, and returns True, once in each group of several ranks."""
        if not self._needs_verification():
            return False
        reducer = self.reducer
        self.renew_views()
        self._verified_in = _verified.reset_count
        name = f"DistributedOptimizer.{_verified.next(self._settings.op_options().process_set)}"
        parameters = reducer.named_parameters(), reducer.all_parameters()
        reducer.update_overlap()  # the ranks may be on other hosts now
        steps = self._replica_check.steps if self._replica_check else 0
        names = reducer.names
        groups = [[names[index] for index in group] for group in self._settings.groups]
        try:
            self._replica_check = verify_same_parameters(
                name, *parameters, self.process_set, steps, groups=groups, call=self._call
            )
        except PeerFailedError:
            # Otherwise restoring the optimizer would wait for the reductions and fail again.
            reducer.discard()
            raise
        return True

    def _select_codec(self) -> None:
        if self._settings.compression != "auto" or self._keeps_codec:
            return
        codec = fastest_codec(self._settings.op_options())
        self.reducer.set_codec(codec)  # nothing is in flight
        self._codec_size = self.process_set.size()
        if default_codec() == "auto" and self.process_set.rank() == 0:
            obstacle = "" if codec else "no codec is faster on this network"
            report_compression("an optimizer", codec, obstacle)

    # --- the parameters --------------------------------------------------------------------------

    def guard_groups(self, before_read: Callable[[], None]) -> None:
        """Calls ``before_read`` if the script iterates a group, until ``track_parameters``."""
        self.is_guarded = True
        for group in self._optimizer.param_groups:
            group["params"] = GuardedParameters(parameters_in(group), before_read)

    def track_parameters(self) -> None:
        """Tracks parameters that were replaced, added or removed in the wrapped optimizer.

        New parameters first take the indices and names of removed ones. An empty tensor fills an
        index that remains vacant.
        """
        reducer = self.reducer
        if self.is_guarded:
            self.is_guarded = False
            for group in self._optimizer.param_groups:
                group["params"] = parameters_in(group)
        if reducer.matches(self._optimizer.param_groups):
            return
        previous = reducer.parameters
        current = distinct_parameters(self._optimizer)
        previous_ids = set(map(id, previous))
        current_ids = set(map(id, current))
        new = [parameter for parameter in current if id(parameter) not in previous_ids]
        replaced = []
        for index, parameter in enumerate(previous):
            if id(parameter) not in current_ids and (new or parameter.requires_grad):
                reducer.replace(index, successor := new.pop(0) if new else torch.empty(0))
                self.new_ids.add(id(successor))
                replaced.append(index)
        if replaced:
            reducer.claim()
            self._strategy.parameters_exchanged(replaced)
        if new:
            self.add_parameters([f"added.{len(previous) + i}" for i in range(len(new))], new)

    def add_parameters(self, names: Sequence[str], parameters: Sequence[torch.Tensor]) -> None:
        """Tracks further parameters under these names."""
        before = len(self.reducer.names)
        for name, parameter in zip(names, parameters, strict=True):
            self.reducer.add(name, parameter)
        self._strategy.parameters_added(range(before, before + len(names)))
        self.reducer.claim()
        self.new_ids.update(map(id, parameters))
