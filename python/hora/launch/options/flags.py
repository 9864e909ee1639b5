"""The declaration of flags, those that set variables, and horovodrun's flags that hora ignores.

The argparse destination of a ``Setting`` is the name of its variable, so collecting the settings
needs no second table. Only this module and ``config_file`` know about horovodrun's options.
"""

from __future__ import annotations

import argparse
import textwrap
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from hora.config.env_vars import CODEC_NAMES, VARIABLES, horovod_parser
from hora.config.parsers import (
    STALL_CHECKS_DISABLED,
    ValueParser,
    int_in_range,
    number,
    output_file,
    seconds,
    switch,
)
from hora.errors import UsageError, reraising


def argparse_type(read: Callable[[str], object]) -> Any:
    """Wraps a parser so that argparse shows its error message after the name of the flag."""

    def convert(text: str) -> object:
        with reraising(ValueError, argparse.ArgumentTypeError):
            return read(text.strip())

    return convert


def integer(low: int, high: int) -> Any:
    """Returns the argparse type of a whole number from ``low`` to ``high``."""
    return argparse_type(lambda text: int(int_in_range(low, high)(text)))


class Option:
    """A flag with its aliases and help. It is a switch unless it has a ``metavar``."""

    def __init__(self, flags: tuple[str, ...], text: str, metavar: str = "", **others: Any) -> None:
        kind = {"metavar": metavar} if metavar else {"action": "store_true"}
        self.flags = flags
        self.keywords: dict[str, Any] = {"help": text, **kind, **others}  # of add_argument


class Setting(Option):
    """A flag that sets the variable ``name``. ``read`` overrides the variable's parser."""

    def __init__(
        self,
        flags: tuple[str, ...],
        name: str,
        text: str,
        metavar: str = "N",
        read: ValueParser | None = None,
    ) -> None:
        variable = VARIABLES[name]
        if variable.spec and not read and "(default" not in text:
            text += f" (default: {variable.default})"
        convert = argparse_type(read or variable.read)
        super().__init__(flags, f"{text} [{name}]", metavar, dest=name, type=convert)


@dataclass(frozen=True)
class IgnoredFlag:
    """A horovodrun flag that has no effect in hora. Its ``values`` are still validated.

    ``reason`` completes the warning "FLAG has no effect: ".
    """

    flags: tuple[str, ...]
    reason: str
    values: Sequence[ValueParser] = ()


def _on_and_off(flag: str, name: str, text: str) -> tuple[Option, Option]:
    """Returns a flag that turns a variable on, and the flag with "--no-" that turns it off."""
    switch_to = partial(Option, dest=name, action="store_const")
    on = switch_to((flag,), f"{text} [{name}]", const="1")
    return on, switch_to((f"--no-{flag[2:]}",), argparse.SUPPRESS, const="0")


TIMEOUTS = (
    Setting(("--start-timeout",), "HORA_START_TIMEOUT_SECONDS",
            "time for all ranks to call init() and complete the rendezvous", "SEC"),
    Setting(("--stall-warning",), "HORA_STALL_WARNING_SECONDS",
            "warn if some ranks have not submitted an operation after this time; 0 disables",
            "SEC"),
    Setting(("--stall-abort",), "HORA_STALL_ABORT_SECONDS",
            "fail such an operation on all ranks after this time; 0 disables", "SEC"),
    Setting(("--heartbeat",), "HORA_HEARTBEAT_SECONDS",
            "consider a host lost after this much silence; horarun and its agents then wait ten "
            "times as long for each other. Unless it is set, only jobs that are elastic or have "
            "--max-restarts have a limit", "SEC"),
    Option(("--grace-period",),
           "time from a failure to SIGTERM, and from SIGTERM to SIGKILL (default: 5)",
           "SEC", type=argparse_type(seconds(1e9, low=0)), default="5"),
)  # fmt: skip
NETWORK = (
    Setting(("--backend",), "HORA_BACKEND",
            "transport between hosts: tcp, gloo or mpi, with shared memory within a host; "
            "flat-tcp, flat-gloo and flat-mpi use the transport between all ranks", "NAME"),
    Setting(("--data-plane",), "HORA_DATA_PLANE",
            "security of tensor data between hosts: tls encrypts it; auth authenticates each "
            "connection, then sends plaintext with checksums (default: tls)", "MODE"),
    Setting(("--control-plane",), "HORA_CONTROL_PLANE",
            "security of negotiation messages and heartbeats: tls encrypts them; mac is an "
            "alias of tls", "MODE"),
    Setting(("--network-interfaces", "--network-interface"), "HORA_NETWORK_INTERFACES",
            "interfaces or networks to listen on, as in eth0,10.0.0.0/8; each host uses every one "
            "that is up (default: all but loopback and link-local addresses)", "LIST"),
    Setting(("--compress",), "HORA_COMPRESS",
            "compress the gradients of DDP models and of wrapped optimizers between hosts: "
            f"auto, {', '.join(CODEC_NAMES)} or none", "CODEC"),
    Setting(("--port-range",), "HORA_PORT_RANGE",
            "listen only on these TCP ports; allow 2 per rank of a host and 8 more", "LOW-HIGH"),
    Setting(("--racks",), "HORA_RACKS",
            "the hosts of each rack, as in h1,h3/h2,h4, where * stands for all other hosts; or "
            "none, or measure (default: rack=NAME in the hostfile, or Slurm's topology)", "RACKS"),
    Setting(("--advertise-address",), "HORA_ADVERTISE_ADDRESS",
            "address at which other hosts reach this host through NAT or Docker's published "
            "ports; for other hosts, write advertise=ADDRESS in the hostfile", "ADDRESS"),
)  # fmt: skip
CPUS = (
    Setting(("--bind-to",), "HORA_BIND_TO",
            "bind each rank to a NUMA node (numa), to its own share of the cores (core), or not at "
            "all (none)", "MODE"),
)  # fmt: skip
GPUS = (
    Setting(("--gpus-per-rank",), "HORA_GPUS_PER_RANK",
            "give each rank N of the visible GPUs for itself, numbered from cuda:0 (default: "
            "every rank sees all GPUs)"),
    Setting(("--gpu-backend",), "HORA_GPU_BACKEND",
            "transport for GPU tensors: prefer-nccl (NCCL where possible), auto (only within "
            "hosts), nccl (or fail) or staged (through host memory)", "NAME"),
)  # fmt: skip

