"""hora as a backend of ``torch.distributed``: ``init_process_group("hora")``.

With this backend, DDP, FSDP and everything else built on process groups run on hora's engine.
Scripts do not need to import this package. Each process group is a separate group of the engine,
whose ranks rendezvous through the store that PyTorch provides.
"""

import torch

from hora.errors import UsageError

if tuple(map(int, torch.__version__.split(".")[:2])) < (2, 11):
    raise UsageError(
        "hora's torch.distributed backend needs PyTorch 2.11 or newer, but this is PyTorch "
        f"{torch.__version__}. Upgrade it with: pip install --upgrade torch"
    )

from hora.torch.distributed.ddp_hooks import compress_gradients as compress_gradients
from hora.torch.distributed.factory import join as join
from hora.torch.distributed.flight_recorder import flight_recorder_trace as flight_recorder_trace
from hora.torch.distributed.process_group import HoraProcessGroup as HoraProcessGroup

__all__ = ["HoraProcessGroup", "compress_gradients", "flight_recorder_trace", "join"]
