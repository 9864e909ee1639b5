"""hora as a backend of ``torch.distributed``: ``init_process_group("hora")``.

Nobody needs to import this. DDP, FSDP and whatever else stands on process groups then runs on
hora's engine. Each process group is a group of the engine; its ranks meet through the store that
PyTorch hands over.
"""

from hora.torch.distributed.ddp_hooks import compress_gradients as compress_gradients
from hora.torch.distributed.factory import join as join
from hora.torch.distributed.process_group import HoraProcessGroup as HoraProcessGroup

__all__ = ["HoraProcessGroup", "compress_gradients", "join"]
