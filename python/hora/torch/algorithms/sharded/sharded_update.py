"""The strategy that splits the optimizer step among the ranks of a host."""

from __future__ import annotations

import threading
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import optim
from torch.optim.optimizer import _global_optimizer_pre_hooks

from hora import _core
from hora._internal.script_warnings import warn
from hora._internal.stopwatch import stopwatch
from hora.core.ops import ReduceOp, reset_count
from hora.errors import DivergenceWarning, MismatchError, UsageError
from hora.process_sets import is_on_this_host
from hora.torch.algorithms.sharded.frozen_parameters import FrozenParameters
from hora.torch.algorithms.sharded.host_group import HostGroup
from hora.torch.algorithms.sharded.mapped_checkpoints import copy_from_mapped_checkpoints
from hora.torch.algorithms.sharded.retired_storages import release_retired_storages
from hora.torch.algorithms.sharded.shard_layout import Piece, ShardLayout
from hora.torch.algorithms.sharded.shared_state import SharedState, State, has_other_values
from hora.torch.algorithms.sharded.shared_tensor import (
    HostMemory,
    release_exited_children,
    trim_heap,
)
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.checksums import checksum
from hora.torch.optimizer.aliases import find_overlap, state_tensors
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.parameter_names import distinct_parameters, parameters_of
from hora.torch.optimizer.partial_step import (
    SplitCheck,
    global_state,
    is_compiling,
    step_on,
    step_on_all,
)
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.replica_check import allreduce_max
from hora.torch.optimizer.strategy import Strategy
from hora.torch_patches.dynamo import never_compile

__all__ = ["ShardedUpdate"]

_DIGEST_MASK = (1 << 24) - 1  # the sum of the squares of all ranks' digests fits into 64 bits


