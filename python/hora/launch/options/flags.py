"""Horovod's flags in terms of ours: which variable each one sets, and which do nothing here.

Together with ``config_file`` this is all the launcher knows of horovodrun. A flag's destination in
the namespace is the variable it sets, so that collecting the settings needs no second table.
"""

from __future__ import annotations

import argparse
import textwrap
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Any

from hora.config.env_vars import VARIABLES, horovod_parser
from hora.config.parsers import (
    STALL_CHECKS_DISABLED,
    ValueParser,
    number,
    output_file,
    switch,
    int_in_range,
)
from hora.errors import UsageError


@dataclass(frozen=True)
class Setting:
    """Flags whose value becomes the value of ``variable``."""

    flags: tuple[str, ...]
    variable: str
    help: str
    metavar: str = "N"
    read: ValueParser | None = None  # overrides the variable's parser


@dataclass(frozen=True)
class Switch:
    """Flags that turn ``variable`` on and off."""

    on: str
    off: str
    variable: str
    help: str


@dataclass(frozen=True)
class IgnoredFlag:
    """Flags that choose between things hora has only one of; ``values`` are checked all the same.

    ``because`` completes "… has no effect: ".
    """

    flags: tuple[str, ...]
    because: str
    values: Sequence[ValueParser] = field(default_factory=tuple)


TIMES = (
    Setting(("--start-timeout",), "HORA_START_TIMEOUT_SECONDS",
            "give up when the ranks do not all meet", "S"),
    Setting(("--stall-warning",), "HORA_STALL_WARNING_SECONDS",
            "warn of a tensor some rank never submits; 0: never", "S"),
    Setting(("--stall-abort",), "HORA_STALL_ABORT_SECONDS",
            "give up on such a tensor; 0: never", "S"),
)  # fmt: skip
ENGINE = (
    Setting(("--backend",), "HORA_BACKEND",
            "what moves data between hosts, with shared memory inside each: tcp (default), gloo, "
            "mpi; flat-tcp, flat-gloo, flat-mpi: between all ranks", "B"),
    Setting(("--data-plane",), "HORA_DATA_PLANE",
            "how data are protected between hosts: tls (default), or auth: authenticated, then "
            "plain with checksums", "P"),
    Setting(("--control-plane",), "HORA_CONTROL_PLANE",
            "the same for agreements: tls (default), or mac: authentic, but readable", "P"),
    Setting(("--heartbeat",), "HORA_HEARTBEAT_SECONDS",
            "a host silent for so long is dead (default 3), a launcher after ten times that", "S"),
)  # fmt: skip
GPUS = (
    Setting(("--gpus-per-rank",), "HORA_GPUS_PER_RANK",
            "each rank sees N GPUs of its own alone, its cuda:0 and up, of those that "
            "CUDA_VISIBLE_DEVICES lists, or of all; by default all ranks see the same"),
    Setting(("--gpu-backend",), "HORA_GPU_BACKEND",
            "what moves GPU tensors: nccl; staged: through the host's memory; auto (default)", "B"),
)  # fmt: skip
DIAGNOSIS = (
    Setting(("--log-level",), "HORA_LOG_LEVEL",
            "trace, debug, info, warning, error, off", "LEVEL"),
)  # fmt: skip

