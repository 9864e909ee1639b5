"""Type stubs for the C++ engine. Private: users call it through ``hora.torch``."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, ClassVar, Protocol, TypeVar

from hora.errors import HoraError

_H = TypeVar("_H", bound="Handle")

UpdateRule = tuple[int, float, float, float, float, float]  # see ParameterClient
Tensors = Sequence[tuple[str, Any, Any, UpdateRule, Sequence[Any], int]]
CodecParams = tuple[int, bool, bool, float]  # the parameters of a hora.codecs.Codec
Codecs = Sequence[CodecParams]

# OpKind
ALLREDUCE: int
ALLGATHER: int
BROADCAST: int
BARRIER: int
ALLTOALL: int
REDUCESCATTER: int
JOIN: int

# ReduceOp, with Horovod's values
AVERAGE: int
SUM: int
ADASUM: int
MIN: int
MAX: int
PRODUCT: int

__version__: str

class _ProcessSet(Protocol):
    """The part of ``hora.ProcessSet`` that the core reads."""

    process_set_id: int | None

class Options:
    """The immutable parameters of an operation, other than its name and tensors.

    Raises ``UsageError`` for an invalid argument.
    """

    kind: int
    reduce_op: int  # for allreduce and reducescatter, as are the scale factors; None: average
    root_rank: int  # broadcast; a global rank
    prescale: float
    postscale: float
    process_set: int  # accepts a ProcessSet or its id
    splits: list[int] | None  # alltoall: rows for each rank of the set; None splits evenly
    priority: int
    is_bucket: bool  # of GPU gradients, which is never fused with another operation
    compression: CodecParams
    def __init__(
        self,
        kind: int,
        /,
        *,
        reduce_op: int | None = ...,
        root_rank: int = -1,
        prescale: float = 1.0,
        postscale: float = 1.0,
        process_set: _ProcessSet | int = 0,
        splits: list[int] | None = None,
        priority: int = 0,
        is_bucket: bool = False,
        compression: CodecParams = ...,
    ) -> None: ...

class Handle:
    """A submitted operation, which completes exactly once.

    ``Handle(other, result)`` refers to the same operation with a different result, as does the
    constructor of a subclass.
    """

    name: str
    def __init__(self, other: Handle, result: Any = None) -> None: ...
    def done(self) -> bool:
        """Returns True if wait() would not block and the GPU has finished the operation too."""
    def poll(self) -> bool: ...
    def completed(self) -> bool:
        """Returns True if wait() would not block."""
    def __call__(self) -> Any: ...
    def wait(self, timeout: float | None = None) -> Any:
        """Blocks until the operation completes and returns its output, or raises its error.

        The calling thread does the engine's work meanwhile, and the current CUDA stream is made to
        wait for the operation. After ``timeout`` seconds, raises ``WaitTimeoutError`` and leaves
        the operation running. Ctrl-C interrupts the wait. May be called again after completion.
        """
    def _gpu(self) -> int | None:
        """Returns the index of the operation's GPU, or None for CPU tensors."""
    def gathered(self) -> list[Gathered]:
        """Returns the outputs of a finished allgather or alltoall, one per tensor."""
    def last_joined(self) -> int:
        """Returns the global rank that joined last, for a finished join."""
    def source(self) -> int:
        """Returns the peer's group rank for a finished send or receive, else -1."""

class Gathered:
    """The gathered bytes in rank order. They stay valid while any tensor refers to them."""

    first_dims: list[int]  # rows from each rank of the set; for an alltoall, the received splits
    nbytes: int  # 0 if the result was written to the caller's output
    memory: Any  # on a GPU, the tensor from the allocate callback; else None
    def export_like(self, input: Any, /) -> Any:
        """Returns a DLPack capsule with the dtype and row shape of the operation's ``input``.

        Returns None if the result is empty or on a GPU, or if PyTorch has no DLPack exchange API.
        """
    def __dlpack__(self, **kwargs: Any) -> Any:
        """Exports a 1-D uint8 tensor, which the caller views as the gathered dtype."""
    def __dlpack_device__(self) -> tuple[int, int]: ...

class SymmetricMemory:
    """This rank's slice of memory that all ranks of a set map. Its tensors keep it alive."""

    nbytes: int
    def __dlpack__(self, **kwargs: Any) -> Any:
        """Exports the slice as a 1-D uint8 tensor."""
    def __dlpack_device__(self) -> tuple[int, int]: ...

class HostMemory:
    """A buffer that ``members`` ranks of this host open with the same new ``key``."""

    def __init__(self, key: int, nbytes: int, members: int) -> None: ...
    def __buffer__(self, flags: int, /) -> memoryview: ...
    def reserve(self, part: int, parts: int) -> None:
        """Allocates the pages of one of ``parts`` equal parts, or raises ``ResourceError``."""

class HostMapping:
    """A buffer with a fixed address that maps a page-aligned range of a ``HostMemory``.

    Without ``is_shared`` the mapping is copy-on-write.
    """

    address: int
    def __init__(self, memory: HostMemory, offset: int, nbytes: int, is_shared: bool) -> None: ...
    def __buffer__(self, flags: int, /) -> memoryview: ...
    def remap(self, memory: HostMemory, offset: int, is_shared: bool) -> None:
        """Replaces the mapped memory, and discards all private pages."""
    def detach(self) -> None:
        """Replaces the mapped memory by a private copy."""
    def is_modified(self) -> bool:
        """Returns whether a page is private, or the kernel does not tell."""

