"""hora as a backend of ``torch.distributed``: ``init_process_group("hora")``.

With this backend, DDP, FSDP and everything else built on process groups run on hora's engine.
Scripts do not need to import this package. Each process group is a separate group of the engine,
whose ranks rendezvous through the store that PyTorch provides.
"""

from hora.torch.distributed.ddp_hooks import compress_gradients as compress_gradients
from hora.torch.distributed.factory import join as join
from hora.torch.distributed.process_group import HoraProcessGroup as HoraProcessGroup

__all__ = ["HoraProcessGroup", "compress_gradients", "join"]
