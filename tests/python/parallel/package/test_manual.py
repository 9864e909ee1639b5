"""Runs each Python example of the manual in a fresh environment and checks its result."""

from __future__ import annotations

import importlib
import os
import re
from contextlib import suppress
from copy import deepcopy
from types import SimpleNamespace

import numpy
import pytest
import torch
import torch.distributed as dist
from support.package import manual
from support.package.example_env import ExampleEnv
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Subset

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


def counts_all_samples(names):
    """Returns whether the validation has counted the correct predictions of the whole set."""
    labels = names["val_set"][:][1]
    return names["correct"] == (names["scores"].argmax(1) == labels).sum()


def has_whole_loss(names):
    """Returns whether the printed loss is that of the last batch, which has only one sample."""
    loss = names["hvd"].broadcast_object(names["loss"].item())
    return len(names["batch"][1]) == 1 and names["mean_loss"].compute() == pytest.approx(loss)


def is_same_on_all_ranks(names, value):
    return all(each == value for each in names["hvd"].allgather_object(value))


# Maps a substring of a block to a check of the result that the manual describes.
EXPECTATIONS = {
    "stratify=labels": every_class,
    "random_split": lambda names: is_same_on_all_ranks(names, names["val_set"].indices),
    "ReduceLROnPlateau": lambda names: is_same_on_all_ranks(names, names["val_loss"]),
    "set_weight(0 if": weighs_samples,
    "in whole_batches": has_whole_loss,
    '"loss.txt"': lambda names: os.path.exists("loss.txt") == names["hvd"].is_primary(),
    "val_loader.gather": counts_all_samples,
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


@CPU
@pytest.mark.ranks(2)
def test_recipe_without_a_loader_trains_a_language_model_as_one_process_does(hvd):
    def loss_of(scores, labels):  # view() requires contiguous labels
        return torch.nn.functional.cross_entropy(scores.view(-1, 5), labels.view(-1))

    torch.manual_seed(0)
    model = torch.nn.Embedding(5, 5)
    original = deepcopy(model)
    batches = [torch.randint(5, (2, size, 3)).unbind() for size in (4, 5, 1)]
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    printed = []
    names = {"hvd": hvd, "model": model, "optimizer": optimizer, "loss_of": loss_of}
    (block,) = [each for each in manual.python("") if "in whole_batches" in each.text]
    block.run(names | {"whole_batches": batches, "print": printed.append}, block.text)

    reference = torch.optim.SGD(original.parameters(), lr=0.1)
    for (inputs, labels), found in zip(batches, printed, strict=True):
        reference.zero_grad()
        loss = loss_of(original(inputs), labels)
        loss.backward()
        reference.step()
        assert found == pytest.approx(loss.item())
    torch.testing.assert_close(model.weight, original.weight)


def run_training_guide(hvd, folder, last_block, epochs_before_failure=None):
    """Runs the guide's blocks in order and in one namespace. Returns it and each step's noise."""

    def train_step(batch):
        if epochs_before_failure == names.get("epoch") and "stateful" in names:
            raise InterruptedError
        noises.append(torch.randn_like(batch[0]))
        names["optimizer"].zero_grad()
        env.loss_of(batch[0] + noises[-1]).backward()
        names["optimizer"].step()

    env, noises = ExampleEnv(hvd, "set_weight", folder), []
    names = env.names
    names |= {"train_step": train_step, "whole_batches": DataLoader(names["dataset"], 16)}
    names["make_dataset"] = lambda: Subset(names["dataset"], range(60))
    names["batches"] = names["batches"][:3]
    for block in manual.python(""):
        if block.page == "docs/guides/training.md":
            noises.clear()
            with suppress(InterruptedError):
                block.run(names)
            if last_block in block.text:
                break
    return names, noises


@CPU
@pytest.mark.ranks(2)
@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_blocks_of_the_training_guide_run_in_their_order(hvd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names, _ = run_training_guide(hvd, tmp_path, "own_batches")
    for name in "model", "ema":
        assert is_same_on_all_ranks(names, names[name].head.weight.tolist())


@CPU
@pytest.mark.ranks(2)
def test_job_that_resumes_by_the_training_guide_equals_an_uninterrupted_one(
    hvd, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    expected, all_noises = run_training_guide(hvd, tmp_path, "stateful")
    (folder := tmp_path / "interrupted").mkdir()
    _, first = run_training_guide(hvd, folder, "stateful", epochs_before_failure=3)
    found, rest = run_training_guide(hvd, folder, "stateful")
    assert first and rest and not is_same_on_all_ranks(found, rest[0].tolist())
    torch.testing.assert_close(first + rest, all_noises, rtol=0, atol=0)
    torch.testing.assert_close(found["model"].state_dict(), expected["model"].state_dict())


@CPU
@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    "block", [block for block in manual.BEFORE if "horovod" not in block.text], ids=str
)
def test_old_side_of_diff_trains(run_block, block):
    run_block(block).train_step()