class ShardedUpdate(Strategy):
    """Splits the optimizer's step and state among the ranks of each host.

    Each rank averages one share of the gradients, and updates that share of the parameters while it
    is in the cache. The results match ``AllReduce()`` up to rounding, and are identical on all
    ranks. Parameters must be on the CPU.

    The element-wise optimizers of ``torch.optim`` are sharded by slices, and Adafactor and Muon by
    whole parameters. Any other class, and a patched or compiled step, falls back to ``AllReduce()``
    with a warning, unless the optimizer is wrapped with ``independent_parameters=True``. Parameters
    with sparse gradients are updated on every rank.

    A host stores one copy of the parameters and of ``optimizer.state``. Each rank sees it through a
    copy-on-write mapping, so the script can read and change these tensors as usual.
    ``state_dict()`` is complete and needs no communication, also during a step. While these tensors
    differ between the ranks or overlap in memory, each rank takes the step of ``AllReduce()``.

    On one host, the ranks average the gradients in shared memory, also in ``synchronize()``. With
    several hosts, compression or weights, an allreduce precedes the sharded step.
    """

    reducer: GradientReducer
    reduces_gradients = True
    calls_closure = True
    has_local_state = False

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Validates the parameters. The first step allocates the shared memory."""
        self._check_devices(parameters_of(self.optimizer))
        self._process_set = settings.process_set
        self._op = settings.op
        self._settings = settings
        fallback = "ShardedUpdate falls back to AllReduce()"
        self._check = SplitCheck(self.optimizer, settings, fallback, moves_state=True)
        self.updates_parameters = self._check.accepts_class()
        self._may_reduce = self._op in (ReduceOp.AVERAGE, ReduceOp.SUM) and not (
            settings.is_compressed or settings.views or settings.overlap
        )
        if self.updates_parameters:  # a wrapper may not support the hooks
            self._state = SharedState(self.optimizer)
            self.reducer.set_gradient_callback(self._move_gradient)
        self._layout: ShardLayout | None = None
        self._replaced: list[HostMemory] = []  # of earlier layouts, until the next update
        self._frozen = FrozenParameters()
        self._steps = 0  # with the current layout
        self._reset_count = -1
        self._is_deferred = False  # the gradients of this step are still local
        self._step_thread = self._backward_thread = threading.get_ident()
        if self.updates_parameters and _core.is_initialized() and self._reduces_in_update():
            self.reducer.overlaps = False

    def defer_reduction(self, is_allowed: bool) -> bool:
        """Returns whether the ranks reduce in shared memory: in the update if possible, or now."""
        self._is_deferred = False
        if not (self._is_sharded() and self._is_one_host()):
            return False
        is_plain = self._may_reduce and not stopwatch.is_running
        is_plain = is_plain and self.reducer.has_plain_gradients()
        is_plain = is_plain and len(self._sharded_parameters()) == len(self.replica_tensors())
        is_allowed &= not _has_step_pre_hooks(self.optimizer) and self._check.accepts_step()
        plain, objections = self._sum(is_plain, not is_allowed)
        if plain != self._process_set.size():
            return False
        if objections:
            with self._accessing_shared_memory():
                self._reduce(self._begin(reduces=True, updates=False)[0])
        self._is_deferred = not objections
        return True

    def is_interrupted(self) -> bool:
        """Returns whether the caller is another thread."""
        is_other_thread = threading.get_ident() not in (self._step_thread, self._backward_thread)
        return self.updates_parameters and is_other_thread

    def run_step(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        """Runs the sharded update if it is safe on all ranks, and otherwise the ordinary step."""
        if self._agree_to_shard(closure is not None, is_compiling()):
            return self._run_sharded_step(closure)
        return self._check.run_whole(step, closure)

    @never_compile
    def _agree_to_shard(self, has_closure: bool, is_compiled: bool) -> bool:
        self._step_thread = threading.get_ident()
        if not self._is_sharded():
            return False
        if self._is_deferred and not has_closure:  # all ranks have accepted the step
            return True
        (objections,) = self._sum(not self._check.accepts_step(is_compiled=is_compiled))
        return not objections or self._check.reject("another rank has a patched or compiled step")

    @never_compile
    def _run_sharded_step(self, closure: Callable[[], Any] | None) -> Any:
        """Runs the closure and the update, inside one call of the optimizer's step hooks."""

        def step(_: torch.optim.Optimizer, closure: Callable[[], Any] | None = None) -> Any:
            loss = None if closure is None else torch.enable_grad()(closure)()
            with self._accessing_shared_memory():
                self._update()
            return loss

        self.optimizer._opt_called = True  # type: ignore[attr-defined]  # schedulers check this
        args = () if closure is None else (closure,)
        return optim.Optimizer.profile_hook_step(step)(self.optimizer, *args)

    def discard_step(self) -> None:
        """Forgets that the reduction was left to the update."""
        self._is_deferred = False

    def after_join(self) -> None:
        """Drops a layout that was made without some of the ranks."""
        if self._layout is not None and self._layout.host.total != self._process_set.size():
            self._drop_layout()

    def _is_sharded(self) -> bool:
        if not self.updates_parameters or self._process_set.size() == 1:
            return False
        topology = _core.topology()
        return topology.cross_size != topology.size  # otherwise every host has a single rank

    def _is_one_host(self) -> bool:
        ranks = self._process_set.ranks
        return is_on_this_host(ranks[0]) and is_on_this_host(ranks[-1])

    def _reduces_in_update(self) -> bool:
        return self._may_reduce and self._is_one_host()

    def _sharded_parameters(self) -> list[torch.Tensor]:
        """Returns the trainable parameters that have dense gradients and their own memory."""
        named = sorted(self.replica_tensors(), key=lambda pair: pair[0])
        dense = [p for _, p in named if p.grad is None or not p.grad.is_sparse]
        users = Counter(p.data_ptr() for p in dense)
        return [p for p in dense if users[p.data_ptr()] == 1 or not p.data_ptr()]

    def _move_gradient(self, parameter: torch.Tensor) -> None:
        self._backward_thread = threading.get_ident()
        if self._layout is not None and self._layout.gradients is not None:
            self._layout.gradients.move(parameter)

    @contextmanager
    def _accessing_shared_memory(self) -> Iterator[None]:
        try:
            with torch.no_grad():
                yield
        except BaseException:
            self._drop_layout()  # another rank may still be writing this rank's gradients
            raise

    def _reduce(self, layout: ShardLayout) -> None:
        assert layout.gradients is not None
        for batch in layout.batches:
            for share in batch:
                layout.reduce(share, self._divisor(layout))
        self._sum(0)
        layout.gradients.fetch()

    def _divisor(self, layout: ShardLayout) -> int:
        return layout.host.size if self._op == ReduceOp.AVERAGE else 1

    def _update(self) -> None:
        is_deferred, self._is_deferred = self._is_deferred, False
        layout, may_shard = self._begin(reduces=is_deferred, updates=True)
        if may_shard:
            self._update_sharded(layout, is_deferred)
        else:
            if is_deferred:
                self._reduce(layout)
            step_on_all(self.optimizer)  # writes only this rank's copy-on-write mappings
            self._release_memory()

    def _update_sharded(self, layout: ShardLayout, is_deferred: bool) -> None:
        failure: Exception | None = None
        fits = False
        updated: list[tuple[Piece, State]] = []
        try:
            fits, updated = self._update_own_shares(layout, is_deferred)
        except Exception as error:  # the other ranks must not wait for this one
            failure = error
        has_values = any(has_other_values(state) for _, state in updated)
        digest = _digest_of_options(self.optimizer)
        failures, misfits, with_values, total, squares = self._sum(
            failure is not None, not fits, has_values, digest, digest * digest
        )
        if failures:
            raise failure or UsageError(
                "ShardedUpdate: the optimizer's step raised an exception on another rank, so the "
                "parameters are partly updated. See that rank's error"
            )
        if is_deferred and layout.gradients is not None:
            layout.gradients.fetch()
        layout.expose()
        if misfits:
            trim_heap()  # the parameters have left the heap, and the state needs new memory
        if misfits or with_values:
            self._state.exchange(self.optimizer, layout, updated, reallocates=misfits > 0)
        else:
            self._state.expose(self.optimizer)
        if misfits:
            trim_heap()  # the state has left the heap
        self._steps += 1
        if self._steps & (self._steps - 1) == 0:  # in steps 1, 2, 4, 8 and so on
            self._share_frozen_parameters(layout.host)
        self._release_memory()
        if layout.host.total * squares != total * total:  # n Σ x² = (Σ x)² only if all x are equal
            raise MismatchError(
                "ShardedUpdate: the options in param_groups, such as lr, differ between the ranks. "
                "Step schedulers on all ranks. If the optimizer computes options from all of its "
                "parameters, it cannot be sharded: remove independent_parameters=True"
            )

    def _release_memory(self) -> None:
        while self._replaced:
            self._replaced.pop().detach_mappings()
        if release_retired_storages():
            trim_heap()

    def _begin(self, *, reduces: bool, updates: bool) -> tuple[ShardLayout, bool]:
        """Waits until all ranks have the same layout, and may write its shared memory.

        Returns the layout, and whether a sharded update has the result of an ordinary step.
        """
        parameters = self._sharded_parameters()
        release_exited_children()
        layout = self._layout
        is_usable = self._reset_count == reset_count() and not self._state.is_inherited()
        if not (layout and is_usable and layout.matches(parameters) and not layout.memory.children):
            layout = None
        while True:
            if layout is not None and reduces and layout.gradients is not None:
                layout.gradients.stage()
            overlap, own = self._inspect(layout) if layout is not None and updates else ("", 0)
            digest = own & _DIGEST_MASK
            present, stale, overlaps, total, squares = self._sum(
                1, layout is None, bool(overlap), digest, digest * digest
            )
            if layout is not None and not stale and present == layout.host.total:
                break
            layout = self._make_layout(parameters)
        if overlaps:
            reason = overlap or "tensors of the optimizer share memory on another rank"
            return layout, self._check.reject(reason, "Give each of them its own memory")
        return layout, present * squares == total * total or self._have_equal_values(layout, own)

    def _inspect(self, layout: ShardLayout) -> tuple[str, int]:
        """Returns a description of an overlap, and the checksum of the values that may be new."""
        layout.inspect()
        self._state.inspect(self.optimizer)
        names = self.reducer.names_by_parameter
        overlap = describe_overlap(self.optimizer, layout.parameters, names)
        values = [*layout.modified()[0], *self._state.modified(self.optimizer, layout)[0]]
        return overlap, checksum_of(values)

    def _have_equal_values(self, layout: ShardLayout, own: int) -> bool:
        """Returns whether the ranks of each host have equal parameters and state. Collective.

        The checksums of ``_inspect`` also differ if a tensor is private on only some ranks. Such a
        tensor cancels out in the difference to the checksum of the shared values.
        """
        shared = layout.modified()[1] + self._state.modified(self.optimizer, layout)[1]
        change = (own - checksum_of(shared)) % (1 << 32)
        changes = set(layout.host.gather(change.to_bytes(4, "little")))
        if self._sum(len(changes) > 1) == [0]:
            return True
        if not self._settings.check_replicas:  # otherwise DistributedOptimizer warns
            reason = "the parameters or the optimizer state differ between the ranks"
            self._check.reject(reason, "Use AllReduce() if the difference is intended")
        return False

    def _make_layout(self, parameters: list[torch.Tensor]) -> ShardLayout:
        self._check_devices(parameters)
        self._drop_layout()
        self._reset_count = reset_count()
        self._steps = 0
        self._compare_states(parameters)
        copy_from_mapped_checkpoints(parameters)
        host = HostGroup(self._process_set, self._op_name())
        has_other_strides = len(set(host.gather(_digest_of_strides(parameters)))) > 1
        # Overlap may differ between the ranks.
        objections, conflicts = self._sum(not self._reduces_in_update(), has_other_strides)
        if conflicts:
            raise MismatchError(
                "ShardedUpdate: the ranks of a host share their parameters, but have different "
                "memory formats, such as channels_last. Convert the model in the same way on all "
                "ranks, or use AllReduce()"
            )
        self._layout = ShardLayout(
            host,
            parameters,
            splits=self._check.is_elementwise(),
            reduces=not objections,
            is_fused=bool(self.optimizer.defaults.get("fused")),
            keeps_identity=self._settings.independent_parameters,
        )
        return self._layout

    def _drop_layout(self) -> None:
        """Stops writing the shared memory. The script's tensors keep their values."""
        layout, self._layout = self._layout, None
        self._state.forget()
        if layout is not None:
            self._replaced.append(layout.memory)
            if layout.gradients is not None:
                layout.gradients.close()

    def _update_own_shares(
        self, layout: ShardLayout, is_deferred: bool
    ) -> tuple[bool, list[tuple[Piece, State]]]:
        """Returns whether the new state fits the shared memory, and the state of each piece."""
        optimizer = self.optimizer
        sharded = set(layout.parameters)
        replicated = [p for p in distinct_parameters(optimizer) if p not in sharded]
        fits = self._state.covers(layout)
        updated = []
        gradient: torch.Tensor | None  # of one share, averaged
        for batch in layout.batches:
            states = [(each.piece, self._state.state_of(optimizer, each.piece)) for each in batch]
            with ExitStack() as stack:
                work = []
                for share, (piece, state) in zip(batch, states, strict=True):
                    if is_deferred:
                        gradient = layout.reduce(share, self._divisor(layout))
                    elif (gradient := piece.parameter.grad) is not None:
                        gradient = piece.of(gradient)
                    work.append((piece.parameter, layout.open(share, gradient, stack), state))
                if batch is layout.batches[-1]:
                    work += [(p, p, optimizer.state[p]) for p in replicated if p.grad is not None]
                step_on(optimizer, work)
            for piece, state in states:
                fits &= self._state.store(piece, state)
            updated += states
        return fits, updated

    def _share_frozen_parameters(self, host: HostGroup) -> None:
        named = {name: p for p, name in self.reducer.names_by_parameter.items()}
        named.update(self.other_parameters)
        if self._sum(self._frozen.have_changed(named, self._reset_count)) != [0]:
            self._frozen.share(host, named, self._reset_count)
            trim_heap()

    def _compare_states(self, parameters: list[torch.Tensor]) -> None:
        """Warns if the optimizer state differs between ranks, judging by the smallest parameter."""
        state = self.optimizer.state.get(min(parameters, key=torch.numel), {}) if parameters else {}
        digest = sum(checksum(each) for each in state.values() if isinstance(each, torch.Tensor))
        high, low = allreduce_max([digest, -digest], self._process_set, self._op_name())
        if high != -low:
            warn(
                "ShardedUpdate: the ranks have different optimizer states. Call "
                "hvd.broadcast_optimizer_state(optimizer, root_rank) after loading a checkpoint "
                "on one rank, and after join()",
                DivergenceWarning,
            )

    def _check_devices(self, parameters: Sequence[torch.Tensor]) -> None:
        for parameter in parameters:
            if not parameter.is_cpu:
                raise UsageError(
                    f"ShardedUpdate: parameter '{self.reducer.names_by_parameter[parameter]}' is "
                    f"on {parameter.device}, but ranks can share only CPU memory. Use AllReduce(), "
                    'or PyTorch\'s FSDP2 or ZeroRedundancyOptimizer with the backend "hora"'
                )

    def _op_name(self) -> str:
        return f"{self.reducer.prefix}sharded update"

    def _sum(self, *numbers: int) -> list[int]:
        """Returns the sums over the ranks that have not joined. Also a barrier."""
        self.reducer.assign_names()
        tensor = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        # A name that keeps its shape is negotiated from the cache.
        name = f"{self._op_name()}.{len(numbers)}"
        process_set = self._process_set
        return allreduce_(tensor, name=name, op=ReduceOp.SUM, process_set=process_set).tolist()