HOROVOD_SETTINGS = (
    Setting(("--fusion-threshold-mb",), "HORA_FUSION_THRESHOLD_BYTES",
            "most MiB to reduce together; 0: each tensor alone", read=int_in_range(0, 1 << 20, 1 << 20)),
    Setting(("--cache-capacity",), "HORA_CACHE_CAPACITY",
            "tensors that are agreed on by one bit; 0: none"),
    Setting(("--autotune-log-file",), "HORA_AUTOTUNE_LOG",
            "write every trial to this file", "F", read=output_file),
    Setting(("--autotune-warmup-samples",), "HORA_AUTOTUNE_WARMUP_SAMPLES",
            "trials to throw away first"),
    Setting(("--autotune-steps-per-sample",), "HORA_AUTOTUNE_STEPS_PER_SAMPLE",
            "steps per trial"),
    Setting(("--autotune-bayes-opt-max-samples",), "HORA_AUTOTUNE_MAX_SAMPLES",
            "trials before the best is kept"),
    Setting(("--timeline-filename",), "HORA_TIMELINE",
            "write a trace from the start: rank 0 to F, rank 1 to F with .rank1, …", "F",
            read=output_file),
    Setting(("--stall-check-warning-time-seconds",), "HORA_STALL_WARNING_SECONDS",
            "the same as --stall-warning", "S",
            read=horovod_parser("STALL_CHECK_TIME_SECONDS")),
    Setting(("--stall-check-shutdown-time-seconds",), "HORA_STALL_ABORT_SECONDS",
            "the same as --stall-abort; 0: never", "S",
            read=horovod_parser("STALL_SHUTDOWN_TIME_SECONDS")),
)  # fmt: skip
SWITCHES = (
    Switch("--autotune", "--no-autotune", "HORA_AUTOTUNE", "search for the fastest settings"),
    Switch("--timeline-mark-cycles", "--no-timeline-mark-cycles", "HORA_TIMELINE_MARK_CYCLES",
           "mark every batch in the trace"),
)  # fmt: skip


def _any_word(word: str) -> str:
    return word


_COUNT = int_in_range(0, 1 << 31)
_OWN_CONTROL = "ranks agree through hora itself; --backend gloo moves their data between hosts"
_OWN_CHOICE = "the engine chooses the algorithm for each tensor itself"
_FREE = "a place is free again as soon as its rank has failed"
IGNORED_FLAGS = (
    IgnoredFlag(("--cycle-time-ms",), "the engine acts when tensors are ready, not in cycles",
           (number(0, 1e9),)),
    IgnoredFlag(("--hierarchical-allreduce", "--no-hierarchical-allreduce"), _OWN_CHOICE),
    IgnoredFlag(("--hierarchical-allgather", "--no-hierarchical-allgather"), _OWN_CHOICE),
    IgnoredFlag(("--torus-allreduce", "--no-torus-allreduce"), _OWN_CHOICE),
    IgnoredFlag(("--autotune-gaussian-process-noise",), "the autotuner has no Gaussian process",
           (number(0, 1),)),
    IgnoredFlag(("--disable-cache",), "nothing about hosts is remembered between jobs"),
    IgnoredFlag(("--tcp",), "between hosts everything goes over TCP"),
    IgnoredFlag(("--jsrun",), "there is no jsrun; see --mpi and --slurm"),
    IgnoredFlag(("--mpi-threads-disable", "--no-mpi-threads-disable"),
           "hora asks MPI which threads may call it"),
    IgnoredFlag(("--binding-args",), "--mpi-args takes all options of mpirun", (_any_word,)),
    IgnoredFlag(("--gloo",), _OWN_CONTROL),
    IgnoredFlag(("--gloo-timeout-seconds",), f"{_OWN_CONTROL}; see --stall-abort", (_COUNT,)),
    IgnoredFlag(("--num-nccl-streams",), "GPU operations of a process set keep one order on one stream",
           (_COUNT,)),
    IgnoredFlag(("--thread-affinity",), "the engine's threads run where the rank runs (see taskset)",
           (_any_word,)),
    IgnoredFlag(("--blacklist-cooldown-range",), _FREE, (_COUNT, _COUNT)),
    IgnoredFlag(("--log-with-timestamp", "--no-log-hide-timestamp"),
           "the engine's log has no time; --prefix-timestamp gives one to every line"),
)  # fmt: skip
# What these ask for is always so.
_SILENT = ("--log-without-timestamp", "--log-hide-timestamp")
_OPPOSITES = {"--log-with-timestamp": "--log-without-timestamp"}