def supports_copy_on_write() -> bool:
    """Returns whether the kernel provides what a copy-on-write ``HostMapping`` needs."""

class Topology:
    rank: int
    size: int
    local_rank: int
    local_size: int
    cross_rank: int
    cross_size: int
    def __init__(
        self,
        rank: int,
        size: int,
        local_rank: int,
        local_size: int,
        cross_rank: int,
        cross_size: int,
    ) -> None: ...

def init(
    topology: Topology,
    rendezvous: str,
    key: bytes,
    listen_fd: int,
    store: str = "",
    job_id: str = "",
    interfaces: list[str] = ...,
    check: Callable[[], None] | None = None,
    is_recovery: bool = False,
    hosts: Sequence[int] = ...,
) -> None:
    """Starts the engine; blocks until all ranks arrive, the timeout expires or ``check()`` raises.

    On one host, ranks connect to the Unix socket ``rendezvous``; ``listen_fd`` is -1 except on rank
    0. On several hosts they connect to ``store`` ("ip:port"). A failed call may be retried.
    """

class Operation:
    """A started call of a ``torch.distributed`` group."""

    def wait(self, timeout: float | None, /) -> None:
        """Blocks until the outputs are written. Raises the operation's error, if any.

        After ``timeout`` seconds, raises ``WaitTimeoutError`` and leaves the operation pending.
        Without one, the group's timeout cancels a send or receive.
        """
    def advance(self, seconds: float, /) -> bool:
        """Makes progress for up to ``seconds``. Returns whether ``wait`` would not block."""
    def poll(self) -> bool:
        """Returns whether the operation has completed, also on the GPU, or has failed."""
    def source(self) -> int:
        """Returns the peer of a completed send or receive, or -1."""

class GroupCalls:
    """The operations of a ``torch.distributed`` group. Collectives complete in call order."""

    last_number: int  # the sequence number of the last collective; the first has number 1
    cuda_device: int  # -1 until a collective uses a GPU
    def __init__(
        self,
        group: int,
        timeout_s: float,
        *,
        work_class: type,
        done: Any,
        completions: Any,
        p2p_completions: Any,
    ) -> None:
        """``timeout_s`` applies to sends and receives. The other arguments define the works."""
    def call(
        self,
        method: str,
        arguments: tuple[Any, ...],
        original: str = ...,
        signature: str | None = ...,
        finish: Callable[[Gathered | None], bool] | None = ...,
        /,
    ) -> Any:
        """Starts a ``ProcessGroup`` method and returns its work, an instance of ``work_class``.

        A synchronous collective waits and returns ``done``. None means that ``arguments`` are not
        in the long form, or that Python must stage or order the call. Python then passes the
        ``original`` method and, for a staged call, a ``signature`` that must be equal on all ranks
        and ``finish``, which writes the outputs and returns whether the GPU has finished too.
        """
    def poll(self) -> None:
        """Releases the tensors of the collectives that have completed."""
    def raise_late_failure(self) -> None:
        """Raises the mismatch of a collective that had returned, unless a later call has."""
    def add_staged_outputs(self, number: int, ranges: Iterable[tuple[int, int, bool]], /) -> None:
        """Records the memory that ``finish`` writes. A range is (begin, end, is_written)."""
    def advance_conflicting(
        self, ranges: Iterable[tuple[int, int, bool]], seconds: float | None, /
    ) -> bool:
        """Waits for the collectives that conflict with ``ranges``. Returns False on a timeout."""
    def set_has_deferred_calls(self, value: bool, /) -> None:
        """While this is set, ``call`` returns None for a collective without ``original``."""
    def set_p2p_timeout(self, seconds: float) -> None:
        """Sets the timeout of the sends and receives that start from now on."""
    def cancel_receives(self, source: int, tag: int, waited_s: float) -> None:
        """Fails the receives that match ``source`` and ``tag`` with ``StallError``.

        A later receive gets their message. If it has begun to arrive, the connection closes.
        """

def configure_flight_recorder(capacity: int, dump: Callable[[], None]) -> None:
    """Keeps the last ``capacity`` operations, and calls ``dump`` when a group times out."""

def method_names(method: str, /) -> tuple[str, str]:
    """Returns the ``torch.distributed`` function and the family of a process group method."""

def flight_records() -> list[dict[str, Any]]:
    """Returns the recorded operations, oldest first."""

def join_group(
    topology: Topology,
    rendezvous: str,
    key: bytes,
    listen_fd: int,
    store: str,
    job_id: str,
    interfaces: list[str],
    timeout: float,
    global_ranks: Sequence[int],  # by group rank; errors and logs use them
    defaults: dict[str, str] = ...,  # for HORA_ variables that are not set
    check: Callable[[], None] | None = None,
) -> int:
    """Starts an engine for a standalone group, like ``init``, and returns the group's id.

    ``Options`` accept the id as a process set. ``timeout``, in seconds, applies to the rendezvous
    and to waiting for other ranks to submit an operation.
    """