def describe_overlap(
    optimizer: torch.optim.Optimizer, sharded: list[torch.Tensor], names: Mapping[torch.Tensor, str]
) -> str:
    """Names a sharded tensor and another tensor of the step in the same memory; "" if none.

    An ordinary step updates such memory twice, in the order of the parameters.
    """
    known = set(sharded)
    updated = [p for p in parameters_of(optimizer) if p.grad is not None]
    replicated = [p for p in updated if p not in known]
    gradients = [p.grad for p in updated if p.grad is not None]
    others = replicated + state_tensors(optimizer, replicated) + gradients
    pair = find_overlap(sharded + state_tensors(optimizer, sharded), others)
    if pair is None:
        return ""
    roles = []
    for parameter in sharded + replicated:
        name = f"parameter '{names[parameter]}'"
        roles += [(parameter, name), (parameter.grad, f"the gradient of {name}")]
        state = optimizer.state.get(parameter, {})
        roles += [(value, f"state '{key}' of {name}") for key, value in state.items()]
    first, second, *_ = (role for value, role in roles if value is pair[0] or value is pair[1])
    return f"{first} shares memory with {second}"


def checksum_of(values: Iterable[object]) -> int:
    """Returns the sum, modulo 2**32, of the CRCs of tensors and plain data. Ignores other types."""
    tensors = []
    total = 0
    for value in values:
        if isinstance(value, torch.Tensor):
            if value.layout is torch.strided:
                plain = value if type(value) is torch.Tensor else value.as_subclass(torch.Tensor)
                tensors.append(plain.contiguous())
        elif isinstance(value, (bool, int, float, str)):
            total += zlib.crc32(repr(value).encode())
        elif isinstance(value, (dict, list, tuple)):
            total += checksum_of(value.values() if isinstance(value, dict) else value)
    return (total + _core.checksum(tensors)) % (1 << 32)


