"""Every HORA_* variable that hora reads: what it means, what it may be, what holds without it.

``init`` and ``horarun`` bring values into the form that the engine reads; ``hora check`` judges
an environment by this table, ``hora env --variables`` prints it, and tools/write_variables.py makes
docs/variables.md of it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import NamedTuple

from hora.config.horovod_env_vars import COUNTERPARTS, WITHOUT_COUNTERPART
from hora.config.parsers import (
    BACKENDS,
    LOG_LEVELS,
    LONGEST_ABORT_S,
    LONGEST_WARNING_S,
    NEVER_STALLED,
    Reader,
    did_you_mean,
    log_level,
    modules,
    one_of,
    output_file,
    own_path,
    seconds,
    seconds_or_never,
    switch,
    whole,
)
from hora.errors import HoraError, UsageError
from hora.membership.detect import ELASTIC_TIMEOUT, MEMORY
from hora.membership.launcher_protocol import is_job_id
from hora.membership.launchers.cluster_task import VARIABLE as MEETING
from hora.membership.secret_file import read_secret
from hora.membership.store import (
    FAR_AWAY,
    INTERFACES,
    checked_interfaces,
    choose_address,
    interfaces_of,
)

__all__ = [
    "TOPICS",
    "VARIABLES",
    "Variable",
    "instead_of",
    "misspelt",
    "seconds_of",
    "senseless",
    "settle",
    "settled",
    "size",
    "value_of",
]


def _any(word: str) -> str:
    return word


class Variable(NamedTuple):
    """One variable. ``read`` raises ValueError for a value that makes no sense.

    ``look`` does for one whose file, folder or interface is not on this host.
    """

    name: str
    default: str
    values: str
    meaning: str
    read: Reader
    look: Reader = _any


def settled(environ: Mapping[str, str]) -> dict[str, str]:
    """What the engine shall read where people have written something else; "" for nothing.

    A value without sense stays as it is: see ``senseless``.
    """
    found = {}
    for name in VARIABLES.keys() & environ.keys():
        value = environ[name].strip()
        try:
            value = VARIABLES[name].read(value) if value else ""
        except ValueError:
            continue
        if value != environ[name] or not value:
            found[name] = value
    return found


def settle(environ: MutableMapping[str, str]) -> None:
    """Puts what is ``settled`` into the environment, without variables that are empty."""
    for name, value in settled(environ).items():
        if value:
            environ[name] = value
        else:
            del environ[name]


def senseless(environ: Mapping[str, str]) -> str:
    """What is wrong with the first variable whose value makes no sense; "" if nothing is."""
    for name in sorted(VARIABLES.keys() & environ.keys()):
        try:
            VARIABLES[name].read(environ[name])
        except ValueError as error:
            return f"{name}={error}"
    return ""


def seconds_of(name: str, environ: Mapping[str, str]) -> float:
    """What such a variable says."""
    return float(value_of(name, environ))


def value_of(name: str, environ: Mapping[str, str]) -> str:
    """What a variable says; its default for a value without sense, which ranks refuse."""
    variable = VARIABLES[name]
    try:
        return variable.read(environ.get(name) or variable.default)
    except ValueError:
        return variable.default


def misspelt(environ: Mapping[str, str]) -> list[str]:
    """A line for each HORA_* variable that is none, but nearly one, or Horovod's."""
    unknown = sorted(name for name in environ if name[:5] == "HORA_" and name not in VARIABLES)
    hints = ((name, instead_of(name)) for name in unknown)
    return [f"{name}: hora has no such variable{hint}" for name, hint in hints if hint]


def instead_of(name: str) -> str:
    """What to write for a HORA_* variable that is none, as the end of a message; else ""."""
    key = name.removeprefix("HORA_")
    if key in COUNTERPARTS:
        return f": did you mean {COUNTERPARTS[key][0]}?"
    if key == "STALL_CHECK_DISABLE":
        return f": did you mean {' and '.join(f'{name}=0' for name in NEVER_STALLED)}?"
    if key in WITHOUT_COUNTERPART:
        return f", nor anything like HOROVOD_{key}"
    return did_you_mean(name, VARIABLES)