def set_group_timeout(group: int, seconds: float) -> None:
    """Sets a standalone group's timeout on this rank, for operations submitted afterwards.

    Raises ``NotInitializedError``.
    """

def derive_group(
    parent: int,
    key: int,
    job_ranks: Sequence[int],
    timeout: float,
    global_ranks: Sequence[int],
    defaults: dict[str, str],
) -> int:
    """Like ``join_group``, but shares the resources of the group ``parent`` and does not block.

    ``job_ranks`` are ranks of the parent's rendezvous. All members pass the same new 64-bit key.
    """

def hosts_of_job(group: int) -> list[int]:
    """Returns the host index of each rank of the group's rendezvous."""

def mark_background_thread() -> None:
    """Makes the calling thread sleep, and never spin, while it waits for the network."""

def ranks_sharing_cores(group: int = 0) -> int:
    """Returns how many ranks of the job or group may run on this rank's CPUs, including this one.

    Raises ``NotInitializedError``.
    """

def wait_for_gpu(group: int, seconds: float) -> bool:
    """Waits for the operations of a standalone group that has used a GPU; False on a timeout.

    Raises the group's error if the group fails during the wait.
    """

def check_peers(group: int) -> None:
    """Raises ``PeerFailedError`` if another rank of a standalone group has died or failed."""

def leave_group(group: int) -> None:
    """Shuts down a standalone group, like ``shutdown``."""

def wait_for_returned_calls(group: int, seconds: float) -> None:
    """Waits until all ranks have made the calls that have returned here, or the time is up."""

def abort_group(group: int, message: str, is_exit: bool = False) -> None:
    """Aborts a standalone group on all ranks. Raises ``NotInitializedError``.

    With ``is_exit``, the other ranks can still send to each other, as after this rank's death.
    """

def disable_containment(group: int = 0) -> None:
    """Makes the loss of any rank fail all process sets and messages of the job or group."""

class StoreServer:
    """The rendezvous store of a multi-host job, listening on ``address`` ("ip:port", 0 for any).

    It also listens on the other addresses of ``interfaces``. The attribute is its offer.
    """

    def __init__(
        self, address: str, job_id: str, key: bytes, interfaces: list[str] = ...
    ) -> None: ...
    address: str
    def close(self) -> None:
        """Stops the server; ranks that wait in the store get an error."""

class ParameterServer:
    """A parameter server on its own thread, listening on ``address`` ("ip:port", 0 for any).

    Resumes from the file ``snapshot``, and saves to it every ``save_every`` seconds and on close.
    """

    def __init__(
        self,
        address: str,
        job_id: str,
        key: bytes,
        snapshot: str = "",
        save_every: float = 10.0,
        also_bind: list[str] = ...,
    ) -> None: ...
    address: str
    def close(self) -> None: ...

class ParameterClient:
    """A worker's client for parameter servers. Connects lazily; not thread-safe.

    ``membership`` is (unique id of the worker group, this worker's index, number of workers).
    ``staleness`` may be infinite. Servers delete earlier groups whose id has the same upper half.

    A tensor is (name, values, push, rule, moments, updates), in float32 on the CPU. A server that
    does not have it yet initializes it from values, moments and the update count. ``rule`` defines
    how the push is applied: (0, 1, 0, 0, 0, 0) adds a delta. For a gradient it is 1 (SGD), 2 (SGD
    with Nesterov momentum), 3 (Adam) or 4 (AdamW), followed by learning rate, weight decay,
    momentum or β₁, dampening or β₂, and ε.
    """

    def __init__(
        self,
        servers: list[str],
        job_id: str,
        key: bytes,
        rank: int,
        membership: tuple[int, int, int],
        staleness: float,
        damps: bool,
        timeout: float,
    ) -> None: ...
    def exchange(
        self,
        step: int,
        weight: float,
        tensors: Tensors,
        codecs: Codecs = (),
        residuals: Sequence[Any | None] = (),
    ) -> None:
        """Pushes the tensors, compressed by ``codecs``, and overwrites values with the reply.

        ``residuals`` are the float32 tensors for error feedback, which the call updates.
        """
    def edit(self, revision: int, tensors: Tensors) -> None:
        """Reports a change from values to push. Servers apply each ``revision`` (from 1) once."""
    def read(self, tensors: Tensors) -> list[int]:
        """Fetches the current values and moments, and returns their update counts."""
    def pause(self) -> None:
        """Stops other workers from waiting for this one until its next push or ``resume``."""
    def resume(self) -> None:
        """Ends a pause. It has taken effect when a subsequent ``read`` returns."""
    staleness: int  # the largest lead over the slowest worker so far, in steps

def num_moments(rule: UpdateRule) -> int:
    """Returns the number of state values that the rule keeps per parameter element."""

class Codec:
    """The enum of tensor/compression.h. Each member has the name of its class in hora.codecs."""

    Uncompressed: ClassVar[Codec]
    BF16: ClassVar[Codec]
    FP16: ClassVar[Codec]
    Int8: ClassVar[Codec]
    Int4: ClassVar[Codec]
    OneBit: ClassVar[Codec]
    TopK: ClassVar[Codec]
    @property
    def value(self) -> int: ...

