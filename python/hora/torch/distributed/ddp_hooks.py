"""A DistributedDataParallel communication hook that compresses gradients with a codec."""

# No "from __future__ import annotations": DDP checks its hook's annotations and rejects strings.

from collections.abc import Mapping
from typing import Literal, NamedTuple

import torch
from torch._C._distributed_c10d import GradBucket
from torch.nn.parallel import DistributedDataParallel

from hora import _core
from hora.codecs import Codec, CodecsByName
from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.torch.distributed.process_group import HoraProcessGroup
from hora.torch.operations.auto_codec import fastest_codec
from hora.torch.operations.codec_policy import CodecPolicy, LossScale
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
    group = model.process_group
    if not isinstance(group, HoraProcessGroup):
        raise UsageError(
            f"codecs need a model on hora's process group, not on {type(group).__name__}. Call "
            'init_process_group("hora")'
        )
    plain = Options(_core.ALLREDUCE, reduce_op=ReduceOp.AVERAGE, process_set=group.number)
    named = dict(model.module.named_parameters())
    if isinstance(codec, Mapping):
        by_name = CodecsByName(codec, named)
        chosen = {parameter: by_name.of(name) for name, parameter in named.items()}
    else:
        chosen = dict.fromkeys(named.values(), fastest_codec(plain) if codec == "auto" else codec)
    prefix = f"model.{next(group.models)}."
    policies = {p: (f"{prefix}{name}", CodecPolicy(plain, chosen[p])) for name, p in named.items()}
    scale = None if scaler is None else LossScale(scaler, group.number, prefix)
    model.register_comm_hook(_HookState(group, policies, scale), _compression_hook)


class _HookState(NamedTuple):
    """The state of the hook, which DDP calls for one bucket at a time."""

    group: HoraProcessGroup
    policies: dict[torch.Tensor, tuple[str, CodecPolicy]]  # parameter -> (operation name, policy)
    scale: LossScale | None


def _compression_hook(state: _HookState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Reduces each gradient under its own name, which is stable when DDP rebuilds its buckets."""
    if state.scale is not None and bucket.index() == 0:
        state.scale.update()
    group, buffer = state.group, bucket.buffer()
    if buffer.is_sparse or bucket.parameters()[0].is_complex():  # no codec supports these
        work = group.allreduce([buffer.div_(group.size())])
    else:
        parts = []
        for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            name, policy = state.policies[parameter]
            parts.append((name, [gradient], policy.options_for(name, [gradient])))
        work = group.reduce_parts(parts, [buffer])
    future: torch.futures.Future[torch.Tensor] = work.get_future().then(
        lambda done: done.value()[0]
    )
    return future
