"""The messages between the launcher and an agent, one dataclass each.

docs/concepts/launcher.md shows their order. ``agent_protocol`` frames them: the ``kind`` of a line
is the name of the class in snake case, and its other keys are the fields. An *offer* lists the
addresses of one listening socket; see ``hora.membership.offers``.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, get_args, get_origin, get_type_hints

from hora.launch.elastic.generations import Generation
from hora.launch.remote.agent_protocol import HeartbeatTimeouts, ProtocolError
from hora.membership import launcher_protocol as protocol

# --- parts of messages ---------------------------------------------------------------------------


@dataclass(repr=False)  # the values may be secrets
class Variables:
    """The launcher's variables for the ranks of a host, in ascending priority.

    The host's own environment overrides ``exported``, but not the other two.
    """

    exported: dict[str, str]
    forwarded: dict[str, str]
    settings: dict[str, str]  # from horarun's options

    @property
    def overrides(self) -> dict[str, str]:
        """The variables that override the host's own."""
        return {**self.forwarded, **self.settings}


@dataclass
class Offers:
    """The ports that a host has reserved. An offer is "" if the job does not need that port."""

    master: str = ""  # for MASTER_PORT, on the first host
    servers: list[str] = field(default_factory=list)  # for parameter servers
    probe: str = ""  # where the agent of an elastic job answers connectivity probes
    store: str = ""  # in case the store of an elastic job moves to this host


@dataclass
class Placement:
    """The position of a host in the job."""

    name: str  # HOROVOD_HOSTNAME
    index: int
    slots: list[int]  # in the order of LOCAL_RANK
    sizes: list[int]  # the number of slots of each host
    is_late: bool  # the ranks must ask to join a running job
    expected_ranks: int  # including those that host discovery is about to add


@dataclass
class JobKey:
    """The public id and the secret key of one generation."""

    job_id: str
    key: str = field(repr=False)


@dataclass
class RankExit:
    """The end of one process."""

    slot: int
    exit_code: int  # negative for a signal
    oom_kills: int  # on this host, since the agent started
    eviction_reason: str


# --- from an agent to the launcher ---------------------------------------------------------------


@dataclass
class Hello:
    """The first message. Every release must be able to decode it, to report a version mismatch."""

    hora: str  # the version
    python: str
    address: str  # an address that helps the launcher to choose a network
    identity: str = ""  # equal for two names of the same host


@dataclass
class Checked:
    """The reply to ``Check``. The host is unusable if it has ``errors``."""

    errors: list[str]
    warnings: list[str]
    digests: dict[str, str]  # of the scripts that the host has, by path
    offers: Offers


@dataclass
class Started:
    """The agent has started a process in ``slot``."""

    slot: int
    pid: int


@dataclass
class StartFailed:
    """The agent could not start a rank or the store."""

    reason: str


@dataclass
class SlotsRefused:
    """A reply to ``AddSlots``: no rank has started in these ``slots``."""

    slots: list[int]
    reason: str


@dataclass
class Output:
    """Bytes that a rank has written to its stdout or stderr."""

    slot: int
    fd: int
    data: bytes


@dataclass
class OutputClosed:
    """The end of a rank's stdout or stderr."""

    slot: int
    fd: int


@dataclass
class ResultChunk:
    """A part of a rank's result under ``hora.run``. The last one is empty."""

    slot: int
    data: bytes


@dataclass
class Exited:
    """Ranks have exited. ``has_checkpoint`` is whether the agent holds the commit of a rank."""

    ranks: list[RankExit]
    has_checkpoint: bool


@dataclass
class Probed:
    """The reply to ``Probe``, with the names of the targets that the agent could not reach."""

    number: int
    unreachable: list[str]


@dataclass
class Log:
    """Lines for the user."""

    text: str


@dataclass
class Stopped:
    """The reply to ``Stop``: no process of the failed attempt is left."""


@dataclass
class Cancelled:
    """The agent has received a termination signal."""


@dataclass
class Done:
    """The last message. ``survivors`` describes the processes that the agent could not kill."""

    survivors: str


# --- from the launcher to an agent ---------------------------------------------------------------


@dataclass
class Check:
    """The first message: the command, its variables, and the inputs of the host checks."""

    command: list[str]
    folder: str
    required_files: list[str]
    scripts: list[str]  # the paths whose digests the launcher compares
    variables: Variables
    store: str  # the offer to which the host must be able to connect, or ""
    interfaces: list[str]
    timeout_s: float
    heartbeats: HeartbeatTimeouts
    is_elastic: bool
    is_first: bool  # the host reserves MASTER_PORT
    servers: int  # the number of parameter servers on this host


@dataclass
class CallChunk:
    """A part of the pickled function of ``hora.run``. The last one is empty."""

    data: bytes


@dataclass
class Start:
    """A request to start the host's ranks. The launcher repeats it for each attempt."""

    attempt: int
    placement: Placement
    key: JobKey
    master: str  # the offer of MASTER_PORT
    horovod: bool
    grace_s: float
    is_in_slurm_job: bool
    servers: list[str]  # the offers of all parameter servers
    servers_key: str = field(repr=False)


@dataclass
class NewGeneration:
    """A request to assign the host's members their ranks in ``generation``."""

    generation: Generation
    key: JobKey
    store: str  # the offer of the store, or "" if the job has one host
    hosts_store: bool  # the receiver runs the store


