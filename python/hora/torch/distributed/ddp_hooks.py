"""A DistributedDataParallel communication hook that compresses gradients with a codec."""

# No "from __future__ import annotations": DDP checks its hook's annotations and rejects strings.

import contextlib
import weakref
from collections import Counter
from collections.abc import Mapping
from typing import Any, Literal

import torch
from torch._C._distributed_c10d import GradBucket
from torch.nn.parallel import DistributedDataParallel

from hora import _core
from hora.codecs import Codec, CodecsByName
from hora.core.ops import ReduceOp
from hora.errors import HoraError, UsageError
from hora.torch.distributed.collectives import backend_of
from hora.torch.operations.auto_codec import measure_codecs
from hora.torch.operations.codec_policy import CodecPolicy, LossScale, free_residuals, residuals_of
from hora.torch.operations.residual_guard import ResidualGuard
from hora.torch.operations.submission import Options


def compress_gradients(
    model: DistributedDataParallel,
    codec: Codec | Mapping[str, Codec | None] | Literal["auto"],
    scaler: torch.amp.GradScaler | None = None,
) -> None:
    """Compresses the gradients of a DDP model for the transfer between hosts.

    Call this once on every rank, before the first backward pass.

    Args:
        model: A model whose process group uses the hora backend.
        codec: A codec, ``"auto"`` to select one by measurement, or a mapping from regular
            expressions over the parameter names of ``model.module`` to codecs, as for
            ``DistributedOptimizer``.
        scaler: The mixed-precision scaler, if any, so that the residuals follow its loss scale.
    """
    if (group := backend_of(model.process_group)) is None:
        raise UsageError(
            f"codecs need a model on hora's process group, not on {model.process_group.name()}. "
            'Call init_process_group("hora")'
        )
    if codec == "auto" and getattr(group, "is_in_setup", False):
        raise UsageError(
            'compress_gradients: a replacement rank cannot repeat the measurement for "auto". '
            "Pass a codec in an elastic job"
        )
    selected = codec if codec != "auto" else None
    if codec == "auto" and not group.is_on_one_host:
        selected = measure_codecs(group.number, logs=group.rank() == 0)
    register_codecs(model, selected, group.next_model_number(), scaler=scaler)


def register_codecs(
    model: DistributedDataParallel,
    codec: Codec | Mapping[str, Codec | None] | None,
    number: int,
    *,
    scaler: torch.amp.GradScaler | None = None,
    guard: ResidualGuard | None = None,
) -> None:
    """Registers the hook. ``number`` identifies the model on all ranks of its group."""
    named = dict(model.module.named_parameters())
    codec_of = CodecsByName(codec, named).of if isinstance(codec, Mapping) else lambda _: codec
    codecs = {parameter: (name, codec_of(name)) for name, parameter in named.items()}
    state = _HookState(backend_of(model.process_group), f"model.{number}.", codecs, scaler, guard)
    model.register_comm_hook(state, _compression_hook)


class _HookState:
    """The state of the hook, which DDP calls for one bucket at a time.

    The group's engine holds the residuals. An elastic group gets a new engine after a failure, so a
    loaded state is passed to the engine only at the next backward pass.
    """

    def __init__(
        self,
        group: Any,
        prefix: str,
        codecs: Mapping[torch.Tensor, tuple[str, Codec | None]],
        scaler: torch.amp.GradScaler | None,
        guard: ResidualGuard | None,
    ) -> None:
        self.group = group
        self.policies: dict[torch.Tensor, tuple[str, CodecPolicy]] = {}  # (operation name, policy)
        self._guard = guard
        self._last_bucket = 0  # the index of the last bucket that was sent
        self._codecs = codecs  # (parameter name, codec)
        self._scaler = scaler
        self._scale: LossScale | None = None
        self._prefix = prefix
        self._sent: Counter[str] = Counter()
        self._engine: int | None = None  # the group ID that the policies refer to
        self._loaded: list[tuple[str, int, torch.Tensor]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # DDP pickles this state, but its copy has no hook

    def finish_bucket(self, done: torch.futures.Future[list[torch.Tensor]]) -> torch.Tensor:
        """Returns the reduced bucket."""
        buffer = done.value()[0]
        if self._guard is not None:
            self._guard.observe([buffer])
        return buffer

    def start_bucket(self, index: int) -> None:
        """Prepares the policies and the residuals if the bucket is the first of its backward pass.

        DDP sends the buckets in order, but may skip those of unused parameters, such as bucket 0.
        """
        is_first, self._last_bucket = index <= self._last_bucket, index
        if self._engine != self.group.number:
            self._attach()
        elif not is_first:
            return
        if self._scale is not None:
            self._scale.update()
        if self._guard is not None and self._guard.poll():
            free_residuals(self.group.number, self._prefix)

    def _attach(self) -> None:
        self._engine = self.group.number
        plain = Options(_core.ALLREDUCE, reduce_op=ReduceOp.AVERAGE, process_set=self._engine)
        for parameter, (name, codec) in self._codecs.items():
            self.policies[parameter] = self._prefix + name, CodecPolicy(plain, codec, self._sent)
        if self._scaler is not None:
            self._scale = LossScale(self._scaler, self._engine, self._prefix)
        free_residuals(self._engine, self._prefix)
        for name, index, residual in self._loaded:
            _core.set_compression_errors(self._engine, name, index, residual.numpy())
        self._loaded = []
        # The future of each reduction refers to this object, so none is in flight when it dies.
        weakref.finalize(self, _free_if_connected, self._engine, self._prefix).atexit = False

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals, and the state that decides how they are used."""
        residuals = self._loaded
        if self._engine == self.group.number:
            if self._scale is not None:
                self._scale.update()
            residuals = residuals_of(self.group.number, self._prefix)
        observations = {} if self._guard is None else self._guard.state_dict()
        return {"sent": dict(self._sent), "residuals": residuals, "guard": observations}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a result of ``state_dict``."""
        self._sent = Counter(state["sent"])
        self._engine = None
        self._loaded = list(state["residuals"])
        if self._guard is not None:
            self._guard.load_state_dict(state.get("guard", {}))

    def clear_residuals(self) -> None:
        """Discards the residuals."""
        self._engine = None
        self._loaded = []


def _free_if_connected(group_number: int, prefix: str) -> None:
    with contextlib.suppress(HoraError):  # a destroyed group has freed its residuals
        free_residuals(group_number, prefix)


def _compression_hook(state: _HookState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Reduces each gradient under its own name, which is stable when DDP rebuilds its buckets."""
    state.start_bucket(bucket.index())
    group = state.group
    buffer = bucket.buffer()
    if buffer.is_sparse or bucket.parameters()[0].is_complex():  # no codec supports these
        work = group.allreduce([buffer.div_(group.size())])
    else:
        parts = []
        for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            name, policy = state.policies[parameter]
            parts.append((name, [gradient], policy.options_for(name, [gradient])))
        work = group.reduce_parts(parts, [buffer])
    future: torch.futures.Future[torch.Tensor] = work.get_future().then(state.finish_bucket)
    return future
