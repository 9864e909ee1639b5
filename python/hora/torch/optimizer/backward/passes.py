"""A backward pass of ``wrap_optimizer``, from the call of ``backward()`` to the reduction.

``_run_backward`` replaces the call of autograd's engine, and does the following:

1. ``before_pass`` prepares each optimizer of the thread.
2. The engine runs. An optimizer's first hook calls ``on_gradient``, which decides whether the pass
   reduces. The other hooks run no Python code, and send their gradients if it does.
3. ``after_pass`` counts the pass.
4. In a round (see ``rounds.py``), the ranks vote on what to reduce. ``reduce`` then sends the
   remaining gradients, and waits for all results.

``step()`` and similar calls enter at ``reduce_in_call``, and take part in further rounds.
"""

from __future__ import annotations

import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch

from hora import runtime
from hora.errors import HoraError, UsageError
from hora.torch.optimizer import activity
from hora.torch.optimizer.backward import rounds
from hora.torch.optimizer.backward.empty_passes import EmptyPasses, is_constant
from hora.torch.optimizer.backward.extra_gradients import ExtraGradients
from hora.torch.optimizer.backward.running_statistics import RunningStatistics
from hora.torch.optimizer.backward.weak_model import WeakModel
from hora.torch.optimizer.reducer.access_watch import is_in_backward
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.votes import Place, Vote
from hora.torch.optimizer.synchronizer import Synchronizer
from hora.torch_patches.backward_calls import Engine, EngineCall, Layer, patch_backward
from hora.torch_patches.dynamo import never_compile

_REPORT_AFTER_S = 10.0  # as for a stall warning


class _Call:
    """An outermost call of ``backward()``. Reentrant checkpointing makes further ones inside it."""

    def __init__(self) -> None:
        self.reached: list[BackwardPasses] = []
        self.has_nested = False


_running: dict[int, _Call] = {}  # by the thread that has called backward()
_threads: weakref.WeakKeyDictionary[BackwardPasses, int] = weakref.WeakKeyDictionary()


def _run_backward(engine: Engine, arguments: EngineCall) -> Any:
    if not (_threads and arguments.accumulate_grad):  # autograd.grad() accumulates nothing
        return engine(arguments)
    thread = threading.get_ident()
    if thread in _running or (_running and is_in_backward()):
        _begin_nested([_running[thread]] if thread in _running else list(_running.values()))
        return engine(arguments)
    candidates = _of_thread(thread)
    for each in candidates:
        each.before_pass()
    call = _running[thread] = _Call()
    try:
        result = engine(arguments)
    except Exception as error:
        _end_after_error(call.reached, error)
        for each in candidates:  # a new copy could exceed the memory
            each.empty.drop_copies()
        _record_empty_passes(candidates, call.reached, ())
        raise
    except BaseException:  # the process is exiting, and must not wait for other ranks
        for each in call.reached:
            each.after_pass()
        raise
    finally:
        del _running[thread]
    _end(call.reached)
    _record_empty_passes(candidates, call.reached, arguments.tensors)
    return result


