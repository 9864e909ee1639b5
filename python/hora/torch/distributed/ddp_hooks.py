"""A DistributedDataParallel communication hook that compresses gradients with a codec."""

# No "from __future__ import annotations": DDP checks its hook's annotations and rejects strings.

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Literal

import torch
from torch._C._distributed_c10d import GradBucket
from torch.nn.parallel import DistributedDataParallel

from hora import _core
from hora.codecs import Codec, CodecsByName
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.torch.distributed.collectives import backend_of
from hora.torch.operations.auto_codec import measure_codecs
from hora.torch.operations.codec_policy import CodecPolicy, LossScale, scale_residuals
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
    register_codecs(model, codec, scaler, clears_after_overflow=False)


def register_codecs(
    model: DistributedDataParallel,
    codec: Codec | Mapping[str, Codec | None] | Literal["auto"],
    scaler: torch.amp.GradScaler | None,
    clears_after_overflow: bool,
) -> None:
    """Implements ``compress_gradients``.

    ``clears_after_overflow`` is for a program whose scaler is unknown. A scaler lowers its scale
    after an overflow, which would leave the residuals too large.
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
    named = dict(model.module.named_parameters())
    if isinstance(codec, Mapping):
        by_name = CodecsByName(codec, named)
        chosen = {parameter: by_name.of(name) for name, parameter in named.items()}
    else:
        single = fastest_codec_of(group) if codec == "auto" else codec
        chosen = dict.fromkeys(named.values(), single)
    codecs = {parameter: (name, chosen[parameter]) for name, parameter in named.items()}
    state = _HookState(group, codecs, scaler, clears_after_overflow)
    model.register_comm_hook(state, _compression_hook)


def fastest_codec_of(group: Any) -> Codec | None:
    """Returns the fastest codec for hora's ``group``, or None for no compression. Collective."""
    return None if group.is_on_one_host else measure_codecs(group.number, logs=group.rank() == 0)


class _HookState:
    """The state of the hook, which DDP calls for one bucket at a time.

    The group's engine holds the residuals. An elastic group gets a new engine after a failure, so a
    loaded state is passed to the engine only at the next backward pass.
    """

    def __init__(
        self,
        group: Any,
        codecs: Mapping[torch.Tensor, tuple[str, Codec | None]],
        scaler: torch.amp.GradScaler | None,
        clears_after_overflow: bool,
    ) -> None:
        self.group = group
        self.policies: dict[torch.Tensor, tuple[str, CodecPolicy]] = {}  # (operation name, policy)
        self._clears_after_overflow = clears_after_overflow
        self._sums: list[torch.Tensor] = []  # of the last pass's buckets, to detect an overflow
        self._codecs = codecs  # (parameter name, codec)
        self._scaler = scaler
        self._scale: LossScale | None = None
        self._prefix = f"model.{next(group.models)}."
        self._sent: Counter[str] = Counter()
        self._engine: int | None = None  # the group ID that the policies refer to
        self._loaded: list[tuple[str, int, torch.Tensor]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # DDP pickles this state, but its copy has no hook

    def _follow_scale(self) -> None:
        if self._scale is not None:
            self._scale.update()
        if self._sums and not torch.stack(self._sums).isfinite().all():
            scale_residuals(self.group.number, self._prefix, 0.0)
        self._sums.clear()

    def finish_bucket(self, done: torch.futures.Future[list[torch.Tensor]]) -> torch.Tensor:
        """Returns the reduced bucket."""
        buffer = done.value()[0]
        if self._clears_after_overflow and not buffer.is_sparse:
            self._sums.append(buffer.sum(dtype=torch.float32))
        return buffer

    def start_backward(self) -> None:
        """Prepares the policies and the residuals for the first bucket of a backward pass."""
        if self._engine == self.group.number:
            self._follow_scale()
            return
        self._sums.clear()  # they belong to a step that has failed
        self._engine = self.group.number
        plain = Options(_core.ALLREDUCE, reduce_op=ReduceOp.AVERAGE, process_set=self._engine)
        for parameter, (name, codec) in self._codecs.items():
            self.policies[parameter] = self._prefix + name, CodecPolicy(plain, codec, self._sent)
        if self._scaler is not None:
            self._scale = LossScale(self._scaler, self._engine, self._prefix)
        stale = [(name, index, torch.zeros_like(item)) for name, index, item in self._residuals()]
        for name, index, residual in stale + self._loaded:
            _core.set_compression_errors(self._engine, name, index, residual.numpy())
        self._loaded = []

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals and its counts of warm-up gradients."""
        if self._engine != self.group.number:
            return {"sent": dict(self._sent), "residuals": self._loaded}
        self._follow_scale()
        return {"sent": dict(self._sent), "residuals": list(self._residuals())}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a result of ``state_dict``."""
        self._sent = Counter(state["sent"])
        self._engine, self._loaded = None, list(state["residuals"])

    def clear_residuals(self) -> None:
        """Discards the residuals."""
        self._engine, self._loaded = None, []

    def _residuals(self) -> Iterator[tuple[str, int, torch.Tensor]]:
        for name, index, values in _core.compression_errors(self.group.number, self._prefix):
            if values:
                yield name, index, torch.frombuffer(bytearray(values), dtype=torch.float32)


def _compression_hook(state: _HookState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Reduces each gradient under its own name, which is stable when DDP rebuilds its buckets."""
    if bucket.index() == 0:
        state.start_backward()
    group, buffer = state.group, bucket.buffer()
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