def _has_step_pre_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether the script has hooks that could read the gradients before the update."""
    return bool(optimizer._optimizer_step_pre_hooks or _global_optimizer_pre_hooks)


def _digest_of_strides(parameters: list[torch.Tensor]) -> bytes:
    """Returns 4 bytes that depend on the order in which the parameters' elements are stored."""
    orders = [
        sorted((axis for axis in range(p.dim()) if p.size(axis) > 1), key=p.stride)
        for p in parameters
    ]
    return zlib.crc32(repr(orders).encode()).to_bytes(4, "little")


def _digest_of_options(optimizer: torch.optim.Optimizer) -> int:
    """Returns 20 bits that depend on the numbers in ``param_groups`` and in the global state."""
    groups = [
        sorted((key, _numbers_in(group[key])) for key in group.keys() - {"params", "param_names"})
        for group in optimizer.param_groups
    ]
    groups.append(sorted((str(key), _numbers_in(v)) for key, v in global_state(optimizer).items()))
    numbers = sorted([option for option in group if option[1]] for group in groups)
    return zlib.crc32(repr(numbers).encode()) >> 12


def _numbers_in(value: object) -> list[float]:
    """Returns the numbers of an option, such as ``lr`` or ``betas``."""
    if isinstance(value, (tuple, list)):
        return [number for item in value for number in _numbers_in(item)]
    if isinstance(value, (int, float)) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        return [float(value)]
    return []
