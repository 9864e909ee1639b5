"""Packages import their modules and frameworks only on first use."""

import subprocess
import sys

import hora
import pytest

FRAMEWORKS = "torch", "numpy", "jax", "tensorflow", "keras"
_PROGRAM = """
import sys
import hora.torch as hvd
import hora
assert not {"hora.data", "hora.torch.elastic", "hora.torch.algorithms.gossip"} & set(sys.modules)
assert "torch._dynamo" not in sys.modules  # its import takes most of a second
import torch
import torch.distributed as dist
dist.init_process_group("hora", store=dist.HashStore(), rank=0, world_size=1)
unused = "diagnosis.performance", "torch.objects", "torch.distributed.reconfigurable_group"
assert not {f"hora.{name}" for name in unused} & set(sys.modules)  # they would delay the group
hvd.init()
hvd.DistributedOptimizer(torch.optim.SGD([torch.ones(1, requires_grad=True)])).step()
hvd.join()
assert not {"hora.compat.name_rings", "hora.torch.compat.operations_0_1"} & set(sys.modules)
from hora.core.ops import NameRing, NameRings
assert isinstance(NameRings("allreduce")[0], NameRing)
assert set(hvd.__all__) <= set(dir(hvd))
assert hvd.operations.coding and hvd.optimizer.learning_rate and not hasattr(hvd, "a.state")
assert hvd.algorithms.gossip.Gossip is hvd.Gossip
assert hora.data.sampler.DistributedSampler is hvd.DistributedSampler
assert hora.elastic.run is hvd.elastic.run
from hora.torch import *
assert callable(metrics) and not hasattr(hora, "nothing")
"""


def test_hora_imports_no_framework():
    script = (
        "import sys, hora; hora.init(); hora.barrier; hora.Sum; print(hora.size());"
        f"sys.exit(str([name for name in {FRAMEWORKS} if name in sys.modules] or ''))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], check=False, capture_output=True, text=True, timeout=60
    )
    assert (done.stdout, done.stderr.strip()) == ("1\n", "")


def test_every_exported_name_resolves():
    for name in hora.__all__:
        assert getattr(hora, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'allreduces'"):
        _ = hora.allreduces


def test_lazy_names_and_submodules_resolve_as_attributes():
    pytest.importorskip("torch")
    subprocess.run([sys.executable, "-c", _PROGRAM], check=True)
