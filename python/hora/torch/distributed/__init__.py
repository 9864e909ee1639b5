"""hora as a backend of ``torch.distributed``: ``init_process_group("hora")``.

With this backend, DDP, FSDP and everything else built on process groups run on hora's engine.
Scripts do not need to import this package. Each process group is a separate group of the engine,
whose ranks rendezvous through the store that PyTorch provides.
"""

from hora.torch_patches.private_names import require

require("backend")

# ruff: noqa: E402 - the modules below use the names that have been checked
from hora.torch.distributed.ddp_hooks import compress_gradients as compress_gradients
from hora.torch.distributed.factory import join as join
from hora.torch.distributed.flight_recorder import flight_recorder_trace as flight_recorder_trace
from hora.torch.distributed.process_group import HoraProcessGroup as HoraProcessGroup

__all__ = ["HoraProcessGroup", "compress_gradients", "flight_recorder_trace", "join"]
