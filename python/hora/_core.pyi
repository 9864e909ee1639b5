"""The C++ engine of this process. Users see it through ``hora.torch``."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from typing_extensions import Self

from hora.errors import HoraError
from hora.process_sets import ProcessSet

_H = TypeVar("_H", bound="Handle")

UpdateRule = tuple[int, float, float, float, float, float]  # see ParameterClient
Tensors = Sequence[tuple[str, Any, Any, UpdateRule, Sequence[Any], int]]
CodecTerms = tuple[int, bool, bool, float]  # Codec.terms
Codecs = Sequence[CodecTerms]

# OpKind
ALLREDUCE: int
ALLGATHER: int
BROADCAST: int
BARRIER: int
ALLTOALL: int
REDUCESCATTER: int
JOIN: int

# ReduceOp, with Horovod's numbers
AVERAGE: int
SUM: int
ADASUM: int
MIN: int
MAX: int
PRODUCT: int

__version__: str

class Options:
    """What an operation is to do, besides its name and its tensors; it does not change.

    Raises ``UsageError`` that names the argument and what it should be.
    """

    kind: int
    reduce_op: int  # of allreduce and reducescatter, as are the factors; given None: the average
    root_rank: int  # of broadcast: the rank of the whole job
    prescale: float
    postscale: float
    process_set: int  # given as a ProcessSet or as its number
    splits: list[int] | None  # of alltoall: rows for each rank of the set; None: as many for each
    priority: int
    compression: CodecTerms
    def __new__(
        cls,
        kind: int,
        /,
        *,
        reduce_op: int | None = ...,
        root_rank: int = -1,
        prescale: float = 1.0,
        postscale: float = 1.0,
        process_set: ProcessSet | int = 0,
        splits: list[int] | None = None,
        priority: int = 0,
        compression: CodecTerms = ...,
    ) -> Self: ...

class Handle:
    """One submitted operation; completes exactly once.

    ``Handle(other, result)`` is the same operation, with another result; so is an object of a
    derived class.
    """

    name: str
    def __new__(cls, other: Handle, result: Any = None) -> Self: ...
    def done(self) -> bool:
        """Whether wait() would not block, and a GPU is past the operation, too."""
    def poll(self) -> bool: ...
    def completed(self) -> bool:
        """Whether wait() would not block."""
    def __call__(self) -> Any: ...
    def wait(self, timeout: float | None = None) -> Any:
        """Blocks (working on the engine's behalf) until completed; raises the operation's error.

        What the current stream of a GPU gets from then on comes after the operation.

        Returns the result: the output, as it was given or made.

        ``timeout`` in seconds raises ``WaitTimeoutError`` and leaves the operation running.
        Ctrl-C is honoured. May be called again after completion.
        """
    def gathered(self) -> list[Gathered]:
        """The results of a finished allgather or alltoall, one per tensor."""
    def last_joined(self) -> int:
        """The global rank that joined last, of a finished join."""
    def source(self) -> int:
        """The other rank of a finished message, as a place in its set; else -1."""

class Gathered:
    """Bytes of all ranks in rank order, owned by C++ until the last tensor over them is gone."""

    first_dims: list[int]  # rows from every rank of the set; of an alltoall, the received splits
    nbytes: int  # 0 where they have gone into the output that the operation was given
    memory: Any  # on a GPU: the tensor that the allocator of set_device_calls gave; else None
    def __dlpack__(self, **kwargs: Any) -> Any:
        """A one-dimensional uint8 tensor; view it as the dtype that was gathered."""
    def __dlpack_device__(self) -> tuple[int, int]: ...

class SymmetricMemory:
    """This rank's slice of memory that all ranks of a set see; lives as long as tensors over it."""

    nbytes: int
    def __dlpack__(self, **kwargs: Any) -> Any:
        """A one-dimensional uint8 tensor over the slice."""
    def __dlpack_device__(self) -> tuple[int, int]: ...

class Topology:
    rank: int
    size: int
    local_rank: int
    local_size: int
    cross_rank: int
    cross_size: int
    def __init__(
        self, rank: int, size: int, local_rank: int, local_size: int, cross_rank: int,
        cross_size: int,
    ) -> None: ...  # fmt: skip

def init(
    topology: Topology,
    rendezvous: str,
    key: bytes,
    listen_fd: int,
    store: str = "",
    job_id: str = "",
    interfaces: list[str] = ...,
    check: Callable[[], None] | None = None,
) -> None:
    """Starts the engine; blocks until all ranks are there, time is up, or ``check()`` raises.

    On one host they meet at ``rendezvous``, where ``listen_fd`` is -1 on every rank but 0; on
    several hosts at the ``store`` ("ip:port"). A failure leaves the process as before: try again.
    """

def join_group(
    topology: Topology,
    rendezvous: str,
    key: bytes,
    listen_fd: int,
    store: str,
    job_id: str,
    interfaces: list[str],
    patience: float,
) -> int:
    """As ``init``, for a group beside the job's, with ranks of its own: the number it has here.

    ``Options`` take it as a process set. ``patience``, in seconds, is for the others to come, and
    for them to submit what this rank has submitted.
    """

def set_patience(group: int, seconds: float) -> None:
    """Changes the patience of such a group, on this rank and for what is submitted from now on.

    Raises ``NotInitializedError``.
    """

def leave_group(group: int) -> None:
    """As ``shutdown``, for such a group."""

def abort_group(group: int, message: str) -> None:
    """As ``abort``, for such a group. Raises ``NotInitializedError``."""

class StoreServer:
    """Where the ranks of several hosts meet. Listens on ``address`` ("ip:port", 0: any port)."""

    def __init__(self, address: str, job_id: str, key: bytes) -> None: ...
    address: str
    def close(self) -> None:
        """Whoever waits in the store is told that it is gone."""

class ParameterServer:
    """Keeps parameters, on a thread of its own. Listens on ``address`` ("ip:port", 0: any port).

    Goes on from ``snapshot``, a file to which it saves every so many seconds and at the end.
    """

    def __init__(
        self, address: str, job_id: str, key: bytes, snapshot: str = "", save_every: float = 10.0
    ) -> None: ...
    address: str
    def close(self) -> None: ...

class ParameterClient:
    """A worker's way to such servers. Connects when it has something to say; one thread at a time.

    ``place`` is the number of the workers' group, which tells it from all others, this one's place
    among them, and how many they are. ``staleness`` may be infinite.

    A tensor is given as (name, values, push, rule, moments, updates), float32 on the CPU. Servers
    that do not know it begin with its values, moments and number of updates. ``rule`` says how the
    push counts: 0, 1, 0, 0, 0, 0 for a change of the values; for a gradient, 1 (SGD), 2 (with
    Nesterov's momentum), 3 (Adam) or 4 (AdamW), and then learning rate, weight decay, momentum or
    β₁, dampening or β₂, and ε.
    """

    def __init__(
        self,
        servers: list[str],
        job_id: str,
        key: bytes,
        rank: int,
        place: tuple[int, int, int],
        staleness: float,
        damps: bool,
        patience: float,
    ) -> None: ...
    def exchange(self, step: int, weight: float, tensors: Tensors, codecs: Codecs = ()) -> None:
        """Pushes, by codecs if there are any, and waits for the values, which replace these."""
    def read(self, tensors: Tensors) -> list[int]:
        """Gets values and moments as they are now; returns the numbers of updates in them."""
    def rest(self) -> None:
        """Until this one pushes again, no worker waits for it."""
    staleness: int  # the most steps that it has been ahead of the slowest

def moments_of(rule: UpdateRule) -> int:
    """How many numbers of its own a rule keeps for each of a parameter's."""

def coded_bytes(codec: CodecTerms, count: int) -> int:
    """How many bytes a codec makes of so many numbers."""

def encode(codec: CodecTerms, values: Any, to: Any) -> None:
    """Fills ``to``, of uint8, with the numbers of a float32 tensor on the CPU."""

def decode(codec: CodecTerms, message: Any, values: Any) -> None:
    """Does the opposite. Raises ValueError for what ``encode`` makes of no such tensor."""

def copy_past_caches(to: Any, source: Any) -> bool:
    """False, with nothing done, unless both tensors are dense, on the CPU and of as many bytes."""

def checksum(tensors: Sequence[Any]) -> int:
    """The sum of the CRC-32C of those that are dense and on the CPU."""

def send(tensor: Any, to: int, tag: int, process_set: int = 0) -> Handle:
    """A message to another rank of the set, given by its place there.

    It meets the ``receive`` with the same tag, in the order of the calls. Raises TypeError for a
    tensor that the engine cannot work on as it is.
    """

def receive(tensor: Any, source: int, tag: int, process_set: int = 0) -> Handle:
    """The other end of ``send``; ``source`` -1 takes a message of any rank."""

def settings_problem() -> str:
    """What ``init`` would say of this process's HORA_ variables; "" when they are sound."""

def tell_peers(
    store: str, rendezvous: str, job_id: str, key: bytes, rank: int, problem: str
) -> None:
    """For a rank that will not join (or -1): those who wait at this place fail with ``problem``.

    Blocks for a second or two; tells nobody, silently, where nobody can be reached.
    """

def choose_address(wanted: list[str], towards: str) -> str:
    """The address of this host ("ip:0") on the first of these interfaces and networks that is up.

    Without any, the one from which the kernel speaks to ``towards`` ("ip:port").
    """

def network_interfaces() -> list[tuple[str, str, int, bool]]:
    """Name, address, length of the network's prefix, and whether it is up."""

def describe_plugin(name: str, directory: str) -> str:
    """Opens the plugin "gloo" or "mpi" of this folder: its library's version, in words.

    The library stays open, and a process can open one MPI only (HORA_MPI). Raises ResourceError
    that says what to install.
    """

def shutdown() -> None:
    """Leaves the group; open handles get ``ShutDownError``. Does nothing when not initialised."""

def abort(message: str) -> None:
    """Ends the group for all ranks with ``PeerFailedError(message)``: this rank is failing."""

def failed_rank() -> int:
    """Whose end, by failure or before its time, has failed operations here; -1: nobody's."""

def is_initialized() -> bool: ...
def topology() -> Topology:
    """Raises ``NotInitializedError``."""

def choose_device(index: int) -> None:
    """The rank works on this GPU from now on; ``submit`` chooses that of its tensors as well.

    Raises ``UsageError`` when it works on another one already or there is none of that number, and
    ``ResourceError`` that says what GPUs need and is missing.
    """

def chosen_device() -> int | None:
    """The GPU that this rank works on; None as long as nobody has chosen."""

def set_device_calls(
    current_stream: Callable[[int], int],
    allocate: Callable[[int, int, int], Any],
    record: Callable[[Any], None],
    empty_cache: Callable[[int], None] | None = None,
) -> None:
    """What the engine needs of PyTorch on GPUs.

    ``current_stream(device)`` is asked where a tensor's class has no DLPack C exchange API.
    ``allocate(device, nbytes, stream)`` makes memory for a result, a tensor of uint8 in the order
    of the stream; it is called on the engine's threads. ``record(tensor)`` says that the current
    stream, another one than at the submission, uses an operand as well. ``empty_cache(device)``
    is called on the engine's threads where memory is short: it gives back what was freed and kept.
    """

def add_process_set(ranks: list[int]) -> int:
    """Makes a process set of ascending global ranks; returns its id, the same on every rank.

    Collective over all ranks, which have made sure that they pass the same ranks; blocks until
    every member can be spoken to. Ids grow and are not used again.
    """

def remove_process_set(process_set: int) -> None:
    """Collective over all ranks; members finish first what they have pending in the set."""

def process_sets() -> dict[int, list[int]]:
    """Global ranks of every set that exists, by id, those without this rank included."""

def symmetric_memory(process_set: int, nbytes: int, what: str) -> SymmetricMemory | None:
    """Memory that all ranks of the set see, zeros; None for no bytes, or with one rank.

    Collective over the set, with the same arguments; ``what`` describes them to people. An error is
    the same on every rank, and the group goes on.
    """

def compression_errors(process_set: int, prefix: str) -> list[tuple[str, int, bytes]]:
    """What is yet to come of tensors that were sent compressed: name, place in its group, floats.

    Of those whose name begins so. What all ranks have is to be added up.
    """

def set_compression_errors(process_set: int, name: str, tensor: int, values: Any) -> None:
    """Puts other ones in their place; ``values`` is a buffer of floats."""

def flush(process_set: int = 0) -> None:
    """Says that nothing more will be submitted for now; what has been need not wait for company."""

def submit(
    name: str | None,
    input: Any | list[Any] | None,
    output: Any | list[Any] | None,
    options: Options,
    grouped: bool = False,
    will_wait: bool = False,
    /,
) -> Any:
    """Submits an operation; returns its handle, of the class given to ``set_torch_calls``.

    Returns None, with nothing done, when the engine cannot work on one of the tensors as it is: the
    caller prepares it, or says what is wrong (see ``can_read``).

    Operations without a name meet in the order in which each rank submits them, per kind and
    process set; there may be 256 of them under way, and the next one waits for the first.

    ``output`` may be ``input``. It is made where it is None; allgather and alltoall have none (see
    ``Handle.gathered``), nor have barrier and join.

    ``grouped`` says that ``input`` and ``output`` are lists, for an allreduce, allgather or
    reducescatter: one operation, one handle. ``will_wait`` says that the caller waits next, and so
    does the work: no other thread is woken for it.

    Tensors are kept alive until the operation is done. They are all of the CPU or all of one GPU,
    where the operation comes after what the current stream has got so far; there, they are kept
    alive until the device is past it.

    A reducescatter's output has the rows that this rank receives: the first (rows % size) ranks get
    one more than the others. Raises ``UsageError`` for what cannot work, ``NotInitializedError``.
    """

def run(name: str | None, input: Any, output: Any, options: Options, /) -> Any:
    """``submit`` and ``wait`` in one, without a handle: returns the output."""

def can_read(tensor: Any) -> bool:
    """Whether the engine can work on it as it is: dense row-major memory on the CPU or a GPU.

    Subclasses of PyTorch's tensors are not read, nor are views that negate or conjugate.
    """

def forget_names(process_set: int | None = None) -> None:
    """Numbers operations without a name from 0 again, in one process set or in all.

    Called on every rank at the same point: when the process joins a group, and after ``join()``,
    before which some ranks have submitted more than others.
    """

def set_tensor_types(*types: type) -> None:
    """PyTorch's own classes of tensors: torch.Tensor and torch.nn.Parameter."""

def set_torch_calls(
    handle_class: type[Handle],
    empty_like: Callable[[Any], Any],
    mark_changed: Callable[[tuple[Any, ...]], None],
    is_profiling: Callable[[], bool],
    profiled: Callable[[str, str], AbstractContextManager[Any]],
) -> None:
    """What the engine needs of PyTorch and gives to its users.

    ``empty_like`` makes an output; ``mark_changed`` is told of tensors that were written in place;
    ``profiled(kind, name)`` is asked for a range of the profiler while ``is_profiling()``.
    """

def metrics() -> dict[str, int]:
    """Counters since init: submitted, submitted_bytes, agreed, completed, failed, batches, …."""

def processor() -> dict[str, str]:
    """What has been chosen for this processor: ``kernels`` and ``copies``."""

def pending() -> list[tuple[int, str, str, float]]:
    """Operations of this rank that are not done: process set, kind, name, age in seconds."""

def tuning() -> dict[str, int]:
    """In force now: fusion_threshold_bytes, chunk_bytes, small_allreduce_bytes, urgent_bytes."""

def set_log_level(level: str) -> None:
    """One of trace, debug, info, warning, error, off; from now on, on this rank."""

def start_timeline(path: str, mark_cycles: bool = False) -> None:
    """Writes a Chrome trace of this rank's operations to ``path`` until ``stop_timeline``."""

def stop_timeline() -> None:
    """Completes the file; raises ``UsageError`` when none is being written."""

def torch_ops_api() -> int:
    """Where the table of functions is that ``hora/_torch_ops.so`` calls; valid for ever."""

class GradientCollector:
    """The gradients of one optimizer on their way to the engine, with no Python in between.

    Counts backward passes by its hooks, and submits gradients that are dense and floating, of the
    CPU or a GPU: each by its hook when ``early``, else all by ``submit``. Of others it tells by
    ``on_ready(index)`` (when ``early``) and by leaving them out of ``submit``. A gradient beyond
    ``passes`` goes to ``on_overrun(index)``, which raises; one that cannot be copied into the
    parameter's view to ``on_foreign(index)``.
    """

    early: bool
    reduced: bool  # no gradient has come since the caller set it
    accumulates_only: bool  # passes are not counted
    has_pending: bool  # a gradient has come that has not been forgotten
    passes: int  # how many backward passes make a gradient
    def __init__(
        self,
        reduce_op: int,
        prescale: float,
        postscale: float,
        process_set: int,
        passes: int,
        on_ready: Callable[[int], None],
        on_overrun: Callable[[int], None],
        on_foreign: Callable[[int], None],
    ) -> None: ...
    def add(self, parameter: Any, direct: bool) -> None:
        """``direct``: its gradient may be submitted here, by itself and as it is."""
    def hook(self, index: int) -> Callable[[Any], None]:
        """For ``register_post_accumulate_grad_hook``."""
    def exchange(self, index: int, parameter: Any) -> None: ...  # puts it in the place of another
    def holds(self, groups: Any) -> bool: ...  # the parameters of these param_groups, in order
    def set_key(self, index: int, key: str) -> None: ...
    def set_direct(self, index: int, direct: bool) -> None: ...
    def set_view(self, index: int, view: Any) -> None:
        """From now on gradients of this parameter are moved into ``view``."""
    def view(self, index: int) -> Any | None: ...
    def set_passes(self, passes: int) -> None: ...
    def submit(self) -> int:
        """Submits what has come; returns how many are under way, the caller's included."""
    def wait(self) -> None:
        """Blocks until all that was submitted here is completed; Ctrl-C is honoured.

        What the current stream of a GPU gets from then on comes after it.
        """
    def reduce_all(self) -> bool:
        """``submit``, ``wait`` and ``forget``; False where the caller has to go on with these."""
    def troubles(self) -> list[tuple[int, HoraError | None]]:
        """Where something is amiss: index, and the error, or None if somebody has changed it."""
    def mark_changed(self) -> None: ...  # tells autograd of those that were reduced here
    def expect(self, index: int, gradient: Any, reduction: Any) -> None:
        """Says that the caller is reducing this one, and what it will need to end that."""
    def reclaim(self, indices: Sequence[int] | None = None) -> list[tuple[int, bool, Any]]:
        """Hands back, once, what was expected for these parameters, or all.

        Each with its index, and whether nobody changed the gradient meanwhile.
        """
    def is_under_way(self, index: int) -> bool: ...
    def passes_left(self, index: int) -> int: ...
    def forget(self) -> None: ...  # all gradients may be computed anew
    def start_over(self) -> None:
        """Those may that are not under way."""
