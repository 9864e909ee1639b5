"""Runs each Python example of the manual in a fresh environment and checks its result."""

from __future__ import annotations

import importlib
import os
import random
import re
from contextlib import suppress
from types import SimpleNamespace

import numpy
import pytest
import torch
import torch.distributed as dist
from support.package import file_table, manual
from support.package.example_env import ExampleEnv
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import Subset

pytestmark = pytest.mark.torch_version

CPU = pytest.mark.cpu_only("the manual's tensors are on the CPU")


NEEDS_GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")


def example(block):
    """Returns the block as a test parameter, marked with its device and number of ranks."""
    needs_four = "add_process_set([0, 1])" in block.text
    ranks = pytest.mark.ranks(4) if needs_four else pytest.mark.ranks(2)
    where = NEEDS_GPU if block.needs == "gpu" else CPU
    return pytest.param(block, marks=[where, ranks], id=str(block))


@pytest.fixture
def run_block(hvd, servers, tmp_path, monkeypatch):
    """Returns a function that runs a block in a new group and returns its ExampleEnv."""
    monkeypatch.chdir(tmp_path)

    def join(backend):
        # Use a file store, because an earlier block's store may still hold MASTER_PORT.
        folder = hvd.broadcast_object(str(tmp_path), 0)
        where = {"rank": hvd.rank(), "world_size": hvd.size()}
        dist.init_process_group(backend, init_method=f"file://{folder}/store", **where)

    def run_block(block):
        hvd.shutdown()
        hvd.init()
        if "mesh" in block.text:
            # DTensor caches by mesh, and the mesh of a destroyed group compares equal.
            importlib.import_module("torch.distributed.tensor.debug")._clear_sharding_prop_cache()
        with torch.device("cpu"):
            env = ExampleEnv(hvd, block.text, tmp_path)
        if block.needs == "gpu":
            env.move_to_gpu()
        text = re.sub(r"^( *)\.\.\.", r"\1train_step()", block.text, flags=re.MULTILINE)
        if "DistributedDataParallel" in text:
            join("hora")
        env.names["dist"] = SimpleNamespace(**{**vars(dist), "init_process_group": join})
        if "_reconfigure" in text:  # passes a store of its own
            store = dist.FileStore(hvd.broadcast_object(f"{tmp_path}/store", 0))
            env.names |= {"dist": dist, "store": store, "rank": hvd.rank(), "size": hvd.size()}
        if text.startswith("import hora.torch as hvd\n"):  # a script, which must start by itself
            hvd.shutdown()
            if block in manual.ALL:  # a diff omits the imports that do not change
                for name in ("copy", "torch", "numpy", "math", "os", "random", "DataLoader"):
                    del env.names[name]
        block.run(env.names, text.replace("/data/", f"{tmp_path}/").replace("< 90", "< 2"))
        if text.strip() in ('dist.init_process_group("hora")', 'dist.init_process_group("gloo")'):
            env.names["model"] = DistributedDataParallel(env.names["model"])
        return env

    yield run_block
    if dist.is_initialized():
        dist.destroy_process_group()
    hvd.barrier()
    hvd.shutdown()  # removes the block's process sets
    hvd.init()


@pytest.mark.parametrize(
    "block", [example(block) for needs in ("", "gpu") for block in manual.python(needs)]
)
def test_example(hvd, run_block, block):
    if "_reconfigure" in block.text and not hasattr(dist, "_reconfigure"):
        pytest.skip("needs PyTorch 2.14")
    if "graph.replay()" in block.text and "CUDA_SIMULATOR_DIRECTORY" in os.environ:
        pytest.skip("the CUDA simulator replays no graph")
    if "torchdata" in block.text:
        pytest.importorskip("torchdata")
    names = (env := run_block(block)).names
    for marker, holds in EXPECTATIONS.items():
        if marker in block.text:
            assert holds(names), marker
    if "_reconfigure" in block.text:
        names["form"](1, range(hvd.size()))
        dist.all_reduce(total := torch.ones(1))
        assert total == hvd.size()
    elif "inference_mode" in block.text:
        torch.testing.assert_close(names["outputs"] + 0, names["original"](names["inputs"]))
    elif "mesh" in block.text:
        check_as_one_process(names)
    elif "optimizer" in block.text and "remove_process_set" not in block.text:
        check_training(hvd, env, block.text)


