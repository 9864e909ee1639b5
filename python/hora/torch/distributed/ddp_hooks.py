"""Codecs for the gradients of DistributedDataParallel."""

# DDP looks at the annotations of its hook, and takes no strings.

from collections.abc import Mapping
from typing import Literal, NamedTuple

import torch
from torch._C._distributed_c10d import GradBucket
from torch.distributed import ReduceOp as TorchOp
from torch.nn.parallel import DistributedDataParallel

from hora import _core
from hora.codecs import Codec, CodecsByName
from hora.errors import UsageError
from hora.torch.distributed.process_group import HoraProcessGroup
from hora.torch.distributed.reductions import reducing
from hora.torch.operations.auto_codec import fastest_codec
from hora.torch.operations.codec_policy import CodecPolicy, LossScale

__all__ = ["compress_gradients"]


def compress_gradients(
    model: DistributedDataParallel,
    codec: Codec | Mapping[str, Codec | None] | Literal["auto"],
    scaler: torch.amp.GradScaler | None = None,
) -> None:
    """Lets the gradients of ``model``, whose process group is hora's, travel between hosts so.

    To be called once, on every rank, before the first backward pass. Codecs may be given by regular
    expressions for the names of ``model.module``'s parameters, and "auto" chooses one, as for
    ``DistributedOptimizer``. Give the ``scaler`` of mixed precision, if there is one: what a codec
    has yet to send follows its scale.
    """
    group = model.process_group
    if not isinstance(group, HoraProcessGroup):
        raise UsageError(
            f"codecs need a model on hora's process group, not on {type(group).__name__}: "
            'init_process_group("hora")'
        )
    plain = reducing(_core.ALLREDUCE, TorchOp.AVG, group.number)
    named = dict(model.module.named_parameters())
    if isinstance(codec, Mapping):
        by_name = CodecsByName(codec, named)
        chosen = {parameter: by_name.of(name) for name, parameter in named.items()}
    else:
        chosen = dict.fromkeys(named.values(), fastest_codec(plain) if codec == "auto" else codec)
    prefix = f"model.{next(group.models)}."
    ways = {one: (f"{prefix}{name}", CodecPolicy(plain, chosen[one])) for name, one in named.items()}
    scale = None if scaler is None else LossScale(scaler, group.number, prefix)
    model.register_comm_hook(_Sending(group, ways, scale), _average)


class _Sending(NamedTuple):
    """What the hook needs to know; DDP calls it for one bucket after the other."""

    group: HoraProcessGroup
    ways: dict[torch.Tensor, tuple[str, CodecPolicy]]  # by parameter
    scale: LossScale | None


def _average(sending: _Sending, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Each gradient travels under its own name, which stays when DDP forms other buckets."""
    if sending.scale is not None and bucket.index() == 0:
        sending.scale.follow()
    group, whole = sending.group, bucket.buffer()
    if whole.is_sparse or bucket.parameters()[0].is_complex():  # no codec takes them
        work = group.allreduce([whole.div_(group.size())])
    else:
        parts = []
        for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            name, coding = sending.ways[parameter]
            parts.append((name, [gradient], coding.terms(name, [gradient])))
        work = group.reduce_parts(parts, [whole])
    future: torch.futures.Future[torch.Tensor] = work.get_future().then(
        lambda done: done.value()[0]
    )
    return future