_HOROVOD = (
    Setting(("--fusion-threshold-mb",), "HORA_FUSION_THRESHOLD_BYTES",
            "maximum size of a fused batch in MiB; 0 disables fusion", "MIB",
            read=int_in_range(0, 1 << 20, 1 << 20)),
    Setting(("--cache-capacity",), "HORA_CACHE_CAPACITY",
            "entries in the response cache; 0 disables the cache"),
    Setting(("--autotune-log-file",), "HORA_AUTOTUNE_LOG",
            "write every autotuner sample to this file", "FILE", read=output_file),
    Setting(("--autotune-warmup-samples",), "HORA_AUTOTUNE_WARMUP_SAMPLES",
            "samples to discard before the search starts"),
    Setting(("--autotune-steps-per-sample",), "HORA_AUTOTUNE_STEPS_PER_SAMPLE",
            "steps to measure for each sample"),
    Setting(("--autotune-bayes-opt-max-samples",), "HORA_AUTOTUNE_MAX_SAMPLES",
            "samples after which the autotuner keeps the best settings"),
    Setting(("--timeline-filename",), "HORA_TIMELINE",
            "record a timeline from the start; rank 0 writes FILE, and other ranks add .rank1, "
            ".rank2, ... to the name", "FILE", read=output_file),
    Setting(("--stall-check-warning-time-seconds",), "HORA_STALL_WARNING_SECONDS",
            "same as --stall-warning", "SEC", read=horovod_parser("STALL_CHECK_TIME_SECONDS")),
    Setting(("--stall-check-shutdown-time-seconds",), "HORA_STALL_ABORT_SECONDS",
            "same as --stall-abort", "SEC", read=horovod_parser("STALL_SHUTDOWN_TIME_SECONDS")),
    *_on_and_off("--autotune", "HORA_AUTOTUNE", "search for the fastest settings"),
    *_on_and_off("--timeline-mark-cycles", "HORA_TIMELINE_MARK_CYCLES",
                 "mark every batch in the timeline"),
    Option(("--no-stall-check",), "disable both --stall-warning and --stall-abort",
           dest="stall_check", action="store_false"),
    Option(("--stall-check",), argparse.SUPPRESS),
    # These flags request hora's fixed behavior, so they cause no warning.
    Option(("--log-without-timestamp",), argparse.SUPPRESS),
    Option(("--log-hide-timestamp",), argparse.SUPPRESS),
)  # fmt: skip
# By argparse destination. Of the external launchers, only Open MPI passes these options to ssh.
SSH_FLAGS = {
    "ssh_port": "--ssh-port",
    "ssh_identity_file": "--ssh-identity-file",
    "ssh_options": "--ssh-option",
}

