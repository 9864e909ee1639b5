"""An FSDP2 checkpoint of ``keep_in`` restarts on other numbers of ranks and other device meshes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from hora.errors import UsageError
from support.jobs import launched

torch = pytest.importorskip("torch")

from hora.torch.elastic.distributed.fsdp import Layout  # noqa: E402
from hora.torch.elastic.resharding import reshard  # noqa: E402
from hora.torch.elastic.state.value_encoding import TAG  # noqa: E402

pytestmark = pytest.mark.extended

RELEASED = Path(__file__).parents[2] / "release_format_4"


@pytest.mark.cpu_bound
def test_released_checkpoint_trains_like_one_process_on_changing_ranks(tmp_path):
    """Three ranks have written it. Some shards are uneven, and some are empty."""
    directory = shutil.copytree(RELEASED / "fsdp_keep_in", tmp_path / "checkpoints")
    for step, (size, replicas) in zip((2, 4, 6), [(2, 1), (4, 2), (1, 0)], strict=True):
        script = [str(RELEASED / "fsdp.py"), str(directory), str(step + 2), str(replicas)]
        job = launched.run_forked(["-np", str(size)], script)
        assert job.output.count(f"starts at step {step}") == size, job.output
        assert "Warning" not in job.output


def states_of(shards, layout):
    parts = ([torch.tensor(shard), *layout, (1,)] for shard in shards)
    return {rank: {"x": {TAG: "DTensor", "parts": item}} for rank, item in enumerate(parts)}


def test_shards_of_fsdp2_over_tensor_parallelism_are_redistributed():
    """Tensor parallelism splits the rows first, although it is the mesh's second dimension."""

    def layout(mesh, factor):
        placements = [["_StridedShard", {"dim": 0, "split_factor": factor}], ["Shard", {"dim": 0}]]
        return Layout(f"{mesh} ('dp', 'tp')", placements, [8])

    old = states_of([[0, 1], [4, 5], [2, 3], [6, 7]], layout([[0, 1], [2, 3]], 2))
    new = reshard(old, [layout([[0, 1]], 2)], 2)
    assert [new[rank]["x"]["parts"][0].tolist() for rank in new] == [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.parametrize(
    ("layout", "message"),
    [
        (Layout("[0, 1]", [["Partial", {"reduce_op": "sum"}]], [1]), "its placement is Partial"),
        (Layout("[0]", [["Shard", {"dim": 0}]], [1]), r"its device mesh \[0\] has only some"),
    ],
)
def test_tensor_that_cannot_be_redistributed_is_named(layout, message):
    with pytest.raises(UsageError, match=rf"state\['x'\] from 2 to 1 ranks: {message}"):
        reshard(states_of([[1], [2]], layout), [], 1)
