"""Three ranks check that the errors of a subgroup name global ranks."""

import os
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hora.errors import ErrorReason, PeerFailedError, StallError

dist.init_process_group("hora")
rank = dist.get_rank()
stalling = dist.new_group([1, 2])
dying = dist.new_group([1, 2])

if rank == 1:
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=1), stalling)
    expected = "rank 2 never submitted .* rank 1 has waited .* give the group a longer timeout"
    with pytest.raises(StallError, match=expected) as stall:
        dist.all_reduce(torch.ones(1), group=stalling)
    assert stall.value.late_rank == 2
dist.barrier()

if rank == 2:
    for peer in (0, 1):  # an earlier exit could fail their barrier
        dist.recv(torch.ones(1), peer)
    os._exit(0)
dist.send(torch.ones(1), 2)
if rank == 1:
    with pytest.raises(PeerFailedError, match=r"rank 2 \(pid \d+\) died") as death:
        dist.all_reduce(torch.ones(1), group=dying)
    assert (death.value.reason, death.value.ranks) == (ErrorReason.PEER_EXITED, (2,))