class BackwardPasses:
    """Counts the backward passes of one optimizer's step, and reduces after those that are due.

    A later pass may add to the result, because averaging equal values again does not change them.
    The hooks and the rounds refer to this object weakly. Not thread-safe.

    Attributes:
        per_step: The number of passes that are accumulated before a reduction.
        count: The passes outside ``no_sync()`` since the last ``step()`` or ``zero_grad()``.
        is_local: The script is inside ``no_sync()``.
        has_missed_pass: This rank had no data, and got the last result only in ``step()``.
        first_step_check: Called once, after the next ``reduce_in_call``.
    """

    synchronizer: Synchronizer
    reducer: GradientReducer

    def __init__(self) -> None:
        self.extra = ExtraGradients()
        self.statistics = RunningStatistics([])
        self.model: WeakModel | None = None  # that of wrap_optimizer
        self.empty = EmptyPasses()
        self.per_step = 1
        self.count = 0
        self.is_local = False
        self.has_missed_pass = False
        self.first_step_check: Callable[[], None] | None = None
        self._is_weight_late = False  # the weight has changed since the gradients were reduced
        self._freed: list[int] | None = None  # see freed_gradients

        # The running pass.
        self._is_reached = False
        self._reduces = False

    def attach(self, synchronizer: Synchronizer) -> None:
        """Reduces with ``synchronizer`` after the passes of the calling thread."""
        if self in _threads:
            synchronizer.new_ids |= self.synchronizer.new_ids
        self.synchronizer = synchronizer
        self.reducer = synchronizer.reducer
        patch_backward(Layer.OPTIMIZER, _run_backward)
        _threads[self] = threading.get_ident()

    def detach(self) -> None:
        """Leaves the parameters to a successor."""
        _threads.pop(self, None)
        rounds.unregister(self)
        self.reducer.release()

    # --- the pass --------------------------------------------------------------------------------

    def before_pass(self) -> None:
        """Prepares for a pass, which may not reach this optimizer. Does not communicate."""
        self._is_reached = False
        self.reducer.close_pass()
        if self.synchronizer.is_member and runtime.is_initialized():
            self.synchronizer.track_parameters()
            self.reducer.register_hooks()  # for parameters that were lazy or frozen until now
            self.reducer.undo_discarded_reductions()

    @never_compile
    def on_gradient(self) -> None:
        """Opens the pass. A hook calls this until then, possibly on a thread of autograd."""
        if not self._is_reached:
            self._is_reached = True
            is_last = self.count + 1 >= self.per_step
            self._reduces = is_last and not self.is_local and runtime.is_initialized()
            if (call := self._find_call()) is not None:
                call.reached.append(self)
                self.reducer.open_pass(reduces=self._reduces)
                if call.has_nested:
                    self.on_nested_pass()
                return
        # The script has called the engine directly. Nothing reports an exception of such a pass, so
        # it stays closed and sends nothing from its hooks.
        torch.autograd.Variable._execution_engine.queue_callback(lambda: _end([self]))

    def on_nested_pass(self) -> None:
        """Prepares for gradients that accumulate a second time. Each nested pass calls this."""
        with self.reducer.hook_lock:
            if self._reduces:
                self.reducer.stop_holding()  # the rounding must not depend on a gradient's size
                self.extra.protect_in_flight(self.reducer)

    def after_pass(self) -> bool:
        """Counts the pass, and returns whether it needs a reduction. Does not communicate."""
        if not self._is_reached:
            return False
        self._is_reached = False
        accumulated = self.reducer.close_pass()
        self.extra.end_pass()
        if self._freed is not None:
            parameters = self.reducer.parameters
            self._freed += (index for index in accumulated if parameters[index].grad is None)
        self.count += not self.is_local
        activity.record(self.reducer, is_step=False)
        return self._reduces

    def after_empty_pass(self, has_constant_loss: bool) -> None:
        """Records a pass that has reached no optimizer of the process set."""
        if not self.synchronizer.is_member or self.reducer.is_suspended:
            return
        if not self.is_local:
            self.empty.add(self.reducer.weight)
            self.empty.follows_constant |= has_constant_loss
        elif has_constant_loss and self.count:  # all ranks must rescale the earlier average
            self.reducer.mark_local()
        if has_constant_loss:
            activity.record(self.reducer, is_step=False)

    def _find_call(self) -> _Call | None:
        # The hooks of GPU parameters run on a thread of autograd.
        for thread in (threading.get_ident(), _threads[self], *_running):
            if (call := _running.get(thread)) is not None:
                _threads[self] = thread
                return call
        return None

    # --- the reduction ---------------------------------------------------------------------------

    def has_earlier_passes(self, most_per_step: int) -> bool:
        """Returns whether local sums are complete once an optimizer's ``most_per_step`` are."""
        is_complete = not self.is_local and self.per_step <= most_per_step
        return is_complete and self.reducer.has_passes and not self.reducer.is_suspended

    def reduce(self, place: Place, for_step: bool, combined: Vote | None) -> None:
        """Reduces the gradients if that is due on any rank. See ``Synchronizer.reduce_once``."""
        if self.has_missed_pass:  # the other ranks may have clipped the result since
            self.reducer.mark_local()
        if self.synchronizer.reduce_once(place, for_step, combined):
            self._is_weight_late = False

    def reduce_in_call(self, place: Place, for_step: bool) -> None:
        """Blocks until all ranks have ended their passes and reached ``place``."""
        self.synchronizer.track_parameters()  # as a pass does, so that all ranks find new layers
        if self.synchronizer.new_ids:
            self.statistics.search(self.synchronizer.new_ids)
            self.synchronizer.new_ids.clear()
        rounds.reduce_in_call(self, place, for_step)
        if place >= Place.SCALER:  # the gradients are being applied
            self.count = 0
            self.reducer.feedback.after_use()
        if self._is_weight_late:
            raise UsageError(
                f"set_weight() was called on rank {runtime.rank()} after backward() had averaged "
                "the gradients. With wrap_optimizer, call it before the step's first backward pass"
            )
        if (check := self.first_step_check) is not None:
            self.first_step_check = None
            check()

    def discard_gradients(self) -> None:
        """Frees the gradients, of which only some are reduced, and undoes their effects."""
        self.synchronizer.discard_step()
        self.discard_step()
        self.reducer.feedback.after_discard(on_all_ranks=True)
        for parameter in *self.reducer.parameters, *self.extra.without_optimizer():
            parameter.grad = None

    # --- the script's calls ----------------------------------------------------------------------

    def restart(self) -> None:
        """Counts the passes from 0 again, because the script has cleared the gradients."""
        self.empty.clear()
        self.count = 0
        self._is_weight_late = False

    def discard_step(self) -> None:
        """Forgets the passes of a step that has failed."""
        self.restart()
        self.extra.discard()
        self.has_missed_pass = False

    def after_new_weight(self) -> None:
        """Records that the script has changed the rank's weight."""
        self._is_weight_late |= self.reducer.is_reduced and self.count > 0

    @contextmanager
    def freed_gradients(self) -> Iterator[list[int]]:
        """Returns a context that lists the gradients that its passes compute and then free."""
        outer, self._freed = self._freed, []
        try:
            yield self._freed
        finally:
            self._freed = outer


