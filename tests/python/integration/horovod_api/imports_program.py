"""Every import in Horovod's documentation and tests. The aliases must be identical objects."""

# isort: skip_file

# ruff: noqa: B018, F401, PT017

import horovod
import importlib
import sys
import horovod.torch as hvd
import horovod.torch.mpi_ops
import horovod.torch.elastic as elastic
import horovod.common.util as common_util
from horovod.torch import Compression, mpi_ops
from horovod.torch.compression import Compression as again
from horovod.torch.mpi_ops import allreduce, Average, rank, size
from horovod.torch.functions import broadcast_object
from horovod.torch.optimizer import DistributedOptimizer
from horovod.torch.sync_batch_norm import SyncBatchNorm
from horovod.torch.elastic.sampler import ElasticSampler
from horovod.torch.elastic.state import TorchState
from horovod.data import BaseDataLoader, AsyncDataLoaderMixin
from horovod.data.data_loader_base import BaseDataLoader as same_loader
from horovod.runner import run
from horovod.runner.util.threads import in_thread
from horovod.common.exceptions import HorovodInternalError, HostsUpdatedInterrupt
from horovod.common.process_sets import ProcessSet, global_process_set
from horovod.common.util import check_extension, check_installed_version

import hora.torch
from hora.horovod.alias import ABSENT, MODULES

assert horovod.__version__ == "0.28.1" and horovod.run is run
assert Compression is again and same_loader is BaseDataLoader
assert hvd.allreduce is hora.torch.allreduce is allreduce is mpi_ops.allreduce
assert HorovodInternalError is hora.torch.HoraError
assert hvd.DistributedOptimizer is DistributedOptimizer
assert "allreduce" in dir(hvd) and hvd.__file__ == hora.torch.__file__
for name in MODULES:
    if "tensorflow" not in name and "keras" not in name:  # These may not be installed.
        importlib.import_module(name)
star = {}
exec("from horovod.torch import *", star)
assert star["init"] is hvd.init and star["allreduce"] is hvd.allreduce
for name in ABSENT:
    try:
        importlib.import_module("horovod." + name)
    except ImportError as error:
        assert "use horovod.torch" in str(error)
    else:
        raise AssertionError(name)
try:
    from horovod.spark import keras
except ImportError as error:
    assert "Spark estimators" in str(error)
else:
    raise AssertionError("no error")
try:
    hvd.DistributedDataloader
except AttributeError as error:
    assert "DistributedDataLoader" in str(error)
else:
    raise AssertionError("no hint")
print("all there")
