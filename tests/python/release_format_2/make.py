"""Writes the compatibility test data in this directory. Run it with commit df28220 installed:

    cd tests/python && horarun -np 2 python -m release_format_2.make

Each case trains for a few steps, saves its state, continues, and records the final result.
``test_release_format_2.py`` checks that later versions load the saved state and reach the
same result. Do not regenerate the data with a later version.

Gradients are fixed 14-bit numbers, so most results do not depend on the processor's rounding.
"""

from __future__ import annotations

import gzip
import io
import math
import os
import pickle
import shutil
import tempfile
import threading
from functools import partial
from itertools import islice
from pathlib import Path

import hora.torch as hvd
import torch
from hora import _core
from hora.membership.secret_file import read_secret
from torch.nn.utils import prune

DIRECTORY = Path(__file__).parent
BEFORE, AFTER = range(3), range(3, 7)  # the steps before and after saving
DATASET = list(range(40))

SGD = partial(torch.optim.SGD, lr=0.5, momentum=0.5)
ADAM = partial(torch.optim.Adam, lr=0.25, betas=(0.5, 0.75))
ALWAYS = {"min_numel": 1, "inside_hosts": True}  # a codec also encodes small tensors on one host


class Averaging(hvd.Strategy):
    """The user-defined strategy from the documentation of ``Strategy``."""

    def __init__(self, every):
        self.every, self.steps = every, 0

    def after_step(self):
        self.steps += 1
        if self.steps % self.every == 0:
            self.reducer.combine(self.reducer.named_parameters())

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


class AsyncLoader(hvd.AsyncDataLoaderMixin, hvd.BaseDataLoader):
    def __len__(self):
        return 5

    def _iterate(self):
        return iter(range(5))


# The options of DistributedOptimizer by case. The case's name selects the rest: see make_training.
# They are functions because ParameterServer() needs running servers.
OPTIMIZERS = {
    "allreduce": lambda: {"algorithm": hvd.AllReduce()},
    "allreduce_adam": lambda: {"backward_passes_per_step": 2, "overlap": True},
    "groups": lambda: {"groups": 2, "gradient_predivide_factor": 2.0},
    "bucket_views": lambda: {"gradient_as_bucket_view": True, "op": hvd.Sum},
    "process_set": dict,
    "in_backward": lambda: {"step_in_backward": True},
    "adasum": lambda: {"op": hvd.Adasum},
    "user_defined": lambda: {"algorithm": Averaging(2)},
    "local_sgd": lambda: {"algorithm": hvd.LocalSGD(2, fragments=2, warmup=1)},
    "local_sgd_outer_weighted": lambda: {"algorithm": hvd.LocalSGD(2, outer=SGD)},
    "gossip": lambda: {"algorithm": hvd.Gossip("ring", every=2)},
    "power_sgd": lambda: {"algorithm": hvd.PowerSGD(rank=1, min_rate=1.0, warmup=1)},
    "server_adam": lambda: {"algorithm": hvd.ParameterServer()},
    "server_delta": lambda: {"algorithm": hvd.ParameterServer(push="delta")},
    "compressor_fp16": lambda: {"compression": hvd.Compression.fp16},
    "compressor_bf16": lambda: {"compression": hvd.Compression.bf16},
    "bf16": lambda: {"compression": hvd.BF16(**ALWAYS)},
    "fp16": lambda: {"compression": hvd.FP16(feedback=True, **ALWAYS)},
    "int8": lambda: {"compression": hvd.Int8(warmup=4, **ALWAYS)},
    "int4": lambda: {"compression": hvd.Int4(**ALWAYS)},
    "one_bit": lambda: {"compression": hvd.OneBit(**ALWAYS)},
    "top_k": lambda: {"compression": hvd.TopK(share=0.25, **ALWAYS)},
    "codec_by_name": lambda: {"compression": {r"0\.weight": hvd.Int4(**ALWAYS), "bias": None}},
    "auto": lambda: {"compression": "auto"},
    "pruned": dict,
    "weighted": dict,
    "int4_weighted": lambda: {"compression": hvd.Int4(**ALWAYS)},
}