def all_passes() -> list[BackwardPasses]:
    """Returns the passes of all optimizers of this process."""
    alive = (each() for each in _threads.keyrefs())  # a copy, because another thread may add one
    return [each for each in alive if each is not None]


def _of_thread(thread: int) -> list[BackwardPasses]:
    return [each for each in all_passes() if _threads.get(each) == thread]


def _begin_nested(candidates: list[_Call]) -> None:
    for outer in candidates:
        outer.has_nested = True
        for each in outer.reached:
            each.on_nested_pass()


def _end(reached: list[BackwardPasses]) -> None:
    rounds.reduce_after_pass([each for each in reached if each.after_pass()])


def wait_for_gpu_hooks() -> None:
    """Waits for autograd's GPU threads: the engine raises a CPU node's error without doing so."""
    candidates = _of_thread(threading.get_ident())
    for device in {p.device for each in candidates for p in each.reducer.parameters if p.is_cuda}:
        with suppress(RuntimeError):  # the device has failed
            leaf = torch.empty(0, device=device, requires_grad=True)
            torch.autograd.grad(leaf, leaf, leaf.detach())  # a thread runs one node at a time


@contextmanager
def reporting_late_error(error: Exception) -> Iterator[None]:
    """Returns a context that prints the error of a pass if the other ranks keep it waiting."""
    text = "".join(traceback.format_exception(error))
    message = f"hora: backward() will raise this error once all ranks have ended the pass:\n{text}"
    timer = threading.Timer(_REPORT_AFTER_S, sys.stderr.write, [message])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def abandon_pass() -> None:
    """Ends this thread's failed pass without a reduction. All ranks must do so."""
    for each in _of_thread(threading.get_ident()):
        each.after_pass()


def _end_after_error(reached: list[BackwardPasses], error: Exception) -> None:
    """Reduces what a failed pass has computed, because the script may catch the exception."""
    if isinstance(error, torch.cuda.OutOfMemoryError):
        for each in list(_threads):
            each.reducer.shortage.has_failed_pass = True
    # The other ranks may be waiting inside the pass, for example in SyncBatchNorm.
    with reporting_late_error(error):
        wait_for_gpu_hooks()
        with suppress(HoraError, torch.cuda.OutOfMemoryError):  # the script gets the first error
            _end(reached)


def _record_empty_passes(
    candidates: list[BackwardPasses], reached: list[BackwardPasses], losses: Sequence[Any]
) -> None:
    process_sets = {each.synchronizer.set_id for each in reached}
    has_constant_loss = not reached and is_constant(losses)
    for each in candidates:
        if each.synchronizer.set_id not in process_sets:
            each.after_empty_pass(has_constant_loss)
        if each.empty.follows_constant:
            each.empty.copy_gradients(each.reducer, each.extra)