def encoded_bytes(codec: CodecParams, count: int) -> int:
    """Returns the encoded size of ``count`` elements."""

def encode(codec: CodecParams, values: Any, to: Any) -> None:
    """Encodes a float32 CPU tensor into the uint8 tensor ``to``."""

def decode(codec: CodecParams, message: Any, values: Any) -> None:
    """Decodes ``message`` into ``values``. Raises ValueError for an invalid message."""

def cpu_quota(root: str = "/") -> float | None:
    """Returns the lowest CPU quota of this process's cgroups, in cores. Tests set ``root``."""

def default_network_threads() -> int:
    """Returns the threads for transfers between hosts of a rank that is alone on this host."""

def memory_limit(root: str = "/") -> int | None:
    """Returns the lowest memory limit of this process's cgroups, in bytes."""

def available_memory(root: str = "/") -> int:
    """Returns the bytes that the host and all cgroups can still provide, with their page cache."""

def copy_nontemporal(to: Any, source: Any) -> bool:
    """Copies without caching. Returns False unless both are same-size dense CPU tensors."""

def memory_fence() -> None:
    """Orders this thread's earlier loads and stores before its later ones, for all processes."""

def sum_in_place(tensors: Sequence[Any], scale: float) -> bool:
    """Sets each of the tensors to their sum times ``scale``, in one pass.

    Returns False and does nothing unless all are dense CPU tensors of one shape and dtype.
    """

def checksum(tensors: Sequence[Any]) -> int:
    """Returns the sum of the CRC-32C checksums of the dense CPU tensors."""

def project(tensor: Any, start: int, step: int, weights: Any) -> tuple[float, float] | None:
    """Returns two dot products of ``tensor.view(-1)[start::step]``: with itself and the weights.

    Returns None unless the tensor is a dense CPU tensor of float32 or float64, and the selection
    has at least one element and no more than ``weights``, a vector of float64.
    """

def send(tensor: Any, to: int, tag: int, process_set: int = 0) -> Handle:
    """Starts sending a tensor to the group rank ``to``.

    Sends match receives with the same tag in call order. Raises TypeError unless the tensor is a
    dense CPU tensor.
    """

def receive(tensor: Any, source: int, tag: int, process_set: int = 0) -> Handle:
    """Starts receiving into a tensor; ``source`` -1 accepts any rank."""

class NetworkAssessment:
    """Whether GPU tensors should leave a host through hora's transport instead of NCCL's."""

    favors_staging: bool
    nccl_uses_tcp: bool
    reason: str

def assess_network_of_group(group: int) -> NetworkAssessment:
    """Assesses this rank's links to the other hosts of a standalone group."""

def assess_network_of_host(
    interfaces: Sequence[str], ranks: int, environment: dict[str, str]
) -> NetworkAssessment:
    """Assesses these interfaces or networks for a job with ``ranks`` ranks on this host."""

def log_nccl_between_hosts(rank: int, staging_may_be_faster: bool, is_partial: bool) -> None:
    """Warns once, on the global rank 0, that NCCL does not encrypt. See ``NcclTraffic`` in C++."""

# Launcher detection and the rendezvous. csrc/hora/membership/bootstrap documents these names.
def launcher_variables() -> list[str]: ...
def place_rank(rank: int, hosts: Sequence[int]) -> tuple[int, int, int, int, int, int]: ...
def parse_slurm_counts(text: str, limit: int) -> list[int]: ...
def rack_in_list(host: str, racks: str) -> str: ...
def is_in_rack_list(host: str, racks: str) -> bool: ...
def measurable_host_counts() -> list[int]: ...
def read_secret_file(path: str) -> bytes: ...
def job_id_of_key(key: bytes) -> str: ...
def ancestors(start: int) -> list[tuple[int, str, tuple[str, ...]]]: ...
def start_ticks(pid: int) -> int: ...
def host_identity() -> str: ...
def init_failure_message(cause: str, rank: int | None = None) -> str: ...

class Launcher:
    @staticmethod
    def create(environ: Mapping[str, str]) -> Launcher: ...
    def connect(self, timeout_s: float) -> None: ...
    def bootstrap(self) -> Any: ...
    def report_init_failure(self, cause: str) -> None: ...
    def on_rendezvous_complete(self) -> None: ...
    def finish_rendezvous(self) -> None: ...
    def on_group_left(self) -> None: ...
    def has_joined(self) -> bool: ...
    def has_left(self) -> bool: ...

class HorarunLauncher(Launcher):
    follows_commits: bool
    def __init__(self, environ: Mapping[str, str], reply_timeout_s: float | None = ...) -> None: ...
    def read_first_assignment(self) -> None: ...
    def has_membership_changed(self) -> bool: ...
    def exited_peer(self) -> tuple[int, str] | None: ...
    def count_commit(self) -> None: ...
    def send(self, packet: bytes) -> None: ...