def check_training(hvd, env, text):
    """Asserts that ranks with different data have equal parameters after a step and flush()."""
    optimizer = env.names["optimizer"]
    if "backward()" in text and "step()" not in text:
        optimizer.step()
    before = env.parameters()
    if not any(marker in text for marker in ("Shards", "parts", "graph")):  # already stepped
        env.train_step()
        assert not torch.equal(env.parameters(), before)
    if hasattr(optimizer, "flush"):
        optimizer.flush()
    everyone = hvd.allgather(env.parameters()[None])
    other = 2 if "parts" in text else 1  # has the same half of the model, or is in rank 0's set
    assert torch.equal(everyone[0], everyone[other])


def check_as_one_process(names):
    """Asserts that the sharded model matches the unsharded model after one step."""
    whole = names["original"]
    names["loss_of"](whole(names["inputs"]), names["targets"]).backward()
    torch.optim.SGD(whole.parameters(), lr=0.1).step()
    ours = [each.full_tensor() for each in names["model"].parameters()]
    for found, wanted in zip(ours, whole.parameters(), strict=True):
        torch.testing.assert_close(found, wanted, rtol=0, atol=1e-6)


def every_class(names):
    """Returns whether a batch has the class frequencies of the dataset, within two samples."""
    batch = next(iter(names["loader"]))[1]
    return (torch.bincount(batch) - len(batch) / 3).abs().max() <= 2


def weighs_samples(names):
    """Returns whether the last step's weight is the size of the batch; only rank 1 had one."""
    is_last = names["hvd"].rank() == names["hvd"].size() - 1
    expected = len(names["own_batches"][-1][0]) if is_last else 0
    return names["batch"] is None and names["optimizer"]._reducer.weight == expected


def has_old_weights(names):
    """Returns whether the model has rank 0's weights from nn.DataParallel."""
    saved = names["hvd"].broadcast_object(names["old_weights"]["module.head.weight"])
    return torch.equal(names["model"].head.weight, saved)


def is_same_on_all_ranks(names, value):
    return all(each == value for each in names["hvd"].allgather_object(value))


def has_equal_generators(names):
    """Returns whether all ranks draw the same numbers, although rank 0 has drawn some alone."""
    draws = random.random(), numpy.random.random(), torch.rand(()).item()
    has_drawn = bool(names["plotted"]) == names["hvd"].is_primary()
    return is_same_on_all_ranks(names, draws) and has_drawn


def has_own_shard(names):
    """Returns whether the ranks' shards together have each sample, apart from a few repeats."""
    shards = names["hvd"].allgather_object(list(names["sampler"]))
    indices = [index for shard in shards for index in shard]
    repeats = len(indices) - len(names["dataset"])
    return set(indices) == set(range(len(names["dataset"]))) and repeats < len(shards)


# Maps a substring of a block to a check of the result that the manual describes.
EXPECTATIONS = {
    "stratify=labels": every_class,
    "random_split": lambda names: is_same_on_all_ranks(names, names["val_set"].indices),
    "ema = ": lambda names: is_same_on_all_ranks(names, names["ema"].head.weight.tolist()),
    "old_path": has_old_weights,
    "set_weight(0 if": weighs_samples,
    "fork_rng": has_equal_generators,
    "set_epoch(epoch)  # another": has_own_shard,
    "total / len(loader)": lambda names: round(names["total"] / len(names["loader"]), 4) == 0.6532,
    "total = h": lambda names: torch.equal(
        names["total"], names["hvd"].allreduce(names["tensor"], op=names["hvd"].Sum)
    ),
    "use(handle": lambda names: names["used"][0].tolist() == [1.0] * 3,
    "symmetric_empty": lambda names: names["buffer"][0] == (names["hvd"].size() + 1) / 2,
    "numpy.full": lambda names: (
        numpy.all(names["mean"] == (names["hora"].size() - 1) / 2)
        and len(names["rows"]) == sum(range(1, names["hora"].size() + 1))
    ),
    "convert_sync_batchnorm": lambda names: any(
        isinstance(layer, names["hvd"].SyncBatchNorm) for layer in names["model"].modules()
    ),
    'handles["ones"]': lambda names: names["count"].tolist() == [names["hvd"].size()] * 3,
    "count, total = ": lambda names: names["count"] == names["hvd"].size(),
}


