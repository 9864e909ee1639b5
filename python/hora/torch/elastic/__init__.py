"""Fault-tolerant (elastic) training, compatible with Horovod's ``hvd.elastic``.

    state = hvd.elastic.TorchState(model, optimizer, epoch=0, sampler=sampler)

    @hvd.elastic.run
    def train(state):
        ...  # state.commit() after each step, or every few steps

    train(state)

Start the job with ``horarun -np 4 --min-np 2``. When a rank fails, the others restore the last
commit, form a new group in the same processes, and call ``train`` again. A replacement process
joins them at a later commit.
"""

from hora.data import ElasticSampler
from hora.elastic import run
from hora.torch.elastic.object_state import ObjectState, State
from hora.torch.elastic.state.shards import Shards
from hora.torch.elastic.torch_state import TorchState

__all__ = ["ElasticSampler", "ObjectState", "Shards", "State", "TorchState", "run"]