class RankRecord:
    rank: int
    host: str
    host_name: str
    user: int
    version: str
    def __init__(self, rank: int, host_name: str) -> None: ...
    def to_json(self) -> str: ...
    @staticmethod
    def from_json(text: str) -> RankRecord: ...

class RendezvousMonitor:
    """Explains a wait; see csrc/hora/membership/bootstrap/rendezvous/monitor.h.

    ``arrivals`` is the host and the port of a TCPStore, and its key that lists the ranks. Without
    it, the waiting thread must poll ``has_question`` and pass the missing ranks to ``answer``.
    """

    def __init__(
        self,
        rank: int,
        global_ranks: Sequence[int],
        address: str,
        identity: str = "",
        arrivals: tuple[str, int, str] | None = None,
    ) -> None: ...
    def has_question(self) -> bool: ...
    def answer(self, missing: Sequence[int]) -> None: ...
    def close(self) -> None: ...

class Rendezvous:
    def __init__(
        self,
        store: object,
        environ: Mapping[str, str],
        launcher: str,
        host: str,
        version: str,
        address: str,
    ) -> None: ...
    def run(self, rank: int, size: int, key: bytes | None) -> tuple[Any, ...]: ...
    def finish(self) -> None: ...
    def close_listener(self) -> None: ...
    def close_store_server(self) -> None: ...

def config_error() -> str:
    """Returns the error that ``init`` would raise for the HORA_ variables, or "" if valid."""

def report_init_failure(
    store: str,
    rendezvous: str,
    job_id: str,
    key: bytes,
    rank: int,
    message: str,
    exited: bool = False,
) -> None:
    """Makes the ranks that wait at this rendezvous fail with ``message``.

    ``rank`` is the failed rank, or -1, and ``exited`` means that its process exited. Best effort:
    blocks for up to two seconds and ignores an unreachable endpoint.
    """

def choose_address(wanted: list[str], towards: str) -> str:
    """Returns this host's address ("ip:0") on the first ``wanted`` interface or network that is up.

    If ``wanted`` is empty, returns the source address of the route to ``towards`` ("ip:port").
    """

def choose_server_address(wanted: list[str], peer: str) -> str:
    """As ``choose_address``, towards a host name. Without a route, returns any usable address."""

def other_addresses(wanted: list[str], chosen: str) -> list[str]:
    """Returns the usable addresses ("ip:0") besides ``chosen``; none if that is a loopback one."""

def make_offer(listening: list[str]) -> str:
    """Returns the offer of listeners: the advertised address and theirs, separated by commas."""

def read_offer(offer: str) -> list[str]:
    """Returns the addresses of an offer that this host should dial."""

def reach(offer: str, timeout_s: float) -> str:
    """Returns the first address of an offer that accepts a connection, which it closes."""

def network_interfaces() -> list[tuple[str, str, int, bool]]:
    """Returns (name, address, prefix length, is up) for each interface."""

def describe_plugin(name: str, directory: str) -> str:
    """Opens the "gloo" or "mpi" plugin in ``directory`` and describes its library and version.

    The library stays loaded, and a process can load only one MPI (HORA_MPI). Raises
    ``ResourceError``, which names what to install.
    """

def shutdown() -> None:
    """Leaves the job; pending handles get ``ShutDownError``. Does nothing if not initialized.

    First waits for the GPU, and raises if operations that had returned are aborted meanwhile.
    """

def enable_async_completion(tracker: Any) -> None:
    """Lets the job's NCCL operations complete once they are enqueued.

    If one is aborted later, the main thread raises the error at its next bytecode instruction,
    and again until the ``FailureTracker`` finds that the script has got it.
    """

def wait_for_device() -> None:
    """Blocks until the GPU has finished the operations that have returned. Raises if aborted."""

def check_gpu_results() -> None:
    """Raises if operations that had returned were aborted since ``init``. Does not wait."""

def abort(message: str) -> None:
    """Reports this rank's exit: its process sets fail with ``PeerFailedError(message)``."""

def failed_rank() -> int:
    """Returns the rank whose failure or early shutdown made operations fail here, or -1."""

def is_initialized() -> bool: ...
def topology() -> Topology:
    """Returns this rank's position in the group. Raises ``NotInitializedError``."""

def gpu_identity(uuid: str) -> str:
    """Returns a name that is equal on the ranks that NCCL considers to share the GPU ``uuid``."""

def choose_device(index: int) -> None:
    """Selects this rank's GPU; ``submit`` also selects the GPU of its tensors.

    Raises ``UsageError`` if another GPU is selected or the index is invalid, and ``ResourceError``
    if GPU support is missing.
    """

def chosen_device() -> int | None:
    """Returns this rank's GPU, or None if none is selected yet."""

class ExternalLaunches:
    """Orders the launches of PyTorch's NCCL backend on one GPU with the engine's. Thread-safe."""

    def __init__(self, plugin_directory: str, device: int) -> None:
        """Raises ``ResourceError`` if hora cannot use the GPU."""

    def begin(self, stream: int) -> None:
        """Keeps the engine from launching, and orders ``stream`` after its last operation."""

    def end(self, stream: int) -> None:
        """Lets the engine launch again once the work that is now on ``stream`` has completed."""