WEIGHTS = [1.0 + index % 3 for index in DATASET]
LOADERS = {
    "sampler": lambda: hvd.DistributedSampler(DATASET, seed=3),
    "sampler_weights": lambda: hvd.DistributedSampler(DATASET, weights=WEIGHTS, num_samples=30),
    "sampler_exact": lambda: hvd.DistributedSampler(DATASET, weights=WEIGHTS, exact=True),
    "sampler_stratify": lambda: hvd.DistributedSampler(DATASET, stratify=[i % 4 for i in DATASET]),
    "elastic_sampler": lambda: hvd.elastic.ElasticSampler(DATASET, seed=5),
    "loader": lambda: hvd.DistributedDataLoader(DATASET, 3, seed=7, read_ahead=1),
    "loader_weights": lambda: hvd.DistributedDataLoader(DATASET, 3, weights=WEIGHTS),
    "loader_balance": lambda: hvd.DistributedDataLoader(DATASET, 4, balance=True),
}


def data_file():
    return DIRECTORY / f"rank_{hvd.rank()}_of_{hvd.size()}.pkl.gz"


def make_model():
    model = torch.nn.Sequential(torch.nn.Linear(6, 4), torch.nn.Linear(4, 2))
    for parameter in model.parameters():
        torch.nn.init.ones_(parameter)
    return model


def make_training(case, first_rank_set):
    """Returns the model and the optimizer of a case of ``OPTIMIZERS``."""
    model, options = make_model(), OPTIMIZERS[case]()
    if case == "process_set":
        options["process_set"] = first_rank_set
    if case == "pruned":
        prune.custom_from_mask(model[0], "weight", torch.arange(24).view(4, 6) % 3 > 0)
        options["pruned"] = model
    optimizer = (ADAM if case.endswith("adam") else SGD)(model.parameters())
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def linear_loss(model, seed):
    """Returns a loss whose gradients are 14-bit numbers that depend on ``seed``."""
    loss = 0
    for number, parameter in enumerate(model.parameters()):
        values = torch.arange(parameter.numel()) * 2619 + number * 5013 + seed * 7331
        loss = loss + (parameter * (values % 2**14 / 64 - 128).view_as(parameter)).sum()
    return loss


def train(case, model, optimizer, steps):
    for step in steps:
        if case.endswith("weighted"):
            optimizer.set_weight(1 + 2 * ((step + hvd.rank()) % 2))
        for backward_pass in range(optimizer.backward_passes_per_step):
            linear_loss(model, step * 4 + backward_pass * 2 + hvd.rank()).backward()
        optimizer.step()
        optimizer.zero_grad()


def torch_save(value):
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


def record_optimizer(case, first_rank_set):
    model, optimizer = make_training(case, first_rank_set)
    train(case, model, optimizer, BEFORE)
    saved = {
        "pickle": pickle.dumps((model, optimizer)),
        "state_dicts": torch_save((model.state_dict(), optimizer.state_dict())),
    }
    train(case, model, optimizer, AFTER)
    return {**saved, "result": model.state_dict()}


def read_epoch(loader):
    """Returns the global batches: with balance=True, a rank's share depends on its speed."""
    by_rank = hvd.allgather_object([torch.as_tensor(batch).reshape(-1) for batch in loader])
    return [torch.cat(parts).tolist() for parts in zip(*by_rank, strict=True)]


def read_two_epochs(loader):
    """Returns the indices of the rest of epoch 1 and of all of epoch 2."""
    rest = read_epoch(loader)
    loader.set_epoch(2)
    return rest, read_epoch(loader)


def record_loader(case):
    loader = LOADERS[case]()
    loader.set_epoch(1)
    if isinstance(loader, hvd.DistributedSampler):
        loader.record(6)
    else:
        list(islice(loader, 2))
    loader.load_state_dict(loader.state_dict())  # the next pass starts in the middle of the epoch
    saved = {"pickle": pickle.dumps(loader), "state_dict": torch_save(loader.state_dict())}
    return {**saved, "result": read_two_epochs(loader)}


def make_shards():
    model = make_model()
    return model, SGD(model.parameters()), hvd.elastic.Shards(model, DATASET, 4, 1, seed=9)


