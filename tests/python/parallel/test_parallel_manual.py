"""The manual's examples in Python, each in a scene of its own, do what the manual says."""

from __future__ import annotations

import re
from types import SimpleNamespace

import manual
import numpy
import pytest
import torch
import torch.distributed as dist
from example_env import ExampleEnv
from torch.nn.parallel import DistributedDataParallel

CPU = pytest.mark.cpu_only("the manual's data lie there")


NEEDS_GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
pytestmark = pytest.mark.any_backend


def example(block):
    """With the marks that say where it runs."""
    needs_four = "add_process_set([0, 1])" in block.text or "ring_allreduce" in block.text
    ranks = pytest.mark.ranks(4) if needs_four else pytest.mark.ranks(2)
    where = NEEDS_GPU if block.needs == "gpu" else CPU
    marks = [where, ranks] + [pytest.mark.any_size] * (not needs_four)
    return pytest.param(block, marks=marks, id=str(block))


@pytest.fixture
def play(hvd, servers, tmp_path, monkeypatch):
    """Runs a block where nothing is left of any other, and returns its scene."""
    monkeypatch.chdir(tmp_path)

    def join(backend):
        # Not by MASTER_PORT, where the store of an earlier block may still be.
        folder = hvd.broadcast_object(str(tmp_path), 0)
        where = {"rank": hvd.rank(), "world_size": hvd.size()}
        dist.init_process_group(backend, init_method=f"file://{folder}/store", **where)

    def play(block):
        hvd.shutdown()
        hvd.init()
        with torch.device("cpu"):
            scene = ExampleEnv(hvd, block.text, tmp_path)
        if block.needs == "gpu":
            scene.move_to_gpu()
        text = re.sub(r"^( *)\.\.\.", r"\1train_step()", block.text, flags=re.MULTILINE)
        if "DistributedDataParallel" in text or "ring_allreduce" in text:
            join("hora")
        scene.names["dist"] = SimpleNamespace(**{**vars(dist), "init_process_group": join})
        block.run(scene.names, text.replace("/data/", f"{tmp_path}/").replace("< 90", "< 2"))
        if text.strip() in ('dist.init_process_group("hora")', 'dist.init_process_group("gloo")'):
            scene.names["model"] = DistributedDataParallel(scene.names["model"])
        return scene

    yield play
    if dist.is_initialized():
        dist.destroy_process_group()


@pytest.mark.parametrize(
    "block", [example(block) for needs in ("", "gpu") for block in manual.python(needs)]
)
def test_example(hvd, play, block):
    if "_reconfigure" in block.text and not hasattr(dist, "_reconfigure"):
        pytest.skip("needs PyTorch 2.14")
    names = (scene := play(block)).names
    for words, holds in PROMISES.items():
        if words in block.text:
            assert holds(names), words
    if "mesh" in block.text or "PipelineStage" in block.text:
        check_as_one_process(names)
    elif "optimizer" in block.text and "remove_process_set" not in block.text:
        check_training(hvd, scene, block.text)


def check_training(hvd, scene, text):
    """Ranks with different data have the same parameters after a step, or after flush()."""
    optimizer = scene.names["optimizer"]
    if "backward()" in text and "step()" not in text:
        optimizer.step()
    before = scene.parameters()
    if not any(words in text for words in ("Shards", "parts", "graph")):  # these have done so
        scene.train_step()
        assert not torch.equal(scene.parameters(), before)
    if hasattr(optimizer, "flush"):
        optimizer.flush()
    everyone = hvd.allgather(scene.parameters()[None])
    other = 2 if "parts" in text else 1  # has the same half of the model, or is in rank 0's set
    assert torch.equal(everyone[0], everyone[other])


def check_as_one_process(names):
    """The ranks' parts have learnt what the whole model does."""
    whole, part = names["original"], names.get("part")
    names["loss_of"](whole(names["inputs"]), names["targets"]).backward()
    torch.optim.SGD(whole.parameters(), lr=0.1).step()
    if part is None:
        ours, expected = [each.full_tensor() for each in names["model"].parameters()], whole
    else:
        ours, expected = part.parameters(), [whole[:2], whole[2:]][names["rank"]]
    for found, wanted in zip(ours, expected.parameters(), strict=True):
        torch.testing.assert_close(found, wanted, rtol=0, atol=1e-6)


def every_class(names):
    """Each batch of all ranks has each class as often as the data set, to within a few samples."""
    batch = next(iter(names["loader"]))[1]
    return (torch.bincount(batch) - len(batch) / 3).abs().max() <= 2


# What the text says of a block, by words in the block.
PROMISES = {
    "stratify=labels": every_class,
    "ring_allreduce": lambda names: names["values"][-1] == sum(range(1, names["hvd"].size() + 1)),
    "total = ": lambda names: torch.equal(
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
    "AsyncDataLoaderMixin": lambda names: (
        list(names["Batches"]()) == list(range(names["hvd"].rank(), 10, names["hvd"].size()))
    ),
}


@CPU
@pytest.mark.any_size
@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    "block", [block for block in manual.BEFORE if "horovod" not in block.text], ids=str
)
def test_before_a_change(play, block):
    play(block).train_step()