def argparse_type(read: ValueParser) -> Any:
    """A reader as argparse wants it: its message is shown after the name of the flag."""

    def convert(word: str) -> str:
        try:
            return read(word.strip())
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


def switch_argv(flag: str, word: str, options: Container[str]) -> list[str]:
    """A flag that takes no value, with one: itself, the opposite of ``options``, or nothing.

    Raises ValueError for what is neither true nor false.
    """
    try:
        is_on = switch(word) == "1"
    except ValueError:
        raise ValueError(f"{word!r} is not true or false") from None
    opposite = _OPPOSITES.get(flag, f"--no-{flag[2:]}")
    return [flag] if is_on else [opposite] if opposite in options else []


def add_settings(group: argparse._ArgumentGroup, settings: Sequence[Setting]) -> None:
    """Adds flags that set variables."""
    for setting in settings:
        group.add_argument(
            *setting.flags, dest=setting.variable,
            type=argparse_type(setting.read or VARIABLES[setting.variable].read),
            metavar=setting.metavar, help=f"{setting.help} (sets {setting.variable})",
        )  # fmt: skip


def add_horovod_flags(parser: argparse.ArgumentParser) -> None:
    """Adds every flag of horovodrun that is not one of ours anyway."""
    group = parser.add_argument_group("Horovod's options")
    add_settings(group, HOROVOD_SETTINGS)
    for one in SWITCHES:
        text = f"{one.help} (sets {one.variable})"
        group.add_argument(one.on, dest=one.variable, action="store_const", const="1",
                           help=text)  # fmt: skip
        group.add_argument(one.off, dest=one.variable, action="store_const", const="0",
                           help=argparse.SUPPRESS)  # fmt: skip
    group.add_argument(
        "--no-stall-check", dest="stall_check", action="store_false", default=True,
        help="never warn of a stalled tensor, never give up",
    )  # fmt: skip
    group.add_argument(
        "--stall-check", dest="stall_check", action="store_true", help=argparse.SUPPRESS
    )
    for flag in _SILENT:
        group.add_argument(flag, action="store_true", help=argparse.SUPPRESS)
    for unused in IGNORED_FLAGS:
        group.add_argument(
            *unused.flags, dest="unused", action=_IgnoredFlagAction, unused=unused,
            help=argparse.SUPPRESS,
        )  # fmt: skip
    shown = ", ".join(unused.flags[0] for unused in IGNORED_FLAGS)
    group.description = textwrap.fill(f"Accepted without effect: {shown}.", break_on_hyphens=False)


def settings_from_args(given: argparse.Namespace) -> dict[str, str]:
    """The variables that the flags stand for."""
    settings = {
        name: value
        for name, value in vars(given).items()
        if name.startswith("HORA_") and value is not None
    }
    return settings if given.stall_check else settings | STALL_CHECKS_DISABLED


def ignored_flag_warnings(given: argparse.Namespace) -> list[str]:
    """One line for each reason why flags have no effect."""
    by_reason: dict[str, list[str]] = {}
    for flag, because in dict(given.unused or ()).items():
        by_reason.setdefault(because, []).append(flag)
    return [
        f"{', '.join(flags)} {'has' if len(flags) == 1 else 'have'} no effect: {because}"
        for because, flags in by_reason.items()
    ]


class _IgnoredFlagAction(argparse.Action):
    """Checks the values, and remembers the flag and why it does nothing."""

    def __init__(self, *, unused: IgnoredFlag, **kwargs: Any) -> None:
        super().__init__(nargs=len(unused.values), **kwargs)
        self._unused = unused

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        for read, word in zip(self._unused.values, values, strict=True):
            try:
                read(word)
            except ValueError as error:
                raise UsageError(f"argument {option_string}: {error}") from None
        noted = getattr(namespace, self.dest) or []
        setattr(namespace, self.dest, [*noted, (option_string, self._unused.because)])