def train_shards(model, optimizer, shards, steps):
    for (sample,) in islice(shards, len(steps) * 4 // hvd.size()):
        linear_loss(model, sample).backward()
        if shards.complete():
            optimizer.step()
            optimizer.zero_grad()


def record_shards():
    training = make_shards()
    train_shards(*training, BEFORE)
    saved = {"state_dicts": torch_save([part.state_dict() for part in training])}
    # Shards holds weak references to the last gradients, so only a resumed one can be pickled.
    resumed = make_shards()
    for part, source in zip(resumed, training, strict=True):
        part.load_state_dict(source.state_dict())
    saved["pickle"] = pickle.dumps(resumed)
    train_shards(*training, AFTER)
    return {**saved, "result": training[0].state_dict()}


def make_torch_state(directory):
    """Returns a ``TorchState`` that has resumed from the newest checkpoint in ``directory``."""
    model, optimizer = make_training("local_sgd", None)
    sampler = LOADERS["elastic_sampler"]()
    state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, step=0, history=[])
    state.keep_in(directory, every=len(BEFORE))
    state.sync()
    return state


def train_torch_state(state, last_step):
    """Trains up to ``last_step`` and returns everything that the state holds."""
    while state.step < last_step:
        train("local_sgd", state.model, state.optimizer, [state.step])
        state.optimizer.flush()  # the checkpoint holds only rank 0's parameters
        state.sampler.record_batch(state.step, 2)
        state.history.append((state.step, "done"))
        state.step += 1
        state.commit()
    return state.model.state_dict(), state.sampler.state_dict(), state.history


def record_torch_state(scratch):
    directory = hvd.broadcast_object(scratch / "keep_in")
    train_torch_state(make_torch_state(directory), BEFORE.stop)
    for thread in set(threading.enumerate()) - {threading.main_thread()}:
        thread.join()  # the checkpoint writer
    if hvd.rank() == 0:
        shutil.copytree(directory, DIRECTORY / "keep_in", dirs_exist_ok=True)
    hvd.barrier()
    # A restarted job gives all ranks the momenta of rank 0, so the reference run restarts too.
    return train_torch_state(make_torch_state(directory), AFTER.stop)


def record_object_state():
    state = hvd.elastic.ObjectState(epoch=1, history=["first"])
    state.epoch = 2
    state.commit()
    state.epoch = 3  # not committed
    return pickle.dumps(state)


def train_on_server(snapshot, steps):
    """Pushes gradients to a server that uses ``snapshot``. Returns the last parameter values."""
    job_id, key, adam = "0" * 32, bytes(range(32)), (3, 0.25, 0.0, 0.5, 0.75, 1e-8)
    server = _core.ParameterServer("127.0.0.1:0", job_id, key, str(snapshot))
    client = _core.ParameterClient([server.address], job_id, key, 0, (7, 0, 1), 0, False, math.inf)
    values = torch.ones(12)  # a server that has loaded a snapshot ignores these
    for step in steps:
        gradient = (torch.arange(12.0) * 5 + step * 3) % 7 - 3
        client.exchange(step, 1.0, [("weight", values, gradient, adam, [], 0)])
    server.close()
    return values


def start_servers(scratch):
    secret_file = scratch / "secret"
    secret_file.touch(mode=0o600)
    secret_file.write_text("ab" * 32)
    secret = read_secret(secret_file)
    server = _core.ParameterServer("127.0.0.1:0", secret.job_id, bytes.fromhex(secret.key))
    os.environ["HORA_SERVERS"] = hvd.broadcast_object(server.address)
    os.environ["HORA_SECRET_FILE"] = str(secret_file)
    return server


def main():
    hvd.init()
    first_rank_set = hvd.add_process_set([0])
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        server = start_servers(scratch)
        data = {case: record_optimizer(case, first_rank_set) for case in OPTIMIZERS}
        hvd.barrier()
        server.close()
        data |= {case: record_loader(case) for case in LOADERS}
        data["async_loader"] = {"pickle": pickle.dumps(AsyncLoader(async_loader_queue_size=2))}
        data["shards"] = record_shards()
        data["object_state"] = {"pickle": record_object_state()}
        data["torch_state"] = {"result": record_torch_state(scratch)}
        data["server"] = {"result": train_on_server(scratch / "whole", range(AFTER.stop))}
        if hvd.rank() == 0:
            train_on_server(scratch / "snapshot", BEFORE)
            shutil.copyfile(scratch / "snapshot", DIRECTORY / "server.snapshot")
        hvd.barrier()
    data_file().write_bytes(gzip.compress(pickle.dumps(data), mtime=0))
    hvd.shutdown()


if __name__ == "__main__":
    from release_format_2 import make  # so that pickles do not refer to __main__

    make.main()
