"""Applies ``horarun --compress`` to the DDP models of an unedited program."""

from __future__ import annotations

import weakref
from typing import Any

from hora.codecs import Int8
from hora.errors import UsageError
from hora.membership import detect
from hora.torch.distributed.collectives import backend_of
from hora.torch.distributed.ddp_hooks import fastest_codec_of, register_codecs
from hora.torch.operations.default_codec import default_codec, dtype_obstacle, report_compression

# Whether hora has registered its hook, for each model that has been decided.
_decided: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
_SUBJECT = "a DistributedDataParallel model"


def compress_by_default(model: Any, obstacle: str = "") -> None:
    """Registers the codec of ``HORA_COMPRESS`` unless there is an obstacle. Decides only once.

    With ``auto``, the first call is a collective of the model's group.
    """
    if model in _decided or (codec := default_codec()) is None:
        return
    _decided[model] = False
    if obstacle := obstacle or _find_obstacle(model):
        codec = None
    elif codec == "auto" and detect.is_elastic():
        codec, obstacle = Int8(), "a replacement rank could not repeat the measurement"
    elif codec == "auto":
        codec = fastest_codec_of(backend_of(model.process_group))
        obstacle = "" if codec else "no codec is faster on this network"
    if codec is not None:
        register_codecs(model, codec, scaler=None, clears_after_overflow=True)
        _decided[model] = True
    if model.process_group.rank() == 0:
        report_compression(_SUBJECT, codec, obstacle)


def compress_before_join(model: Any, divides_by_initial_size: bool) -> None:
    """Prepares for ``model.join()``. Raises ``UsageError`` if the hook would change the average."""
    option = "join(divide_by_initial_world_size=False)"
    compress_by_default(model, "" if divides_by_initial_size else f"it uses {option}")
    if _decided.get(model) and not divides_by_initial_size:
        raise UsageError(
            f"{option} cannot follow a step with compressed gradients, because a communication "
            "hook always divides by the initial size. Remove that option or --compress"
        )


def _find_obstacle(model: Any) -> str:
    """Returns why the model cannot use a codec, or ""."""
    group = backend_of(model.process_group)
    if model._get_ddp_logging_data().get("comm_hook"):
        return "it has its own communication hook"
    if group is None or model.device_type not in group._spec.devices:
        return "hora does not serve its process group. For Gloo, add --replace-gloo"
    if model._use_python_reducer or model._delay_all_reduce_all_params:
        return "it does not use DDP's reducer"
    if group.is_on_one_host and not group.is_resizable:
        return "its ranks are on one host"
    return dtype_obstacle(model.parameters())