@dataclass
class AbortRendezvous:
    """A request to fail the pending rendezvous, because ``peer`` has exited."""

    peer: protocol.PeerExited


@dataclass
class Probe:
    """A request to connect to ``targets``, which maps names to offers."""

    number: int
    targets: dict[str, str]
    timeout_s: float


@dataclass
class AddSlots:
    """A request to start ranks in new ``slots``. ``sizes`` counts the slots of each host."""

    slots: list[int]
    sizes: list[int]


@dataclass
class Restart:
    """A request to start a replacement in ``slot``."""

    slot: int


@dataclass
class Evict:
    """A request to kill a rank that keeps its peers waiting."""

    slot: int
    reason: str


@dataclass
class Stop:
    """A request to terminate the ranks for another attempt."""


@dataclass
class Signal:
    """A request to forward a signal to all ranks."""

    number: int


@dataclass
class Terminate:
    """A request to send SIGTERM to all ranks."""


@dataclass
class Kill:
    """A request to kill all processes and exit."""


@dataclass
class ShutDown:
    """A request to exit after the last process, because no rank will be restarted."""


# --- in both directions --------------------------------------------------------------------------


@dataclass
class RankMessage:
    """A message between the launcher and the rank in ``slot``, which the agent relays."""

    slot: int
    message: protocol.Message


@dataclass
class Heartbeat:
    """The sender is running, and has had nothing else to send."""


RankData = Output | OutputClosed | ResultChunk | RankMessage
HostReport = Hello | Checked | Probed | Log | Stopped | Cancelled | Done
ProcessReport = Started | StartFailed | SlotsRefused | Exited
FromAgent = HostReport | ProcessReport | RankData | Heartbeat

ProcessCommand = AddSlots | Restart | Evict | Stop | Signal | Terminate | Kill | ShutDown
JobRequest = Check | CallChunk | Start | NewGeneration | AbortRendezvous | Probe
FromLauncher = JobRequest | ProcessCommand | RankMessage | Heartbeat


_KINDS: dict[type, str] = {
    cls: re.sub(r"(?<!^)(?=[A-Z])", "_", cls.__name__).lower()
    for cls in get_args(FromAgent | FromLauncher)
}
_FROM_AGENT = {_KINDS[cls]: cls for cls in get_args(FromAgent)}
_FROM_LAUNCHER = {_KINDS[cls]: cls for cls in get_args(FromLauncher)}


def kind_of(message: FromAgent | FromLauncher) -> str:
    """Returns the name of the message's class in snake case, such as "start_failed"."""
    return _KINDS[type(message)]


def fields_of(message: FromAgent | FromLauncher) -> dict[str, Any]:
    """Returns the fields of ``message`` as values that JSON can represent."""
    fields: dict[str, Any] = _to_json(message, type(message))
    return fields


def decode_from_agent(line: Mapping[str, Any]) -> FromAgent:
    """Returns the message in a parsed line of an agent. Raises ProtocolError."""
    message: FromAgent = _decode(line, _FROM_AGENT)
    return message


def decode_from_launcher(line: Mapping[str, Any]) -> FromLauncher:
    """Returns the message in a parsed line of the launcher. Raises ProtocolError."""
    message: FromLauncher = _decode(line, _FROM_LAUNCHER)
    return message


def _decode(line: Mapping[str, Any], classes: Mapping[str, type]) -> Any:
    try:
        return _from_json(line, classes[line["kind"]])
    except (LookupError, TypeError, ValueError):
        raise ProtocolError("an invalid message") from None  # the line may contain a secret


@functools.cache
def _field_types(cls: type) -> dict[str, Any]:
    return get_type_hints(cls)


def _to_json(value: Any, annotation: Any) -> Any:
    if annotation is bytes:
        return base64.b64encode(value).decode()
    if annotation == protocol.Message:
        return protocol.encode(value).decode()
    if dataclasses.is_dataclass(value):
        types = _field_types(annotation)
        return {name: _to_json(getattr(value, name), types[name]) for name in types}
    if isinstance(value, list | tuple):
        return [_to_json(item, get_args(annotation)[0]) for item in value]
    return value


def _from_json(value: Any, annotation: Any) -> Any:
    """Returns ``value`` as an instance of ``annotation``. Raises TypeError or ValueError.

    Unknown keys are ignored, because the ``Hello`` of another release may have them.
    """
    container = get_origin(annotation)
    if container in (list, tuple):
        item_type = get_args(annotation)[0]
        return container(_from_json(item, item_type) for item in _expect(value, list))
    if container is dict:
        item_type = get_args(annotation)[1]
        return {name: _from_json(item, item_type) for name, item in _expect(value, dict).items()}
    if annotation is bytes:
        return base64.b64decode(_expect(value, str))
    if annotation == protocol.Message:
        return protocol.decode(_expect(value, str).encode())
    if isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
        types = _field_types(annotation)
        names = types.keys() & _expect(value, dict).keys()
        return annotation(**{name: _from_json(value[name], types[name]) for name in names})
    return _expect(value, annotation)


def _expect(value: Any, expected: type) -> Any:
    """Returns ``value`` if it has the ``expected`` type. As for mypy, an int is also a float."""
    if type(value) is expected or (expected is float and type(value) is int):
        return value
    raise TypeError(expected.__name__)
