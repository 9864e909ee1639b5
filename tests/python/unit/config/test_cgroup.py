"""Reading cgroup limits from files in the kernel's format."""

from __future__ import annotations

import sys

import pytest
from hora.probes.cgroup import available_memory, core_limit, memory_limit

pytestmark = pytest.mark.torch_independent


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_no_cgroup_gives_no_limit(tmp_path):
    assert (memory_limit(tmp_path), core_limit(tmp_path)) == (None, None)


def test_lowest_limit_applies(tmp_path):
    write(
        tmp_path,
        {
            "proc/self/cgroup": "0::/job/rank\n",
            "sys/fs/cgroup/job/memory.max": "5000\n",
            "sys/fs/cgroup/job/rank/memory.max": "max\n",
            "sys/fs/cgroup/job/rank/cpu.max": "150000 100000\n",
        },
    )
    assert (memory_limit(tmp_path), core_limit(tmp_path)) == (5000, 1.5)


def test_cgroup_v1_limits_are_read(tmp_path):
    write(
        tmp_path,
        {
            "proc/self/cgroup": "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n",
            "sys/fs/cgroup/memory/memory.limit_in_bytes": "7000\n",  # The container's group.
            "sys/fs/cgroup/cpu/docker/1/cpu.cfs_quota_us": "200000\n",
            "sys/fs/cgroup/cpu/docker/1/cpu.cfs_period_us": "100000\n",
            "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1\n",
        },
    )
    assert (memory_limit(tmp_path), core_limit(tmp_path)) == (7000, 2.0)


def test_unlimited_cgroup_v1_gives_no_limit(tmp_path):
    write(tmp_path, {"proc/self/cgroup": "4:memory:/\n"})
    write(tmp_path, {"sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n"})
    assert memory_limit(tmp_path) is None


def test_limits_are_unknown_without_the_engine(tmp_path, monkeypatch):
    write(tmp_path, {"proc/self/cgroup": "0::/\n"})
    write(tmp_path, {"sys/fs/cgroup/memory.max": "5000\n", "sys/fs/cgroup/cpu.max": "2 1\n"})
    assert (memory_limit(tmp_path), core_limit(tmp_path)) == (5000, 2.0)
    monkeypatch.setitem(sys.modules, "hora._core", None)
    assert (memory_limit(tmp_path), core_limit(tmp_path)) == (None, None)


def test_available_memory_is_the_least_of_the_host_and_its_groups(tmp_path):
    write(tmp_path, {"proc/meminfo": "MemTotal: 90 kB\nMemAvailable: 8 kB\n"})
    assert available_memory(tmp_path) == 8192
    write(
        tmp_path,
        {
            "proc/self/cgroup": "0::/job\n",
            "sys/fs/cgroup/job/memory.max": "5000\n",
            "sys/fs/cgroup/job/memory.current": "4000\n",
            "sys/fs/cgroup/job/memory.stat": "anon 3700\nactive_file 100\ninactive_file 200\n",
        },
    )
    assert available_memory(tmp_path) == 1300
