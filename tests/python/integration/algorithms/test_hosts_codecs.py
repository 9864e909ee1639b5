"""The traffic that codecs save between hosts, and the choice of "auto" on a slow link."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest
from support.jobs.fork_server import forked_python
from support.network.hosts import Hosts

pytestmark = pytest.mark.extended

pytest.importorskip("torch")

DEADLINE_S = 110
# The minimum compression ratio of each codec, measured on the network interface.
MIN_RATIOS = {"BF16": 2, "Int8": 3.9, "Int4": 7.3, "OneBit": 25, "TopK": 45}
OVERHEAD = 1.06  # allows for packet headers and control messages

SCRIPT = str(Path(__file__).with_name("codec_traffic_program.py"))


@pytest.mark.skipif(shutil.which("tc") is None, reason="iproute2 has tc")
def test_fewer_bytes_leave_a_host(tmp_path):
    with Hosts(2, tmp_path) as network:
        # The ratios compare each codec with float32 numbers that are not packed.
        argv = ("-H", "h1:1,h2:1", "-x", "OMP_NUM_THREADS=1", "-x", "HORA_OMIT_ZEROS=0")
        argv += ("--", forked_python(), SCRIPT, shutil.which("tc"), *MIN_RATIOS)
        code, out, err = network.run("h1", network.horarun(*argv), DEADLINE_S)
    assert code == 0, out + err
    saved = dict(re.findall(r"(\w+) saves ([\d.]+)", out))
    for name, min_ratio in MIN_RATIOS.items():
        assert float(saved[name]) >= min_ratio / OVERHEAD, name
    selected = re.findall(r"takes (\w+) True", out)
    assert selected in (["Int8"] * 2, ["Int4"] * 2), out
    selection = f"compression='auto' selected {selected[0]}: 1 MiB allreduce takes"
    assert len(re.findall(selection, out + err)) == 1
