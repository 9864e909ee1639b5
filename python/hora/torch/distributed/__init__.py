"""hora as a backend of ``torch.distributed``: ``init_process_group("hora")``.

With this backend, DDP, FSDP and everything else built on process groups run on hora's engine.
Scripts do not need to import this package. Each process group is a separate group of the engine,
whose ranks rendezvous through the store that PyTorch provides.
"""

from typing import TYPE_CHECKING

from hora._internal.lazy_import import lazy_getattr
from hora.torch_patches.private_names import require

require("backend")

if TYPE_CHECKING:
    from hora.legacy_c10d.process_group import HoraProcessGroup
    from hora.torch.distributed.ddp_hooks import compress_gradients
    from hora.torch.distributed.factory import join
    from hora.torch.distributed.flight_recorder import flight_recorder_trace
else:
    __getattr__ = lazy_getattr(
        __name__,
        {
            "hora.legacy_c10d.process_group": ["HoraProcessGroup"],
            "hora.torch.distributed.ddp_hooks": ["compress_gradients"],
            "hora.torch.distributed.factory": ["join"],
            "hora.torch.distributed.flight_recorder": ["flight_recorder_trace"],
        },
    )

__all__ = ["HoraProcessGroup", "compress_gradients", "flight_recorder_trace", "join"]
