"""The table of HORA_* environment variables: defaults, valid values and descriptions.

``init`` and ``horarun`` normalize values with this table, and ``hora check`` validates them.
tools/write_variables.py generates docs/variables.md and the C++ engine's env_table.h from it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hora._internal.ports import PORT_RANGE, parse_port_range
from hora.config.horovod_env_vars import COUNTERPARTS, WITHOUT_COUNTERPART
from hora.config.parsers import (
    STALL_CHECKS_DISABLED,
    ValueParser,
    did_you_mean,
    expanded_path,
    host_address,
    int_in_range,
    modules,
    one_of,
    output_file,
    seconds,
    seconds_or_never,
    switch,
)
from hora.errors import UsageError, reraising
from hora.membership.detect import ELASTIC_TIMEOUT, MEMORY, STAGE_LOG
from hora.membership.launchers import cluster_task
from hora.membership.secret_file import read_secret
from hora.membership.store import (
    ADVERTISE_ADDRESS,
    DEFAULT_ROUTE_TARGET,
    INTERFACES,
    RACK,
    choose_address,
    configured_interfaces,
    parse_interfaces,
)


class IntegerSpec(NamedTuple):
    """An integer from ``low`` to ``high`` that is a multiple of ``step``."""

    default: int
    low: int
    high: int
    step: int = 1


class SecondsSpec(NamedTuple):
    """A duration from ``low`` to ``high`` seconds. With ``zero_is_never``, 0 means no limit."""

    default: int
    low: float
    high: int
    zero_is_never: bool = False


class ChoiceSpec(NamedTuple):
    """One of ``choices``. An empty default means that the engine chooses."""

    default: str
    choices: tuple[str, ...]


class Variable(NamedTuple):
    """An environment variable. ``default``, ``values`` and ``meaning`` are shown to users."""

    name: str
    default: str
    values: str
    meaning: str
    read: ValueParser  # raises ValueError for an invalid value
    # Raises ValueError or HoraError if this host lacks the file, folder or interface.
    check_on_host: ValueParser = str
    spec: IntegerSpec | SecondsSpec | ChoiceSpec | None = None  # None: free text
    in_engine: bool = False  # the C++ engine reads the variable


def normalized_env(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the canonical value of each variable that is not canonical ("" if it is empty).

    Invalid values are left out; ``first_invalid_variable`` reports them.
    """
    found: dict[str, str] = {}
    for name in sorted(VARIABLES.keys() & environ.keys()):
        value = environ[name].strip()
        try:
            value = VARIABLES[name].read(value) if value else ""
        except ValueError:
            continue
        if value != environ[name] or not value:
            found[name] = value
    return found


def normalize_env(environ: MutableMapping[str, str]) -> None:
    """Replaces values in ``environ`` with their canonical form, and removes empty variables."""
    for name, value in normalized_env(environ).items():
        if value:
            environ[name] = value
        else:
            del environ[name]


def first_invalid_variable(environ: Mapping[str, str]) -> str:
    """Returns the error message for the first invalid variable, or "" if all are valid."""
    for name in sorted(VARIABLES.keys() & environ.keys()):
        try:
            VARIABLES[name].read(environ[name])
        except ValueError as error:
            return f"{name}={error}"
    return ""


def get_seconds(name: str, environ: Mapping[str, str]) -> float:
    """Returns the value of a duration variable, in seconds."""
    return float(get_value(name, environ))


def get_value(name: str, environ: Mapping[str, str]) -> str:
    """Returns a variable's value, or its default if unset or invalid (which ``init`` reports)."""
    variable = VARIABLES[name]
    try:
        value = variable.read(environ.get(name) or variable.default)
    except ValueError:
        value = variable.default
    is_flexible = name == "HORA_GPU_BACKEND" and value in (GPU_BACKEND_BY_NETWORK, "prefer-nccl")
    return "auto" if is_flexible and get_value("HORA_DATA_PLANE", environ) == "tls" else value


def checked_value(name: str, environ: Mapping[str, str]) -> str:
    """Returns a variable's value, or its default if unset. Raises UsageError if it is invalid."""
    with reraising(ValueError, UsageError, f"{name}="):
        return VARIABLES[name].read(environ.get(name) or VARIABLES[name].default)