_COUNT = int_in_range(0, 1 << 31)
_NO_GLOO = "hora has its own control plane; --backend gloo sends tensor data through Gloo"
_AUTOMATIC = "the engine chooses the algorithm for each tensor itself"
IGNORED_FLAGS = (
    IgnoredFlag(("--cycle-time-ms",), "the engine acts when tensors are ready, not in cycles",
                (number(0, 1e9),)),
    IgnoredFlag(("--hierarchical-allreduce", "--no-hierarchical-allreduce"), _AUTOMATIC),
    IgnoredFlag(("--hierarchical-allgather", "--no-hierarchical-allgather"), _AUTOMATIC),
    IgnoredFlag(("--torus-allreduce", "--no-torus-allreduce"), _AUTOMATIC),
    IgnoredFlag(("--autotune-gaussian-process-noise",), "the autotuner has no Gaussian process",
                (number(0, 1),)),
    IgnoredFlag(("--disable-cache",), "horarun does not cache host checks between jobs"),
    IgnoredFlag(("--tcp",), "hosts always communicate over TCP"),
    IgnoredFlag(("--jsrun",), "jsrun is not supported; see --mpi and --slurm"),
    IgnoredFlag(("--mpi-threads-disable", "--no-mpi-threads-disable"),
                "hora asks MPI which threads may call it"),
    IgnoredFlag(("--binding-args",), "use --bind-to, or pass mpirun's options with --mpi-args",
                (str,)),
    IgnoredFlag(("--gloo",), _NO_GLOO),
    IgnoredFlag(("--gloo-timeout-seconds",), f"{_NO_GLOO}; see --stall-abort", (_COUNT,)),
    IgnoredFlag(("--num-nccl-streams",), "each process set runs its GPU operations on one stream",
                (_COUNT,)),
    IgnoredFlag(("--thread-affinity",),
                "the engine's threads inherit the rank's CPU affinity (see --bind-to)", (str,)),
    IgnoredFlag(("--blacklist-cooldown-range",), "a failed rank is restarted without a cooldown",
                (_COUNT, _COUNT)),
    IgnoredFlag(("--log-with-timestamp", "--no-log-hide-timestamp"),
                "the engine's log has no timestamps; --prefix-timestamp adds one to every line"),
)  # fmt: skip
_OPPOSITES = {"--log-with-timestamp": "--log-without-timestamp"}


def switch_argv(flag: str, text: str, options: Container[str]) -> list[str]:
    """Converts ``flag=text`` to the flag, its opposite in ``options``, or no argument.

    Raises ValueError if ``text`` is not a boolean.
    """
    try:
        is_on = switch(text) == "1"
    except ValueError:
        raise ValueError(f"{text!r} is not true or false") from None
    opposite = _OPPOSITES.get(flag, f"--no-{flag[2:]}")
    return [flag] if is_on else [opposite] if opposite in options else []


def add_options(group: argparse._ActionsContainer, options: Sequence[Option]) -> None:
    """Adds ``options`` to a group of a parser."""
    for option in options:
        group.add_argument(*option.flags, **option.keywords)


def add_horovod_flags(parser: argparse.ArgumentParser) -> None:
    """Adds the horovodrun flags that belong to no other option group."""
    group = parser.add_argument_group("Horovod's options")
    add_options(group, _HOROVOD)
    for ignored in IGNORED_FLAGS:
        group.add_argument(
            *ignored.flags,
            dest="ignored",
            action=_IgnoredFlagAction,
            const=ignored,
            nargs=len(ignored.values),
            help=argparse.SUPPRESS,
        )
    names = ", ".join(ignored.flags[0] for ignored in IGNORED_FLAGS)
    text = f"Accepted for compatibility, but ignored: {names}."
    group.description = textwrap.fill(text, 76, break_on_hyphens=False)


def settings_from_args(args: argparse.Namespace) -> dict[str, str]:
    """Returns the environment variables that the flags set."""
    settings = {
        name: value
        for name, value in vars(args).items()
        if name.startswith("HORA_") and value is not None
    }
    return settings if args.stall_check else settings | STALL_CHECKS_DISABLED


def ignored_flag_warnings(args: argparse.Namespace) -> list[str]:
    """Returns warnings about the ignored flags in ``args``, one per distinct reason."""
    by_reason: dict[str, list[str]] = {}
    for flag, reason in dict(args.ignored or ()).items():
        by_reason.setdefault(reason, []).append(flag)
    return [
        f"{', '.join(flags)} {'has' if len(flags) == 1 else 'have'} no effect: {reason}"
        for reason, flags in by_reason.items()
    ]


class _IgnoredFlagAction(argparse.Action):
    """Validates the values of the ``IgnoredFlag`` in ``const``, and records it with its reason."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        for read, text in zip(self.const.values, values, strict=True):
            with reraising(ValueError, UsageError, f"argument {option_string}: "):
                read(text)
        earlier = getattr(namespace, self.dest) or []
        setattr(namespace, self.dest, [*earlier, (option_string, self.const.reason)])