def size(count: int) -> str:
    """Bytes in the largest binary unit that leaves a whole number."""
    for power, unit in ((40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")):
        if count and count % (1 << power) == 0:
            return f"{count >> power} {unit}"
    return f"{count} B" if count else "0"


def _bytes(name: str, default: int, meaning: str, high: int = 1 << 40) -> Variable:
    return Variable(name, size(default), f"bytes, 0 to {size(high)}", meaning, whole(0, high))


def _count(name: str, default: int, low: int, high: int, meaning: str) -> Variable:
    return Variable(name, str(default), f"{low:,} to {high:,}", meaning, whole(low, high))


def _seconds(name: str, default: int, low: float, high: int, meaning: str) -> Variable:
    return Variable(
        name, str(default), f"seconds, {low:g} to {high:,}", meaning, seconds(high, low)
    )


def _seconds_or_never(name: str, default: int, high: int, meaning: str) -> Variable:
    values = f"seconds, 0.01 to {high:,}; 0: never"
    return Variable(name, str(default), values, meaning, seconds_or_never(high))


def _switch(name: str, meaning: str) -> Variable:
    return Variable(name, "0", "0 or 1", meaning, switch)


def _word(name: str, default: str, words: tuple[str, ...], meaning: str) -> Variable:
    return Variable(name, default, ", ".join(words), meaning, one_of(*words))


def _timeline(word: str) -> str:
    return "DYNAMIC" if word.strip().upper() == "DYNAMIC" else output_file(word)


def _job_id(word: str) -> str:
    if not is_job_id(word):
        raise ValueError(f"{word!r} is not 1 to 64 letters, digits, - and _")
    return word


def _descriptors(word: str) -> str:
    return ",".join(map(whole(3, (1 << 31) - 1), word.split(",")))


def _addresses(word: str) -> str:
    words = [part.strip() for part in word.split(",")]
    if not all(re.fullmatch(r"\S+:\d{1,5}", part) for part in words):
        raise ValueError(f"{word!r} is not a list as in 10.0.0.1:4000,10.0.0.2:4000")
    return ",".join(words)


def _window(word: str) -> str:
    value = whole(4096, 64 << 20)(word)
    if int(value) % 4096:
        raise ValueError(f"{word!r} is not a multiple of 4096")
    return value


def _mpi(word: str) -> str:
    if "/" in word:
        return own_path(word)
    if word.lower() not in ("openmpi", "mpich"):
        raise ValueError(f"{word!r} is not openmpi, mpich or the path of a library")
    return word.lower()


def _mpi_library(word: str) -> str:
    if "/" in word and not Path(word).exists():
        raise ValueError(f"{word!r}: there is no such file")
    return word


def _folder(word: str) -> str:
    if not Path(word).is_dir():
        raise ValueError(f"{word!r}: there is no such folder")
    return word


def _interfaces(word: str) -> str:
    """Also that one of them is up on this host, where that can be told."""
    try:
        choose_address(interfaces_of({INTERFACES: word}), FAR_AWAY)
    except UsageError:
        pass  # this installation's core cannot look
    except HoraError as error:
        raise ValueError(str(error)) from None
    return word


def _secret(word: str) -> str:
    try:
        read_secret(Path(word))
    except HoraError as error:
        raise ValueError(str(error)) from None
    return word


_MILLION = 1_000_000

TOPICS: Mapping[str, tuple[Variable, ...]] = {
    "Waiting": (
        _seconds("HORA_START_TIMEOUT_SECONDS", 30, 0.01, 86400,
                 "how long `init` waits for the other ranks"),
        _seconds_or_never("HORA_STALL_WARNING_SECONDS", 10, LONGEST_WARNING_S,
                          "a tensor that some rank has not submitted for so long is reported"),
        _seconds_or_never("HORA_STALL_ABORT_SECONDS", 300, LONGEST_ABORT_S,
                          "after so long, its operation fails on all ranks"),
        _seconds("HORA_HEARTBEAT_SECONDS", 3, 0.2, 3600,
                 "a host that is silent for so long is dead; a launcher, after ten times that"),
        _switch("HORA_JOIN_DIVIDES_BY_SIZE",
                "averages divide by all ranks, also by those that have joined, as Horovod's do"),
    ),
    "Elastic jobs": (
        _seconds(ELASTIC_TIMEOUT, 600, 0.01, 86400,
                 "how long ranks wait until enough of them are there"),
        _count("HORA_SPARES", 0, 0, 1024, "processes that each host keeps ready to take the place "
               "of a rank; 1 where `--min-np` names all ranks"),
        Variable("HORA_PRELOAD", "none", "names with commas between them",
                 "modules that these import early, besides torch", modules),
    ),
    "Several hosts": (
        Variable("HORA_NETWORK_INTERFACES", "the way to the other hosts",
                 "names or networks, as in `eth0,10.0.0.0/8`",
                 "the job uses the first one that is up", checked_interfaces,
                 _interfaces),
        _word("HORA_BACKEND", "tcp", BACKENDS,
              "what moves data between hosts; with `flat-`, between all ranks"),
        Variable("HORA_DATA_PLANE", "tls; auth where all traffic stays on the loopback interface",
                 "tls, auth", "how data between hosts are protected: encrypted, or authenticated "
                 "at the start and then plain with checksums", one_of("tls", "auth")),
        _word("HORA_CONTROL_PLANE", "tls", ("tls", "mac"),
              "the same for agreements and heartbeats: encrypted, or authenticated but readable"),
        _switch("HORA_NO_PICKLE", "objects and elastic states travel as plain data, unless a call "
                "says `allow_pickle=True`"),
        Variable("HORA_MPI", "the launcher's, else what is installed",
                 "openmpi, mpich, or the path of a library", "the MPI that moves data", _mpi,
                 _mpi_library),
        Variable("HORA_PLUGIN_DIRECTORY", "beside hora's core", "a folder",
                 "where the plugins for Gloo, MPI and CUDA lie", own_path, _folder),
        _switch("HORA_PLUGIN_NO_DEEPBIND",
                "open Gloo's plugin without RTLD_DEEPBIND, which preloaded allocators need"),
    ),
    "Meeting under torchrun, Slurm and mpirun": (
        Variable("HORA_SECRET_FILE", "a key that is made for the job", "a file of mode 0600",
                 "holds the job's key, 64 hexadecimal digits", own_path, _secret),
        Variable("HORA_RENDEZVOUS_DIR", "`~/.cache/hora/jobs`", "a folder that all hosts share",
                 "where ranks that srun or mpirun started find each other", own_path, _folder),
        Variable("HORA_JOB_ID", "what the launcher says", "1 to 64 letters, digits, `-` and `_`",
                 "names the job; new for each job, the same on all its ranks", _job_id),
    ),
    "Parameter servers": (
        Variable("HORA_SERVERS", "none", "addresses with commas between them",
                 "where the job's parameter servers are; `horarun --servers` sets it, and "
                 "`HORA_SECRET_FILE`, for its ranks", _addresses),
    ),
    "GPUs": (
        _word("HORA_GPU_BACKEND", "auto", ("auto", "nccl", "staged"),
              "what moves GPU tensors: NCCL, or the host's memory; auto: NCCL where it can"),
        Variable("HORA_GPUS_PER_RANK", "all ranks see the same GPUs", "1 to 64",
                 "how many GPUs of its own `horarun` shows each rank", whole(1, 64)),
        Variable("HORA_NCCL_LIBRARY", "PyTorch's, else the system's", "a file",
                 "the NCCL that is used", own_path),
        _switch("HORA_NCCL_ALONE", "a single rank calls NCCL, too, to see whether it works"),
        _bytes("HORA_PINNED_MEMORY_BYTES", 256 << 20,
               "the pinned memory that a rank keeps for copies between host and GPU"),
    ),
    "Speed": (
        _bytes("HORA_FUSION_THRESHOLD_BYTES", 128 << 20,
               "the most that travels together; 0: each tensor alone"),
        _bytes("HORA_CHUNK_BYTES", 0, "what moves in one step; 0: a window, but 64 KiB for 3 or "
               "more ranks on a host with as many cores", 64 << 20),
        Variable("HORA_WINDOW_BYTES", size(256 << 10), "bytes, 4 KiB to 64 MiB, in steps of 4 KiB",
                 "one window of the memory that the ranks of a host share", _window),
        _bytes("HORA_SMALL_ALLREDUCE_BYTES", 4 << 10,
               "up to here, every rank reduces the whole tensor itself", 64 << 20),
        _bytes("HORA_URGENT_BYTES", 64 << 10, "up to here, an operation overtakes larger ones"),
        _bytes("HORA_RESULT_MEMORY_BYTES", 256 << 20,
               "the most that is kept of freed results of allgather and alltoall"),
        _count("HORA_CACHE_CAPACITY", 65536, 0, 1 << 20,
               "operations that ranks agree on again with one bit; 0: none"),
        _count("HORA_TREE_FAN_OUT", 8, 2, 1024, "children of a rank in the tree of agreement"),
    ),
    "Autotuner": (
        _switch("HORA_AUTOTUNE", "search for the fastest settings while the job runs"),
        Variable("HORA_AUTOTUNE_LOG", "none", "a file", "rank 0 writes each sample there",
                 own_path, output_file),
        _count("HORA_AUTOTUNE_WARMUP_SAMPLES", 3, 0, _MILLION, "samples before the search begins"),
        _count("HORA_AUTOTUNE_STEPS_PER_SAMPLE", 10, 1, _MILLION, "agreements in a sample"),
        _count("HORA_AUTOTUNE_MAX_SAMPLES", 60, 1, _MILLION, "samples after which it ends"),
    ),
    "Seeing what happens": (
        Variable("HORA_LOG_LEVEL", "warning", ", ".join(LOG_LEVELS), "what is logged, on stderr",
                 log_level),
        Variable("HORA_TIMELINE", "none", "a file",
                 "rank 0 writes its timeline there, rank 1 beside it to `….rank1.json`",
                 _timeline),
        _switch("HORA_CHECK_TENSORS", "names tensors that are touched while an operation uses "
                "them, and NaN and infinities in reductions; slow"),
        _switch("HORA_TIMELINE_MARK_CYCLES", "the timeline has a mark for each decision"),
    ),
    "Set by `horarun`, `hora.ray` and `hora.spark` for their ranks": (
        Variable("HORA_BOOTSTRAP_FD", "", "a descriptor", "the socket from which `init` learns "
                 "rank, size, meeting point and key", whole(3, (1 << 31) - 1)),
        Variable(MEMORY, "", "descriptors", "memory of an elastic job that outlives the rank",
                 _descriptors),
        Variable("HORA_LAUNCHER", "", "horarun", "says who started the rank", _any),
        Variable(MEETING, "", "an address, and numbers of ranks", "`hora.ray` and `hora.spark` say "
                 "so where the ranks meet, and how many each host has", _any),
        Variable("HORA_TERMINAL", "", "1", "somebody watches the output on a terminal", _any),
    ),
}  # fmt: skip

VARIABLES: Mapping[str, Variable] = {
    variable.name: variable for topic in TOPICS.values() for variable in topic
}