def unknown_variable_warnings(environ: Mapping[str, str]) -> list[str]:
    """Returns a warning for each unknown HORA_* name that resembles a hora or Horovod variable."""
    unknown = sorted(name for name in environ if name[:5] == "HORA_" and name not in VARIABLES)
    hints = ((name, suggest_variable(name)) for name in unknown)
    return [f"{name}: hora has no such variable{hint}" for name, hint in hints if hint]


def suggest_variable(name: str) -> str:
    """Returns a suggestion to append to the warning about an unknown variable, or ""."""
    key = name.removeprefix("HORA_")
    if key in COUNTERPARTS:
        return f": did you mean {COUNTERPARTS[key]}?"
    if key == "STALL_CHECK_DISABLE":
        return f": did you mean {' and '.join(f'{name}=0' for name in STALL_CHECKS_DISABLED)}?"
    if key in WITHOUT_COUNTERPART:
        return f", nor anything like HOROVOD_{key}"
    return did_you_mean(name, VARIABLES)


def horovod_parser(key: str) -> ValueParser:
    """Returns the parser that converts a value of HOROVOD_<key> to one of its counterpart."""
    if key in ("TIMELINE", "AUTOTUNE_LOG"):
        return output_file
    variable = VARIABLES[COUNTERPARTS[key]]
    spec = variable.spec
    if not (isinstance(spec, SecondsSpec) and spec.zero_is_never):
        return variable.read

    def parse_stall_time(text: str) -> str:
        value = float(seconds(spec.high, 0)(text))
        # In Horovod, a warning time of 0 means "at once"; only a shutdown time of 0 means "never".
        never = value == 0 and key == "STALL_SHUTDOWN_TIME_SECONDS"
        return "0" if never else f"{max(spec.low, value):.12g}"

    return parse_stall_time


