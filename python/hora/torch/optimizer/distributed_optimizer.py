"""An optimizer that steps with the gradients of all ranks.

``DistributedOptimizer`` holds the optimizer that it is given and behaves as one: learning-rate
schedulers accept it, ``state`` and ``param_groups`` are the wrapped optimizer's own objects, and
it can be pickled and copied. Clipping, and anything else that looks at the reduced gradients
before the step:

    loss.backward()
    optimizer.synchronize()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    with optimizer.skip_synchronize():
        optimizer.step()
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import torch

from hora.errors import UsageError
from hora.ops import SequenceCounter, ReduceOp
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.compression import Compression
from hora.torch.operations.auto_codec import fastest_codec
from hora.torch.operations.validation import resolve_op
from hora.torch.optimizer.chosen_strategy import chosen_strategy
from hora.torch.optimizer.exchanged_parameters import exchange_parameters
from hora.torch.optimizer.optimizer_settings import OptimizerSettings, checked_passes
from hora.torch.optimizer.parameter_names import default_names, given_names, parameters_of
from hora.torch.optimizer.reducer.bucket_views import place_gradients
from hora.torch.optimizer.reducer.encoding import Compressing
from hora.torch.optimizer.reducer.error_feedback import CompressionErrors
from hora.torch.optimizer.reducer.groups import Groups, chosen_groups, group_indices
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.weighted_average import agreed_loss
from hora.torch.optimizer.strategy import Strategy
from hora.torch.optimizer.timed_finish import finish_gradients
from hora.torch.optimizer.verify_parameters import ended_if_lost, refuse_others
from hora.torch.optimizer.wrapped_optimizer import WrappedOptimizer

__all__ = ["DistributedOptimizer"]

# Numbers the optimizers of this process, for each process set in the order in which the script
# makes them, the same on all its ranks, so that two optimizers (of a GAN, say) may have parameters
# of the same name.
_made = SequenceCounter()
_stepping = SequenceCounter()  # … and in the order in which they first step


class DistributedOptimizer(WrappedOptimizer):
    """Wraps an optimizer so that ``step`` uses gradients reduced over all ranks.

    Args:
        optimizer: any optimizer; its state is kept.
        named_parameters: (name, parameter) pairs, such as ``model.named_parameters()``; they must
            name every parameter of the optimizer, and appear in error messages. Without them,
            parameters are called by group and position. The names must agree on all ranks.
        compression: ``Compression.fp16`` or ``bf16`` halve what travels; ``.grad`` keeps its dtype.
            Codecs such as ``hvd.Int8()`` and ``hvd.TopK(share=0.01)`` are for slow networks. A dict
            has codecs, or None, by regular expression: the first that is found in a name decides.
            "auto" finds out in the first step whether a codec saves time between the hosts.
        backward_passes_per_step: gradients are accumulated locally (summed, not divided) over so
            many backward passes before they are reduced.
        op: Average (default), Sum, Min, Max or Product; Adasum combines the ranks' updates instead
            of their gradients: see ``hora.torch.optimizer.adasum``.
        gradient_predivide_factor: splits the division of Average: gradients are divided by it
            before the sum and by size / factor after it, against overflow in 16-bit sums.
        num_groups: the old word for ``groups``.
        groups: reduce gradients in groups, each as one operation that starts when its last gradient
            is there: a number of groups of neighbours, or lists of parameters (others go alone).
        sparse_as_dense: reduce sparse gradients as dense ones, instead of gathering their rows.
        process_set: the ranks that train together; elsewhere ``step`` is the wrapped optimizer's.
        gradient_as_bucket_view: gradients lie in memory that all ranks of the set see, and are
            reduced there without a copy; the memory stays for as long as the optimizer does.
            Making the optimizer is then collective. Gradients on a GPU stay where they are.
        step_in_backward: steps on parts of the parameters while the backward pass still runs, and
            frees their gradients: see ``hora.torch.optimizer.in_backward``.
        overlap: whether another thread reduces gradients during the backward pass (True) or this
            one does when ``step`` or ``synchronize`` is called; by default, the former where there
            are more cores than ranks and their threads. Ranks may differ.
        algorithm: what ranks combine, when and with whom: a ``Strategy``, such as ``LocalSGD(…)``,
            ``Gossip(…)`` or one of the script's own; by default ``AllReduce()``.
        pruned: a model. What the masks of torch.nn.utils.prune leave out of its parameters is not
            sent, whenever they come; ranks must have the same masks.

    Every rank must take part in every step; the first one finds out whether all ranks mean the same
    parameters by the same names. What the script exchanges, adds or removes in ``param_groups``, on
    every rank alike, is followed from the next step on. A parameter that requires grad but got none
    on this rank contributes zeros and has a gradient afterwards, as another rank may have used it;
    so a weight decay touches it, as in Horovod. ``step`` with a closure reduces the gradients after
    each call of the closure and averages the loss that it returns, because optimizers such as LBFGS
    decide by the loss, and all ranks must decide alike. Not thread-safe, as any optimizer.

    Gradients on a GPU are submitted in the order of the stream that computed them, and ``step`` and
    ``synchronize`` make the current stream wait for them, not the host.
    """

    _settings: OptimizerSettings
    _chosen: Strategy  # as it was described; what works is a copy:
    _strategy: Strategy
    _reducer: GradientReducer
    _is_member: bool
    _synchronizes: bool
    _was_synchronized: bool  # by the script, since the last step
    _compared_in: int  # the group where all ranks had the same parameters, by _stepping.forgotten

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
        compression: Compressing = Compression.none,
        backward_passes_per_step: int = 1,
        op: int = ReduceOp.AVERAGE,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: Groups = None,
        sparse_as_dense: bool = False,
        process_set: ProcessSet = global_process_set,
        *,
        gradient_as_bucket_view: bool = False,
        step_in_backward: bool = False,
        overlap: bool | None = None,
        algorithm: Strategy | None = None,
        pruned: torch.nn.Module | None = None,
    ) -> None:
        op = resolve_op(op)
        strategy = self._chosen_strategy(op, step_in_backward, algorithm)
        self._hold(optimizer)
        parameters = parameters_of(optimizer)
        settings = OptimizerSettings(
            compression,
            backward_passes_per_step,
            op,
            gradient_predivide_factor,
            group_indices(chosen_groups(groups, num_groups), parameters),
            sparse_as_dense,
            process_set,
            gradient_as_bucket_view,
            overlap,
            pruned,
        )
        if named_parameters is None:
            names = default_names(optimizer)
        else:
            names = given_names(parameters, named_parameters)
        self._build(names, settings, strategy)
        self._reducer.name_now()
        self._reducer.place()

    def _chosen_strategy(
        self, op: int, step_in_backward: bool = False, algorithm: Strategy | None = None
    ) -> Strategy:
        return chosen_strategy(op, step_in_backward, algorithm)

    def _build(self, names: list[str], settings: OptimizerSettings, strategy: Strategy) -> None:
        self._settings = settings
        self._chosen = strategy
        self._strategy = copy.copy(strategy)
        self._synchronizes = True
        self._was_synchronized = False
        self._compared_in = -1
        members = settings.process_set
        terms, forms = settings.terms(), settings.forms(names)
        self._is_member = terms.process_set == 0 or members.included()
        listens = type(strategy).grad_ready is not Strategy.grad_ready
        self._reducer = GradientReducer(
            lambda: f"DistributedOptimizer.{_made.next(terms.process_set)}.",
            terms,
            forms,
            CompressionErrors(members, forms.sent),
            checked_passes(settings.passes),
            active=self._is_member and (strategy.reduces_gradients or listens),
            overlaps=settings.overlap,
            place=partial(place_gradients, process_set=members) if settings.views else None,
            listener=self._strategy.grad_ready if listens else None,
        )
        # A rank that never looks up a row has no gradient that would tell that it is sparse.
        sparse_dim = int(isinstance(self._inner, torch.optim.SparseAdam))
        for name, parameter in zip(names, parameters_of(self._inner), strict=True):
            self._reducer.add(name, parameter, sparse_dim)
        self._reducer.group(settings.groups)
        self._strategy.attach(self._inner, self._reducer, settings)
        self._reducer.watch()

    @property
    def compression(self) -> Compressing:
        """How gradients travel; of "auto", what it was found to be in the first step."""
        asked = self._settings.compression
        return self._reducer.codec if asked == "auto" else asked

    @property
    def backward_passes_per_step(self) -> int:
        """How many backward passes make a gradient."""
        return self._settings.passes

    @property
    def op(self) -> int:
        """How gradients are reduced."""
        return self._settings.op

    @property
    def gradient_predivide_factor(self) -> float:
        """Of the division of Average, what is done before the sum."""
        return self._settings.predivide

    @property
    def sparse_as_dense(self) -> bool:
        """Whether sparse gradients travel as dense ones."""
        return self._settings.sparse_as_dense

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that train together."""
        return self._settings.process_set

    @property
    def _parameter_names(self) -> dict[torch.Tensor, str]:
        """Names by parameter, under Horovod's name for them."""
        return dict(zip(parameters_of(self._inner), self._names(), strict=True))

    def _names(self) -> list[str]:
        """Of the wrapped optimizer's parameters, in their order there."""
        self._follow()
        names = self._reducer.names_by_parameter
        return [names[parameter] for parameter in parameters_of(self._inner)]

    @property
    def _step_supports_amp_scaling(self) -> bool:
        # Fused optimizers take GradScaler's scale and inf check as attributes; set on this object,
        # the wrapped one would never see them. So GradScaler unscales the reduced gradients itself.
        # Where they are each rank's own, every rank has to step, and is told here what was found.
        self._need_gradients("GradScaler")  # which asks for this before it steps
        if self._strategy.reduces_gradients:
            self._reducer.errors.follow_scaler()
        return not self._strategy.reduces_gradients

    def _before_gradients_are_read(self) -> None:
        # Whoever asks for the parameters between backward() and step() is after the gradients
        # (GradScaler to unscale them, a loop to clip them), so those are waited for first.
        reducer = self._attributes.get("_reducer")
        if reducer is not None and reducer.pending and not self._strategy.frees_gradients:
            self._finish()

    def _finish(self) -> None:
        """Blocks until the gradients are those of all ranks, which mean the same by their names."""
        self._follow()
        reducer = self._reducer
        is_new = self._compared_in != _stepping.reset_count and not reducer.is_reduced
        is_first = is_new and self._is_member and self.process_set.size() != 1
        if is_first:
            self._compared_in = _stepping.reset_count
            name = f"DistributedOptimizer.{_stepping.next(self._settings.terms().process_set)}"
            parameters = reducer.named_parameters(), reducer.parameters_of_all()
            with ended_if_lost(reducer):
                refuse_others(name, *parameters, self.process_set)
        finish_gradients(reducer, self._settings.op)
        if is_first and self._settings.compression == "auto":  # nothing is under way
            reducer.use(fastest_codec(self._settings.terms()))

    def _follow(self) -> None:
        """Takes in what the script has exchanged, added or removed inside the wrapped optimizer."""
        places, new = exchange_parameters(self._reducer, self._inner)
        if places:
            self._strategy.parameters_exchanged(places)
        if new:
            self._add([f"added.{len(self._reducer.names) + i}" for i in range(len(new))], new)

    def _add(self, names: Sequence[str], parameters: Sequence[torch.Tensor]) -> None:
        before = len(self._reducer.names)
        for name, parameter in zip(names, parameters, strict=True):
            self._reducer.add(name, parameter)
        self._strategy.parameters_added(range(before, before + len(names)))
        self._reducer.watch()

    def _need_gradients(self, what: str) -> None:
        if self._strategy.frees_gradients:
            raise UsageError(
                f"{what} needs all gradients between backward() and step(), but with "
                f"{self._strategy.frees_gradients} they have been used and freed by then: leave "
                "that option out"
            )

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds parameters, on every rank alike; they are called by group and position."""
        self._follow()
        before = len(parameters_of(self._inner))
        self._inner.add_param_group(param_group)
        names = default_names(self._inner)[before:]
        taken = set(self._reducer.names)
        names = [f"added.{name}" if name in taken else name for name in names]
        self._add(names, parameters_of(self._inner)[before:])

    # --- the training loop -------------------------------------------------------------------

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clears the gradients. Raises ``UsageError`` while they are being reduced."""
        if self._reducer.pending:
            if self._reducer.is_shared:
                raise UsageError(
                    "zero_grad() was called while gradients wait to be reduced, because their "
                    "parameters belong to two distributed optimizers, and every backward pass is "
                    "for both: make one optimizer with both kinds of settings (parameter groups)"
                )
            raise UsageError(
                "zero_grad() was called after backward() but before step() or synchronize(), while "
                "the gradients are being reduced over the ranks; call synchronize() first. After "
                "an exception in backward() or in a closure call synchronize() alone: step() would "
                "apply gradients that are only half computed. In a GAN, freeze the other network's "
                "parameters (requires_grad_(False)) meanwhile"
            )
        self._follow()
        self._reducer.watch()
        self._inner.zero_grad(set_to_none=set_to_none)

    def synchronize(self) -> None:
        """Blocks until the gradients of all ranks are reduced into ``.grad``."""
        self._need_gradients("synchronize()")
        self._finish()
        self._was_synchronized = True

    def skip_synchronize(self) -> AbstractContextManager[None]:
        """Within it, ``step`` takes the gradients as they are; for after ``synchronize()``."""
        self._need_gradients("skip_synchronize()")
        return self._skipping()

    @contextmanager
    def _skipping(self) -> Iterator[None]:
        self._synchronizes = False
        try:
            yield
        finally:
            self._synchronizes = True

    def no_sync(self) -> AbstractContextManager[None]:
        """Within it, backward passes add to this rank's gradients and send nothing.

        The next backward pass outside, or ``step()``, reduces the sum, as with DDP's ``no_sync``.
        """
        return self._reducer.accumulating_only()

    def step(self, closure: Callable[[], Any] | None = None, *more: Any, **options: Any) -> Any:
        """Lets the wrapped optimizer step, with what all ranks have learnt.

        ``more`` and ``options`` are the wrapped optimizer's own.
        """
        if closure is not None:
            self._need_gradients("step(closure)")
        if more or options:
            self._need_gradients(f"step({', '.join([*map(repr, more), *options])})")
        step = partial(self._step_alone, more, options)
        if not self._strategy.reduces_gradients:
            self._unscale()  # before ranks combine what has a scale of its own on each
            if closure is None or not self._strategy.takes_gradients:
                return self._step_together(step, closure)
            loss = torch.enable_grad()(closure)()
            self._step_together(step, None)
            return loss
        if closure is None:
            self._reduce_for_step()
            return self._step_together(step, None)
        self._before_gradients_are_read()  # some look at them before they call the closure
        try:
            return self._step_together(step, partial(self._reduced, closure))
        finally:
            self._reducer.start_next_step()

    def _reduce_for_step(self) -> None:
        is_settled = self._was_synchronized and self._reducer.is_reduced
        if self._synchronizes:
            self._finish()
        elif self._reducer.pending:
            raise UsageError(
                "step() inside skip_synchronize(), but the gradients are still being reduced: call "
                "optimizer.synchronize() before"
            )
        self._was_synchronized = False
        self._reducer.refuse_overrun()
        if is_settled and self._synchronizes:
            warnings.warn(
                "optimizer.step() called without optimizer.skip_synchronize() context after "
                "optimizer.synchronize(): the gradients are used as they are now; write "
                "'with optimizer.skip_synchronize(): optimizer.step()' to say so",
                stacklevel=3,
            )
        self._reducer.start_next_step()

    def _reduced(self, closure: Callable[[], Any]) -> Any:
        """Calls the closure; the loss and the gradients are then those of all ranks."""
        self._reducer.start_next_step()
        loss = closure()
        if self._synchronizes:
            self._finish()
        return (
            agreed_loss(loss, self._reducer.weight, self.process_set) if self._is_member else loss
        )

    def _step_together(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        if not self._is_member:
            return step(closure)
        steps = self._before_step()
        try:
            result = step(closure) if steps else None
            self._strategy.after_step()
        except BaseException:
            self._strategy.undo_step()
            raise
        return result

    def _before_step(self) -> bool:
        if self._strategy.reduces_gradients:
            return self._strategy.before_step()
        self._follow()
        try:
            steps = self._strategy.before_step()
        finally:
            self._finish()  # the strategy has reduced what it wanted to
        self._reducer.refuse_overrun()
        self._reducer.start_next_step()
        return steps

    def set_weight(self, weight: float) -> None:
        """Lets this rank count so much in the average, Σ wᵢgᵢ / Σ wᵢ, until it is called again.

        ``weight`` is the number of samples or tokens behind the gradient that ``step()`` will find;
        0: none, and the others go on as though this rank were not there. Call it on every rank,
        before the (last) backward pass. What makes no sense, ``step()`` raises on all ranks.
        """
        self._strategy.set_weight(weight)

    def flush(self) -> None:
        """Leaves all ranks with the same parameters, also where a step does not.

        Where gradients travel compressed, the ranks also share out what is yet to be sent of them:
        after it, the ``state_dict`` of one rank is enough for any number of ranks.
        """
        if self._is_member:
            self._follow()
            self._strategy.flush()
            self._reducer.errors.share()

    def fill_in_gradients(self) -> None:
        """Gives parameters that require grad and have none a gradient of zeros."""
        self._reducer.fill_in()

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Changes ``backward_passes_per_step`` from the next backward pass on."""
        self._reducer.set_passes(checked_passes(passes))
        self._settings = self._settings._replace(passes=passes)

    # --- copies ------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """The wrapped optimizer's ``state_dict``, and as "hvd" what the strategy has learnt.

        As "hvd_errors", what compression has yet to send.
        """
        self._follow()
        more = {"hvd": self._strategy.state_dict(), "hvd_errors": self._reducer.errors.state_dict()}
        return super().state_dict() | {name: state for name, state in more.items() if state}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads into the wrapped optimizer and the strategy."""
        self._follow()
        super().load_state_dict(state_dict)
        if "hvd" in state_dict:
            self._strategy.load_state_dict(state_dict["hvd"])
        elif self._strategy.state_dict():
            self._strategy.begin_anew(self._chosen, self._settings)
        self._reducer.errors.load_state_dict(state_dict.get("hvd_errors", {}))

    def __getstate__(self) -> dict[str, Any]:
        return {
            "optimizer": self._inner,
            "names": self._names(),
            "settings": tuple(self._settings),
            "strategy": self._chosen,
            "learnt": self._strategy.state_dict(),
            "errors": self._reducer.errors.state_dict(),
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Hooks are made anew. The copy numbers itself when it first reduces, so that copies which
        # never do (a checkpoint that only rank 0 makes) leave the numbers in step.
        self._hold(state["optimizer"])
        settings = OptimizerSettings(*state["settings"])
        # Release 0.1 told the strategy by the operator and the class.
        strategy = state.get("strategy") or self._chosen_strategy(settings.op)
        self._build(state["names"], settings, strategy)
        if state.get("learnt"):
            self._strategy.load_state_dict(state["learnt"])
        self._reducer.errors.load_state_dict(state.get("errors", {}))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._inner!r}, {type(self._strategy).__name__})"