# Maps a substring of a block with a divided call to the expression of its result.
DIVIDED_RESULTS = {
    "def compute_loss": "compute_loss(tokens)",
    "def detect": "boxes",
    "def packed_loss": "packed_loss(tokens)",
    "def total_loss": "model.head.weight",
    "= lstm(": "outputs, state",
    "= encoder(": "scores",
}


@CPU
@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("block", "result"),
    [
        pytest.param(block, result, id=str(block))
        for block in manual.python("")
        for marker, result in DIVIDED_RESULTS.items()
        if marker in block.text
    ],
)
def test_divided_call_has_the_result_of_the_undivided_one(hvd, block, result, tmp_path):
    def undivided(function=None, **_):
        return undivided if function is None else function

    def run(api):
        names = ExampleEnv(hvd, block.text, tmp_path).names | {"hvd": api}
        if "(model(**batch)" in block.text:
            names["model"] = names["language_model"]
        block.run(names)
        return eval(result, names)

    calls = {name: getattr(hvd, name) for name in ("Samples", "batch_mean", "batch_sum")}
    torch.testing.assert_close(run(hvd), run(SimpleNamespace(data_parallel=undivided, **calls)))


@CPU
@pytest.mark.ranks(2)
@pytest.mark.parametrize("case", [x for x in file_table.ROWS if not file_table.USAGES[x].needs])
def test_line_for_files_gives_the_outputs_of_one_process(hvd, case):
    """The rows that need other packages run in ecosystem/test_manual_frameworks.py."""
    file_table.check_row(hvd, case)


def test_guide_has_every_row_for_files():
    assert file_table.ROWS.keys() == file_table.USAGES.keys()


TRAINING = "docs/guides/training.md"
WRAP_LOADER = "docs/reference/wrap-loader.md"
# The blocks that a script with checkpoints consists of, each as its page and a substring.
CHECKPOINT_RECIPES = {
    "data_parallel": [
        ("docs/quickstart.md", "hvd.data_parallel"),
        (TRAINING, "stateful"),
    ],
    "wrap_loader": [
        (WRAP_LOADER, "random_split"),
        (WRAP_LOADER, "with_grad=True"),
        (WRAP_LOADER, "stateful"),
    ],
}


def run_recipe(hvd, folder, recipe, epochs_before_failure=None):
    """Runs a recipe's blocks in one namespace. Returns it, and the noise of each step."""

    def add_noise(_module, arguments):
        noises.append(torch.randn_like(arguments[0]))
        return arguments[0] + noises[-1]

    def train_step(batch):
        if epochs_before_failure == names["epoch"]:
            raise InterruptedError
        names["optimizer"].zero_grad()
        with names["model"].register_forward_pre_hook(add_noise):  # inside a divided call
            env.loss_of(batch).backward()
        names["optimizer"].step()

    env, noises = ExampleEnv(hvd, "", folder), []
    names = env.names
    names |= {"train_step": train_step, "print": lambda _: None}
    names["make_dataset"] = lambda: Subset(names["dataset"], range(60))
    for page, marker in CHECKPOINT_RECIPES[recipe]:
        (block,) = [x for x in manual.python("") if x.page == page and marker in x.text]
        with suppress(InterruptedError):
            block.run(names, block.text.replace("1024", "128"))
    return names, noises


@CPU
@pytest.mark.ranks(2)
@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("recipe", CHECKPOINT_RECIPES)
def test_job_that_resumes_by_the_manual_equals_an_uninterrupted_one(hvd, tmp_path, recipe):
    expected, all_noises = run_recipe(hvd, tmp_path, recipe)
    (folder := tmp_path / "interrupted").mkdir()
    _, first = run_recipe(hvd, folder, recipe, epochs_before_failure=3)
    found, rest = run_recipe(hvd, folder, recipe)
    assert first and rest and not is_same_on_all_ranks(found, rest[0].tolist())
    torch.testing.assert_close(first + rest, all_noises, rtol=0, atol=0)
    torch.testing.assert_close(found["model"].state_dict(), expected["model"].state_dict())
    assert is_same_on_all_ranks(found, [each.tolist() for each in found["model"].parameters()])


@CPU
@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    "block", [block for block in manual.BEFORE if "horovod" not in block.text], ids=str
)
def test_old_side_of_diff_trains(run_block, block):
    run_block(block).train_step()
