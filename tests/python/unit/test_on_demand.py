"""What is imported late is found like all the rest."""

import subprocess
import sys

import pytest

_PROGRAM = """
import sys
import hora.torch as hvd
import hora
assert not {"hora.data", "hora.torch.elastic", "hora.torch.algorithms.gossip"} & set(sys.modules)
assert set(hvd.__all__) <= set(dir(hvd))
assert hvd.operations.coding and hvd.optimizer.learning_rate and not hasattr(hvd, "a.state")
assert hvd.algorithms.gossip.Gossip is hvd.Gossip
assert hora.data.sampler.DistributedSampler is hvd.DistributedSampler
assert hora.elastic.run is hvd.elastic.run
from hora.torch import *
assert callable(metrics) and not hasattr(hora, "nothing")
"""


def test_names_and_modules_need_no_import_of_their_own():
    pytest.importorskip("torch")
    subprocess.run([sys.executable, "-c", _PROGRAM], check=True)