def set_cuda_callbacks(
    current_stream: Callable[[int], int],
    allocate: Callable[[int, int, int], Any],
    record: Callable[[Any], None],
    empty_cache: Callable[[int], None] | None = None,
    launch_needs: Callable[[], tuple[bool, bool]] | None = None,
) -> None:
    """Registers the PyTorch functions that the engine needs for GPU tensors.

    ``current_stream(device)`` is used if a tensor's class has no DLPack C exchange API.
    ``allocate(device, nbytes, stream)`` returns a stream-ordered uint8 tensor for an output.
    ``record(tensor)`` records that the current stream, which is not the submitting stream, uses the
    tensor. ``empty_cache(device)`` frees cached memory when the device is out of memory. Engine
    threads call ``allocate`` and ``empty_cache``. Each submission calls ``launch_needs``.
    """

class ProcessSetPlan:
    """This rank's part of a process set that has not been added yet."""

def plan_process_sets(sets: list[list[int]]) -> list[ProcessSetPlan]:
    """Reserves the memory for sets of ascending global ranks, without communication.

    Every rank calls this once per change. The caller then verifies with a collective that all ranks
    request the same change and have a plan.
    """

def add_process_set(plan: ProcessSetPlan) -> int:
    """Adds a process set and returns its id, equal on all ranks. Every rank must call this."""

def remove_process_set(process_set: int) -> None:
    """Removes a set after its pending operations finish. Every rank must call this."""

def process_sets() -> dict[int, list[int]]:
    """Returns the global ranks of every set by id, including sets without this rank."""

def symmetric_memory(process_set: int, nbytes: int, description: str) -> SymmetricMemory | None:
    """Allocates zeroed memory that all ranks of the set map; None for zero bytes or one rank.

    Collective over the set, with equal arguments; ``description`` is used in errors. An error is
    the same on every rank and leaves the set usable.
    """

def compression_errors(process_set: int, prefix: str) -> list[tuple[str, int, bytes]]:
    """Returns (name, index in its group, float32 bytes) of each residual with this name prefix.

    The total unsent error of a tensor is the sum of its residuals over all ranks.
    """

def set_compression_errors(process_set: int, name: str, tensor: int, values: Any) -> None:
    """Replaces one residual with ``values``, a buffer of float32."""

def free_compression_errors(process_set: int, prefix: str) -> None:
    """Makes each residual with this name prefix empty."""

class SavedResiduals:
    """A copy of one operation's residuals, with which the operation can be undone."""

    def save(self, process_set: int, name: str) -> None: ...  # before the operation starts
    def restore(self) -> None: ...  # after it has completed
    def zero(self) -> None: ...
    def values(self) -> list[bytes]: ...  # float32, by index in the group

def flush(process_set: int = 0) -> None:
    """Skips the batching delay for the operations submitted so far."""

def submit(
    name: str | None,
    input: Any | list[Any] | None,
    output: Any | list[Any] | None,
    options: Options,
    grouped: bool = False,
    will_wait: bool = False,
    /,
) -> Any:
    """Submits an operation and returns its handle, of the class that hora.torch registered.

    Returns None and does nothing if the engine cannot use a tensor as it is (see ``can_read``); the
    caller then converts the tensor or raises an error.

    Unnamed operations match in submission order, per kind and process set. Any number may be
    pending.

    ``output`` may be ``input``, and is allocated if it is None. Allgather and alltoall need no
    output (see ``Handle.gathered``), nor do barrier and join. A reducescatter's output has this
    rank's rows; the first (rows % size) ranks get one more than the others.

    With ``grouped``, ``input`` and ``output`` are lists that form one allreduce, allgather or
    reducescatter with one handle. ``will_wait`` means that the caller waits next and does the work
    itself, so no other thread is woken.

    All tensors are on the CPU or on one GPU, where the operation is ordered after the current
    stream. The engine keeps the tensors alive until the operation has finished, also on the GPU.

    Raises ``UsageError`` for invalid arguments, and ``NotInitializedError``.
    """

def run(name: str | None, input: Any, output: Any, options: Options, /) -> Any:
    """Submits an operation, waits for it without creating a handle, and returns the output.

    The output of an allgather or alltoall is a ``Gathered``.
    """

def can_read(tensor: Any) -> bool:
    """Returns True if the engine can use the tensor as it is: dense, row-major, on CPU or GPU.

    Returns False for tensor subclasses and for negative or conjugate views.
    """

def forget_names(process_set: int | None = None) -> None:
    """Restarts the counters of unnamed operations, in one process set or in all.

    Every rank calls this at the same point: when it joins a group, and after ``join()``, because
    ranks may have submitted different numbers of operations before that call.
    """

def set_tensor_types(*types: type) -> None:
    """Registers PyTorch's tensor classes: torch.Tensor and torch.nn.Parameter."""

def set_torch_callbacks(
    handle_class: type[Handle],
    empty_like: Callable[[Any], Any],
    mark_changed: Callable[[tuple[Any, ...]], None],
    is_profiling: Callable[[], bool],
    profiled: Callable[[str, str], AbstractContextManager[Any]],
) -> None:
    """Registers the handle class and the PyTorch functions that the engine needs.

    ``empty_like`` allocates an output. ``mark_changed`` receives tensors that were written in
    place. ``profiled(kind, name)`` returns a profiler range, used while ``is_profiling()``.
    """