def format_size(count: int) -> str:
    """Formats a byte count in the largest binary unit that divides it."""
    for power, unit in ((40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")):
        if count and count % (1 << power) == 0:
            return f"{count >> power} {unit}"
    return f"{count} B" if count else "0"


def _engine(variable: Variable) -> Variable:
    return variable._replace(in_engine=True)


def _bytes(name: str, default: int, meaning: str, high: int = 1 << 40, step: int = 1) -> Variable:
    low = step if step > 1 else 0

    def parse(text: str) -> str:
        value = int_in_range(low, high)(text)
        if int(value) % step:
            raise ValueError(f"{text!r} is not a multiple of {step}")
        return value

    values = f"bytes, {format_size(low)} to {format_size(high)}"
    if step > 1:
        values += f", in steps of {format_size(step)}"
    spec = IntegerSpec(default, low, high, step)
    return Variable(name, format_size(default), values, meaning, parse, spec=spec)


def _count(name: str, default: int, low: int, high: int, meaning: str) -> Variable:
    spec = IntegerSpec(default, low, high)
    return Variable(
        name, str(default), f"{low:,} to {high:,}", meaning, int_in_range(low, high), spec=spec
    )


def _seconds(name: str, spec: SecondsSpec, meaning: str) -> Variable:
    values = f"seconds, {spec.low:g} to {spec.high:,}" + (
        "; 0: never" if spec.zero_is_never else ""
    )
    parse = (seconds_or_never if spec.zero_is_never else seconds)(spec.high, spec.low)
    return Variable(name, str(spec.default), values, meaning, parse, spec=spec)


def _switch(name: str, meaning: str, default: int = 0) -> Variable:
    return Variable(name, str(default), "0 or 1", meaning, switch, spec=IntegerSpec(default, 0, 1))


def _choice(name: str, default: str, choices: tuple[str, ...], meaning: str) -> Variable:
    spec = ChoiceSpec(default, choices)
    return Variable(name, default, ", ".join(choices), meaning, one_of(*choices), spec=spec)


def _log_level(text: str) -> str:
    # hora has no fatal messages, so Horovod's "fatal" level logs nothing.
    return "off" if text.strip().lower() == "fatal" else one_of(*_LOG_LEVELS)(text)


def _congestion_control(text: str) -> str:
    name = text.strip().lower()
    if len(name) > 15 or not (name.isascii() and name.isidentifier()):  # the kernel's limit
        raise ValueError(f"{text!r} is neither system nor the name of an algorithm, such as bbr")
    return name


def _backend(text: str) -> str:
    if text.strip().lower() == "hora":
        raise ValueError(
            f"{text!r} is not a transport between hosts ({', '.join(_BACKENDS)}). To run a "
            f"torch.distributed program on hora, use horarun --replace-gloo or {REPLACE_GLOO}=1"
        )
    return one_of(*_BACKENDS)(text)


def _timeline(text: str) -> str:
    return "DYNAMIC" if text.strip().upper() == "DYNAMIC" else output_file(text)


def _job_id(text: str) -> str:
    if not re.fullmatch("[A-Za-z0-9_-]{1,64}", text):  # the id becomes part of file names
        raise ValueError(f"{text!r} is not 1 to 64 letters, digits, - and _")
    return text


def _descriptors(text: str) -> str:
    return ",".join(map(int_in_range(3, (1 << 31) - 1), text.split(",")))


def _addresses(text: str) -> str:
    addresses = [part.strip() for part in text.split(",")]
    parts = re.split("[,+]", ",".join(addresses))
    if not all(re.fullmatch(r"\S+:\d{1,5}", part) for part in parts):
        raise ValueError(f"{text!r} is not a list as in 10.0.0.1:4000,10.0.0.2:4000")
    return ",".join(addresses)


def _mpi(text: str) -> str:
    if "/" in text:
        return expanded_path(text)
    if text.lower() not in ("openmpi", "mpich"):
        raise ValueError(f"{text!r} is not openmpi, mpich or the path of a library")
    return text.lower()


def _check_mpi_library(text: str) -> str:
    if "/" in text and not Path(text).exists():
        raise ValueError(f"{text!r}: there is no such file")
    return text


def _check_folder(text: str) -> str:
    if not Path(text).is_dir():
        raise ValueError(f"{text!r}: there is no such folder")
    return text


def _check_interfaces(text: str) -> str:
    """Checks that one of the interfaces is up on this host."""
    with suppress(UsageError):  # the installed core cannot list interfaces
        choose_address(configured_interfaces({INTERFACES: text}), DEFAULT_ROUTE_TARGET)
    return text


def _check_secret_file(text: str) -> str:
    read_secret(Path(text))
    return text


REPLACE_GLOO = "HORA_REPLACE_GLOO"
GPU_BACKEND_BY_NETWORK = "auto on ordinary Ethernet, otherwise prefer-nccl"  # if it is unset
COMPRESS = "HORA_COMPRESS"
# The classes of hora.codecs, in lowercase. horarun reads this list without loading the engine.
CODEC_NAMES = ("bf16", "fp16", "int8", "int4", "onebit", "topk")
_MILLION = 1_000_000
_BACKENDS = ("tcp", "gloo", "mpi", "flat-tcp", "flat-gloo", "flat-mpi")
_LOG_LEVELS = ("trace", "debug", "info", "warning", "error", "off")

TOPICS: Mapping[str, tuple[Variable, ...]] = {
    "torch.distributed": (
        _switch(REPLACE_GLOO, "hora serves the process groups that would use Gloo; set it before "
                "`import torch`"),
    ),
    "Timeouts and join": (
        _engine(_seconds("HORA_START_TIMEOUT_SECONDS", SecondsSpec(30, 0.01, 86400),
                         "how long `init` waits for the other ranks")),
        _engine(_seconds("HORA_STALL_WARNING_SECONDS",
                         SecondsSpec(10, 0.01, 86400, zero_is_never=True),
                         "warn when some rank has not submitted a tensor for this long")),
        _engine(_seconds("HORA_STALL_ABORT_SECONDS",
                         SecondsSpec(300, 0.01, 604800, zero_is_never=True),
                         "fail a stalled operation on all ranks after this long")),
        _engine(_seconds("HORA_HEARTBEAT_SECONDS", SecondsSpec(15, 0.2, 3600),
                         "fail a host after this much silence. The default applies only to "
                         "elastic jobs and with `--max-restarts`; other jobs warn and wait")),
        _engine(_switch("HORA_JOIN_DIVIDES_BY_SIZE",
                        "averages also count ranks that have called `join`, as in Horovod")),
    ),
    "Elastic jobs": (
        _seconds(ELASTIC_TIMEOUT, SecondsSpec(600, 0.01, 86400),
                 "how long ranks wait until the minimum number of ranks is available"),
        Variable("HORA_STAGE_MEMORY_BYTES", "the rank's share of an eighth of the host's memory",
                 "bytes", "the memory in which a rank keeps the final states of finished stages",
                 int_in_range(0, 1 << 50)),
        _count("HORA_SPARES", 0, 0, 1024, "spare processes per host that are ready to replace a "
               "rank; the default is 1 if `--min-np` equals the number of ranks, and one per rank "
               "with `--max-restarts`"),
        Variable("HORA_PRELOAD", "none", "comma-separated module names",
                 "modules that spares import in advance, in addition to torch", modules),
        _count("HORA_COMMIT_STEPS", 0, 0, 1 << 30, "steps between two commits of a trainer under "
               "`--max-restarts`; 0: commits take about 5% of the time"),
    ),
    "Several hosts": (
        Variable("HORA_NETWORK_INTERFACES", "the first address that works",
                 "names or networks, as in `eth0,10.0.0.0/8`",
                 "the job uses every such interface that is up", parse_interfaces,
                 _check_interfaces),
        Variable(PORT_RANGE, "any free port", "`LOW-HIGH`, as in `20000-20099`",
                 "the TCP ports that hora may listen on", parse_port_range),
        Variable(ADVERTISE_ADDRESS, "none", "an IP address or a host name",
                 "where other hosts reach this host if it is behind an address translation",
                 host_address),
        Variable(RACK, "Slurm's topology", "a name of up to 128 bytes",
                 "the rack, zone or site of this host", str),
        Variable("HORA_RACKS", "from `HORA_RACK`",
                 "host names as in `h1,h3/h2,h4/*`, `none` or `measure`",
                 "the racks of all hosts", str),
        Variable("HORA_CONGESTION_CONTROL", "system", "`system`, or a name such as `bbr`",
                 "the congestion control of hora's TCP connections", _congestion_control),
        _engine(_choice("HORA_BACKEND", "tcp", _BACKENDS,
                        "the backend between hosts; with `flat-`, between all ranks")
                ._replace(read=_backend)),
        _engine(_choice("HORA_DATA_PLANE", "", ("tls", "auth"),
                        "security of tensor data between hosts: encrypted, or authenticated on "
                        "connection and then sent in plaintext with checksums")
                ._replace(default="tls; auth if all traffic stays on the loopback interface, and "
                          "in groups that replace Gloo")),
        _engine(_choice("HORA_CONTROL_PLANE", "tls", ("tls", "mac"), "security of negotiation and "
                        "heartbeats, which are always encrypted; mac is an alias of tls")),
        _engine(_switch("HORA_OMIT_ZEROS", "pack zeros and floats losslessly between hosts; 0 "
                        "keeps the sizes of encrypted messages independent of the data",
                        default=1)),
        _switch("HORA_NO_PICKLE", "send objects and elastic state without pickle, unless a call "
                "passes `allow_pickle=True`"),
        Variable("HORA_MPI", "the launcher's MPI, else the installed one",
                 "openmpi, mpich, or the path of a library", "the MPI implementation to use", _mpi,
                 _check_mpi_library),
        _engine(Variable("HORA_PLUGIN_DIRECTORY", "the folder of hora's core", "a folder",
                         "the location of the Gloo, MPI and CUDA plugins", expanded_path,
                         _check_folder)),
        _switch("HORA_PLUGIN_NO_DEEPBIND",
                "load the Gloo plugin without RTLD_DEEPBIND; needed with a preloaded allocator"),
    ),
    "Rendezvous under torchrun, Slurm and mpirun": (
        Variable("HORA_SECRET_FILE", "a key generated for the job", "a file of mode 0600",
                 "holds the job key, 64 hexadecimal digits", expanded_path, _check_secret_file),
        Variable("HORA_RENDEZVOUS_DIR", "`~/.cache/hora/jobs`", "a folder that all hosts share",
                 "if set, the ranks of srun or mpirun rendezvous there instead of through PMI",
                 expanded_path, _check_folder),
        Variable("HORA_JOB_ID", "the launcher's job ID", "1 to 64 letters, digits, `-` and `_`",
                 "identifies the job; unique for each job, the same on all its ranks", _job_id),
    ),
    "Parameter servers": (
        Variable("HORA_SERVERS", "none", "comma-separated addresses",
                 "the job's parameter servers; `horarun --servers` sets this variable and "
                 "`HORA_SECRET_FILE` for its ranks", _addresses),
    ),
    "GPUs": (
        _engine(_choice("HORA_GPU_BACKEND", "", ("auto", "prefer-nccl", "nccl", "staged"),
                        "the backend for GPU tensors: NCCL, or staging in host memory; auto, which "
                        "`HORA_DATA_PLANE=tls` implies: NCCL only within hosts")
                ._replace(default=GPU_BACKEND_BY_NETWORK)),
        _engine(_switch("HORA_GPU_DETERMINISTIC", "do not fuse separate sums on NCCL, so that "
                        "their rounding is reproducible")),
        _switch("HORA_GPU_ASYNC_COMPLETION", "an NCCL operation of `hora.torch` completes once it "
                "is enqueued; 0: once the GPU has finished it, as in an elastic job", default=1),
        Variable("HORA_GPUS_PER_RANK", "all ranks see the same GPUs", "1 to 64",
                 "the number of GPUs that `horarun` assigns to each rank", int_in_range(1, 64)),
        _engine(Variable("HORA_NCCL_LIBRARY", "PyTorch's, else the system's", "a file",
                         "the NCCL library to load", expanded_path)),
        _engine(_switch("HORA_NCCL_REGISTER_BUFFERS", "register the fusion buffer with NCCL, if "
                        "set on all ranks")),
        _engine(_switch("HORA_NCCL_SINGLE_RANK", "call NCCL even with a single rank, to test it")),
        _engine(_bytes("HORA_PINNED_MEMORY_BYTES", 256 << 20,
                       "limit of a rank's pinned memory for copies between host and GPU")),
    ),
    "Performance": (
        _choice(COMPRESS, "none", ("none", "auto", *CODEC_NAMES),
                "the codec of each DDP model and wrapped PyTorch optimizer that has none; set "
                "it before `import torch`"),
        _engine(_bytes("HORA_FUSION_THRESHOLD_BYTES", 128 << 20,
                       "the maximum size of a fused batch; 0: no fusion")),
        _choice("HORA_BIND_TO", "none", ("numa", "core", "none"),
                "the cores to which `horarun` binds each rank"),
        _engine(_count("HORA_THREADS", 0, 0, 256, "threads of a rank for large transfers, copies "
                       "and reductions; 0: the rank's own cores, at most 16, and within a host at "
                       "most `OMP_NUM_THREADS`")),
        _engine(_bytes("HORA_CHUNK_BYTES", 0, "bytes per step; 0: for each thread 256 KiB, or "
                       "64 KiB on a host with 3 or more ranks and a core for each", 64 << 20)),
        _engine(_bytes("HORA_WINDOW_BYTES", 256 << 10, "the size of one window, a rank's staging "
                       "buffer in shared memory, for each thread", 64 << 20, step=4096)),
        _engine(_bytes("HORA_SMALL_ALLREDUCE_BYTES", 4 << 10,
                       "up to this size, every rank reduces the whole tensor itself; with "
                       "n > 4 ranks on a host, up to 4/n of it", 64 << 20)),
        _engine(_bytes("HORA_URGENT_BYTES", 64 << 10,
                       "up to this size, an operation preempts larger ones")),
        _engine(_bytes("HORA_RESULT_MEMORY_BYTES", 256 << 20,
                       "the limit of the cache of freed allgather and alltoall outputs")),
        _engine(_count("HORA_CACHE_CAPACITY", 65536, 0, 1 << 20, "entries of the response cache, "
                       "which negotiates a repeated operation with one bit; 0: no cache")),
        _engine(_count("HORA_TREE_FAN_OUT", 8, 2, 1024, "children of a rank in the control tree")),
    ),
    "Autotuner": (
        _engine(_switch("HORA_AUTOTUNE", "search for the fastest settings while the job runs")),
        _engine(Variable("HORA_AUTOTUNE_LOG", "none", "a file",
                         "rank 0 appends each sample to this file", expanded_path, output_file)),
        _engine(_count("HORA_AUTOTUNE_WARMUP_SAMPLES", 3, 0, _MILLION,
                       "samples to discard before the search begins")),
        _engine(_count("HORA_AUTOTUNE_STEPS_PER_SAMPLE", 10, 1, _MILLION, "agreements per sample")),
        _engine(_count("HORA_AUTOTUNE_MAX_SAMPLES", 60, 1, _MILLION,
                       "samples after which the search ends")),
    ),
    "Logging and diagnostics": (
        _engine(_choice("HORA_LOG_LEVEL", "warning", _LOG_LEVELS,
                        "the lowest level that is logged to stderr")._replace(read=_log_level)),
        Variable("HORA_TIMELINE", "none", "a file",
                 "rank 0 writes its timeline to this file, rank 1 to `….rank1.json`", _timeline),
        _switch("HORA_CHECK_TENSORS", "report tensors that are accessed while an operation uses "
                "them, and NaN and infinities in reductions; slow"),
        _switch("HORA_SUMMARY", "at exit, rank 0 names the late ranks and slow links that have "
                "cost more than 10 % of a run of over a minute", default=1),
        _switch("HORA_TIMELINE_MARK_CYCLES", "mark each agreement in the timeline"),
    ),
    "Set by `horarun`, `hora.ray` and `hora.spark` for their ranks": (
        Variable("HORA_BOOTSTRAP_FD", "", "a descriptor", "the socket from which `init` reads the "
                 "rank, size, rendezvous endpoint and job key", int_in_range(3, (1 << 31) - 1)),
        Variable(MEMORY, "", "descriptors",
                 "checkpoint memory, which survives the rank", _descriptors),
        Variable(STAGE_LOG, "", "a descriptor",
                 "the log of finished stages, which survives the rank", _descriptors),
        Variable("HORA_SCRATCH_PREFIX", "", "a path",
                 "the prefix of the files that are removed before a restart", str),
        Variable("HORA_LAUNCHER", "", "horarun", "the launcher that started the rank", str),
        Variable(cluster_task.VARIABLE, "", "an address, and numbers of ranks",
                 "the rendezvous endpoint and the number of ranks on each host, under `hora.ray` "
                 "and `hora.spark`", str),
        Variable(cluster_task.FORMER_VARIABLE, "", "an address, and numbers of ranks",
                 f"the former name of `{cluster_task.VARIABLE}`", str),
        Variable("HORA_SIZE_OPTIONS", "", "two names", "the arguments of `hora.ray` or "
                 "`hora.spark` that messages name instead of `--min-np` and `--max-np`", str),
        Variable("HORA_TERMINAL", "", "1", "the launcher's output goes to a terminal", str),
    ),
}  # fmt: skip

VARIABLES: Mapping[str, Variable] = {
    variable.name: variable for topic in TOPICS.values() for variable in topic
}

# The manual and `hora env --variables` list these variables first, and then the others by topic.
COMMON_VARIABLES = (
    VARIABLES["HORA_REPLACE_GLOO"],
    VARIABLES["HORA_NETWORK_INTERFACES"],
    VARIABLES["HORA_DATA_PLANE"],
    VARIABLES["HORA_COMPRESS"],
    VARIABLES["HORA_START_TIMEOUT_SECONDS"],
    VARIABLES["HORA_STALL_ABORT_SECONDS"],
    VARIABLES["HORA_LOG_LEVEL"],
    VARIABLES["HORA_TIMELINE"],
)


def advanced_topics() -> dict[str, tuple[Variable, ...]]:
    """Returns ``TOPICS`` without the common variables, and without topics that have no others."""
    return {
        topic: advanced
        for topic, variables in TOPICS.items()
        if (advanced := tuple(each for each in variables if each not in COMMON_VARIABLES))
    }
