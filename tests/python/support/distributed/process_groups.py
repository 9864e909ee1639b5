"""Process groups on Gloo and on hora in one process, for tests that compare the two."""

from __future__ import annotations

import os
from datetime import timedelta
from unittest import mock

import hora
import pytest
import torch
import torch.distributed as dist
from hora._internal.torch_releases import needs_legacy_backend
from hora.errors import MismatchError
from hora.torch.distributed import HoraProcessGroup
from hora.torch_patches import replace_gloo

TIMEOUT = timedelta(seconds=60)
GLOO_HAS_ALL_TO_ALL = torch.__version__ >= "2.13"  # the form with lists
IS_LEGACY = needs_legacy_backend()  # hora replaces the whole ProcessGroup
legacy_only = pytest.mark.skipif(not IS_LEGACY, reason="PyTorch's own ProcessGroup does this")
needs_backend_base = pytest.mark.skipif(IS_LEGACY, reason="needs dist.BackendBase")


def new_gloo_group(ranks=None):
    """Returns a group of PyTorch's own Gloo backend, also under ``--replace-gloo``."""
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "lo")
    with mock.patch.dict(os.environ, HORA_REPLACE_GLOO="0", GLOO_SOCKET_IFNAME=interface):
        group = dist.new_group(ranks, TIMEOUT, "gloo")
    assert not isinstance(group, HoraProcessGroup)
    return group


def new_hora_group(ranks=None):
    """Returns a group of the default group's backend, which must be hora."""
    group = dist.new_group(ranks, TIMEOUT)
    assert group is dist.GroupMember.NON_GROUP_MEMBER or isinstance(group, HoraProcessGroup)
    return group


def new_switched_group():
    """Returns the group that a program gets for "gloo" under ``--replace-gloo``."""
    replace_gloo.install()
    with mock.patch.dict(os.environ, HORA_REPLACE_GLOO="1"):
        group = dist.new_group(timeout=TIMEOUT, backend="gloo")
    assert isinstance(group, HoraProcessGroup)
    assert dist.get_backend(group) == "gloo"
    return group


def place_on_hosts(patch, rank, size):
    """Makes new process groups treat each half of the ranks as a host. They use the loopback."""
    patch.setattr("hora._core.host_identity", lambda: f"{2 * rank // size}")
    # A derived group would keep the hosts of its parent.
    patch.setattr("hora.torch.distributed.communicator.Job.can_derive", lambda job, spec: False)
    patch.setenv("HORA_NETWORK_INTERFACES", "lo")


def negotiates_first():
    """Returns whether a call's data waits for its negotiation, as it does in shared memory."""
    backend = os.environ.get("HORA_BACKEND", "tcp")
    return not (backend == "flat-tcp" or (backend == "tcp" and hora.cross_size() > 1))


def raise_mismatch_of(call, group=None):
    """Makes a call that mismatches. A rank that only sends may get the error from a barrier."""
    try:
        call()
    except MismatchError:
        dist.barrier(group)
        raise
    assert not negotiates_first() or dist.get_world_size(group) > 2
    dist.barrier(group)
