"""Worker for the scheduler tests: runs an allreduce and reports its topology."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from support.jobs.bare import BARE

_RANK = f"""{BARE}
import hashlib, json, os
from hora.membership import detect
bootstrap = detect.detect(timeout=60)
hvd.init()
total = hvd.allreduce_(hvd.full(3, hvd.rank() + 1.0), name="total", op=hvd.Sum)
hvd.shutdown()
hvd.init()  # must not need the rendezvous files, which have been removed
hvd.allreduce_(hvd.ones(1), name="again", op=hvd.Sum)
report = {{
    "rank": hvd.rank(), "size": hvd.size(), "local": [hvd.local_rank(), hvd.local_size()],
    "cross": [hvd.cross_rank(), hvd.cross_size()], "launcher": bootstrap.launcher,
    "total": total.tolist(),
    "rendezvous": [bootstrap.rendezvous, bootstrap.store, bootstrap.job_id],
    "key": hashlib.sha256(bootstrap.key).hexdigest(),
}}
with open(os.path.join(sys.argv[1], f"report.{{hvd.rank()}}"), "w") as file:
    json.dump(report, file)
"""


def rank_words(folder: Path) -> list[str]:
    """Returns the command of a rank, which writes its report to ``folder``."""
    return [sys.executable, "-c", _RANK, str(folder)]


def check_ranks(
    folder: Path, sizes: list[int], launcher: str, is_flat: bool = False, is_cyclic: bool = False
) -> None:
    """Asserts that all ranks of hosts with these sizes reported the right topology and sum.

    ``is_flat`` means that the backend spans all ranks, so even a single host has a store.
    ``is_cyclic`` means that the launcher assigns the ranks to the hosts in turn.
    """
    size = sum(sizes)
    reports = [json.loads((folder / f"report.{rank}").read_text()) for rank in range(size)]
    assert len(list(folder.glob("report.*"))) == size
    layout = [(host, local) for host, count in enumerate(sizes) for local in range(count)]
    if is_cyclic:
        layout.sort(key=lambda place: place[1])
    for rank, (report, (host, local)) in enumerate(zip(reports, layout, strict=True)):
        assert (report["rank"], report["size"], report["launcher"]) == (rank, size, launcher)
        assert report["local"] == [local, sizes[host]]
        cross_hosts = [index for index, count in enumerate(sizes) if count > local]
        assert report["cross"] == [cross_hosts.index(host), len(cross_hosts)]
        assert report["total"] == [size * (size + 1) / 2] * 3
        assert (report["rendezvous"], report["key"]) == (
            reports[0]["rendezvous"],
            reports[0]["key"],
        )
    name, store, job_id = reports[0]["rendezvous"]
    has_store = is_flat or len(sizes) > 1
    assert (bool(store), bool(name)) == (has_store, not has_store)
    assert job_id
