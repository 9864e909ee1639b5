"""What Horovod's variables are called here."""

from __future__ import annotations

from collections.abc import Mapping

from hora.config.parsers import (
    Reader,
    log_level,
    output_file,
    seconds,
    stall_abort,
    stall_warning,
    switch,
    whole,
)

__all__ = ["COUNTERPARTS", "WITHOUT_COUNTERPART"]

_SAMPLES = whole(0, 1_000_000)
_ONE_OR_MORE = whole(1, 1_000_000)

# HOROVOD_ + key → (variable, what its value may be).
COUNTERPARTS: Mapping[str, tuple[str, Reader]] = {
    "FUSION_THRESHOLD": ("HORA_FUSION_THRESHOLD_BYTES", whole(0, 1 << 40)),
    "CACHE_CAPACITY": ("HORA_CACHE_CAPACITY", whole(0, 1 << 20)),
    "TIMELINE": ("HORA_TIMELINE", output_file),
    "TIMELINE_MARK_CYCLES": ("HORA_TIMELINE_MARK_CYCLES", switch),
    "STALL_CHECK_TIME_SECONDS": ("HORA_STALL_WARNING_SECONDS", stall_warning),
    "STALL_SHUTDOWN_TIME_SECONDS": ("HORA_STALL_ABORT_SECONDS", stall_abort),
    "LOG_LEVEL": ("HORA_LOG_LEVEL", log_level),
    "AUTOTUNE": ("HORA_AUTOTUNE", switch),
    "AUTOTUNE_LOG": ("HORA_AUTOTUNE_LOG", output_file),
    "AUTOTUNE_WARMUP_SAMPLES": ("HORA_AUTOTUNE_WARMUP_SAMPLES", _SAMPLES),
    "AUTOTUNE_STEPS_PER_SAMPLE": ("HORA_AUTOTUNE_STEPS_PER_SAMPLE", _ONE_OR_MORE),
    "AUTOTUNE_BAYES_OPT_MAX_SAMPLES": ("HORA_AUTOTUNE_MAX_SAMPLES", _ONE_OR_MORE),
    "START_TIMEOUT": ("HORA_START_TIMEOUT_SECONDS", seconds(86400)),
}

# HOROVOD_ + key: what has no meaning here.
WITHOUT_COUNTERPART = frozenset({
    "CYCLE_TIME", "HIERARCHICAL_ALLREDUCE", "HIERARCHICAL_ALLGATHER", "TORUS_ALLREDUCE",
    "NUM_NCCL_STREAMS", "THREAD_AFFINITY", "GLOO_TIMEOUT_SECONDS", "CPU_OPERATIONS", "CONTROLLER",
    "BATCH_D2D_MEMCOPIES", "DISABLE_GROUP_FUSION", "ELASTIC",
})  # fmt: skip