def metrics() -> dict[str, int]:
    """Returns the counters since init: submitted, agreed, completed, failed, batches, and more."""

def rank_report(is_complete: bool = False) -> str:
    """Returns this rank's report as JSON; see ``hora.diagnosis.report``. Releases the GIL."""

def report_fixed_shares() -> None:
    """States in the report that the script divides calls without ``shares="auto"``."""

def thread_wait_seconds() -> float:
    """Returns how long the calling thread and autograd's threads have waited for other ranks."""

def set_wait_observer(observer: Callable[[bool], object] | None) -> None:
    """Calls ``observer(True)`` before and ``observer(False)`` after each of those waits.

    That includes each call that makes a CUDA stream wait for an operation. A wait that raises an
    exception has no second call. The process has one observer.
    """

def divide_by_cost(
    lengths: Sequence[int], shares: Sequence[float], pieces: int | None
) -> tuple[list[int], list[tuple[int, int]]]:
    """Returns the row indices by rank and piece, and each piece's rank and number of rows.

    The ranks' costs are proportional to ``shares``. Each rank gets at most ``pieces`` pieces. The
    first row of a piece is its longest. See csrc/hora/division/divide_by_cost.h.
    """

def piece_cost(rows: int, length: int) -> float:
    """Returns the cost that ``divide_by_cost`` assumes for rows that are padded to ``length``."""

def set_group_labels(group: int, name: str, desc: str) -> None:
    """Sets the ``group_name`` and ``group_desc`` that reports and messages show."""

def set_torch_nccl_route(group: int, route: str) -> None:
    """Describes in reports how a group uses PyTorch's NCCL. It then logs the loss of a rank."""

def processor() -> dict[str, str]:
    """Returns the ``kernels`` and ``copies`` strategies selected for this CPU."""

def collect_reports(
    timeout_s: float, stacks: bool, sockets: list[str] | None = None
) -> list[tuple[int, str, int, bytes, bytes, bytes]]:
    """Returns each rank's fields of ``hora.diagnosis.collect.RankReport``."""

def status_setdefault(
    rank: int, key: str, value: str, ttl_s: float, timeout_s: float
) -> str | None:
    """Stores ``value`` at ``rank``, unless it is empty or ``key`` has an unexpired value there.

    Returns the stored value, "" if there is none, or None if the rank has not answered.
    """

def pending() -> list[tuple[int, str, str, float]]:
    """Returns (process set, kind, name, age in seconds) of each pending operation."""

def tuning() -> dict[str, int]:
    """Returns the current fusion threshold and the chunk, small allreduce and urgent sizes."""

def set_log_level(level: str) -> None:
    """Sets this rank's log level: trace, debug, info, warning, error or off."""

def start_timeline(path: str, mark_cycles: bool = False, process_set: int = 0) -> None:
    """Writes a Chrome trace of this rank's operations to ``path`` until ``stop_timeline``."""

def stop_timeline() -> None:
    """Finishes the file. Raises ``UsageError`` if no timeline is being written."""

def torch_ops_api() -> int:
    """Returns the permanent address of the function table that ``hora/_torch_ops.so`` calls."""

class Vote:
    """Starts a bitwise OR over the ranks, as an allreduce that can be fused with gradients."""

    def __init__(self, name: str, bits: bytes, options: Options) -> None: ...
    def wait(self) -> bytes: ...

class GraphSearch:
    """Gives each node of an autograd graph a mask of bits. See ``graph_search.h``."""

    def __init__(self, parameter: type, parameter_bits: int) -> None: ...
    def mask_of(self, root: Any, on_function: Callable[[Any], tuple[int, bool]]) -> int: ...
    def nodes(self) -> list[Any]: ...
    @property
    def leaves(self) -> list[Any]: ...
    @property
    def has_plain_leaf(self) -> bool: ...
    @property
    def first_number(self) -> int: ...

class NewObjects:
    """The instances of a class that are newer than this object. See ``new_objects.h``."""

    def __init__(self, kind: type) -> None: ...
    def update(self) -> None: ...
    def __contains__(self, item: object) -> bool: ...
    def __call__(self, phase: str, info: object) -> None: ...  # for gc.callbacks

class GradientCounts:
    @property
    def frozen(self) -> list[int]: ...  # the parameters that do not require grad
    @property
    def of_frozen(self) -> int: ...  # their gradients
    @property
    def missing(self) -> int: ...  # the other parameters without a gradient
    @property
    def sparse(self) -> int: ...

class GradientRecords:
    """Answers questions about all gradients of an optimizer. See ``gradient_records.h``."""

    def holds(self, groups: Any) -> bool: ...  # whether the param_groups match ours, in order
    def count(self) -> GradientCounts: ...
    def present(self) -> list[int]: ...  # the parameters that have a gradient
    def gpu_signature(self, omitted: Sequence[int], lazy: type) -> bytes: ...
    def assigned(self, includes_modified: bool) -> list[int]:
        """Returns the gradients that exist, and have been replaced since ``remember``."""
    def watch(self, indices: Sequence[int]) -> None: ...  # replaces the watched gradients
    def freed(self) -> list[int]: ...  # the watched gradients that their parameters no longer have
    def find_modified(self) -> int | None: ...  # a gradient that has changed since its hook
    def remember(self) -> None: ...  # records the identity and the version of every gradient
    def changes(self, accumulated: int | None = None) -> list[tuple[int, bool]]:
        """Returns (index, is another tensor) per gradient that has changed since ``remember``."""

class Overlap:
    """What the hook of a gradient sends: nothing, a private copy, or the gradient itself."""

    NONE: Overlap
    COPY: Overlap
    IN_PLACE: Overlap

class CopyTask:
    """Copies a gradient to its buffer, unless the engine's thread has done so."""

    def __call__(self) -> int: ...  # returns the checksum

class GradientSender:
    """Owns the memory in which gradients are reduced. See ``gradient_sender.h``."""

    keeps_layouts: bool  # channels-last gradients are sent in memory order

    def __init__(
        self,
        records: GradientRecords,
        options: Options,
        *,
        checksum: Callable[[Any], int],
        use_count: Callable[[int], int],
        clone_all: Callable[[list[Any]], list[Any]],
        copy_all: Callable[[list[Any], list[Any]], None],
        multiply_all: Callable[[list[Any], float], object],
        zero_all: Callable[[list[Any]], object],
        defer_copy: Callable[[Any, CopyTask], bool],
    ) -> None: ...
    def set_weighted(self, is_weighted: bool) -> None: ...  # if so, it submits only with a factor
    def set_factor(self, factor: float | None) -> None: ...  # multiplies weighted gradients
    def multiplied(self, indices: Sequence[int] | None) -> list[Any]:
        """Returns aliases of those of these gradients, or of all, that it has multiplied."""
    def set_holding(self, is_holding: bool) -> None:
        """Makes the hooks hold small CPU gradients back until a reset. False submits them."""
    def send_held(self) -> None: ...  # submits them like ``send_remaining``
    def sent(self) -> list[int]: ...
    def set_route(self, index: int, key: str, is_direct: bool, overlap: Overlap) -> None: ...
    def send_remaining(self) -> bool:
        """Submits the plain gradients. Returns False if the caller must submit others."""
    def set_buckets(self, buckets: Sequence[tuple[str, Sequence[int]]]) -> None:
        """Replaces the buckets: the name of each one's operation, and its gradients."""
    def take(self, indices: Sequence[int], overlap: Overlap) -> list[Any]:
        """Marks gradients as sent by the caller, and returns the tensors to reduce in place."""
    def flush(self) -> None: ...  # skips the batching delay
    def separate(self, others: Sequence[GradientRecords]) -> None:
        """Gives new memory to each gradient that overlaps another, here or in ``others``."""
    def copies(self) -> list[int]: ...  # the gradients whose copies are in flight
    def lost_copies(self) -> list[int]: ...  # those of them whose process set has ended
    def is_sent(self, index: int) -> bool: ...
    def changed(self, overlap: Overlap) -> list[int]:
        """Returns the gradients in flight that were sent in this way, and have changed since."""
    def checksum(
        self, names: list[str], of_gradient: Callable[[Any], int]
    ) -> tuple[int, list[int]]:
        """Returns the checksum of the CPU gradients, and the indices of the other gradients."""
    def deliver(self, indices: Sequence[int] | None) -> dict[int, HoraError]:
        """Waits for these gradients or all, gives them their results, and returns the errors."""
    def discard(self, indices: Sequence[int]) -> None:
        """Waits for these gradients, ignores their results, and marks them as unsent."""

class GradientCollector:
    """The autograd hook, which counts backward passes. See ``gradient_collector.h``."""

    def __init__(
        self,
        records: GradientRecords,
        sender: GradientSender,
        *,
        on_first_pass: Callable[[int], None],
        on_first_ready: Callable[[], None],
        on_ready: Callable[[int], None],
        on_further_pass: Callable[[int], None],
        on_foreign: Callable[[int], None],
        on_unknown_pass: Callable[[], None] | None,
        is_last_hook: Callable[[int], bool] | None,
    ) -> None: ...
    def configure(
        self,
        passes: int,
        counts_passes: bool,
        on_gradient: Callable[[int], None] | None,
        on_every_pass: Callable[[int], None] | None,
    ) -> None: ...
    @property
    def lock(self) -> AbstractContextManager[bool]: ...  # reentrant; each hook holds it
    def open_pass(self, may_send: bool) -> None: ...
    def close_pass(self) -> list[int]: ...  # returns the gradients that the pass has accumulated
    def set_parameter(self, index: int, parameter: Any) -> None: ...  # replaces or appends it
    def set_view(self, index: int, view: Any) -> None: ...  # stores its gradients in ``view``
    def hook(self, index: int) -> Callable[[Any], None]:
        """Returns the hook for ``register_post_accumulate_grad_hook``."""
    def ready_order(self) -> list[int]: ...  # the ready gradients, the earliest first
    def passes_left(self, index: int) -> int: ...
    def reset(self) -> None: ...  # also resets the records and the sender
