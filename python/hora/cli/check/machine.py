"""Checks this host's CPUs, memory, sockets, resource limits and network interfaces."""

from __future__ import annotations

import contextlib
import importlib
import os
import platform
import resource
import shutil
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hora._internal.kernel_files import read_kernel_file, read_numbers
from hora._internal.memfd import memfd_create
from hora.cli.check.components import Finding
from hora.cli.environment import cpu_flags, mebibytes
from hora.config.env_vars import get_value
from hora.errors import HoraError, UsageError
from hora.membership import native
from hora.membership.store import DEFAULT_ROUTE_TARGET, choose_address, configured_interfaces
from hora.probes.cgroup import core_limit, memory_limit

_PROBE_BYTES = 1 << 20
_AVX2 = {"avx2", "fma", "f16c"}
_AVX512 = {"avx512f", "avx512bw", "avx512vl", "avx512dq"}
_SMALL_SHM_BYTES = 64 << 20  # Docker's default.
_STRICT_OVERCOMMIT = "2"


def machine_findings() -> list[Finding]:
    """Runs all checks of this module except the network check."""
    return [
        _check_cores(),
        _check_network_threads(),
        _check_simd(),
        _check_memory(),
        _check_memfd(),
        _check_overcommit(),
        _check_dev_shm(),
        _check_sockets(),
        _check_open_files(),
        _check_locked_memory(),
    ]


def network_findings(environ: Mapping[str, str]) -> tuple[Finding, list[dict[str, Any]]]:
    """Returns a finding for the address that a multi-host job would use, and all interfaces.

    Each interface has ``name``, ``address``, ``prefix_length``, ``is_up`` and ``is_chosen``.
    """
    key = "network"
    part = "network"
    try:
        core: Any = importlib.import_module("hora._core")
        listed = core.network_interfaces()
    except (ImportError, RuntimeError) as error:
        return Finding(key, part, "absent", f"cannot list the interfaces: {error}"), []
    configured = configured_interfaces(environ)
    chosen = ""
    failure = ""
    try:
        chosen = choose_address(configured, DEFAULT_ROUTE_TARGET)
    except HoraError as error:
        failure = str(error)
    interfaces = [
        {
            "name": name,
            "address": address,
            "prefix_length": length,
            "is_up": is_up,
            "is_chosen": address == chosen,
        }
        for name, address, length, is_up in listed
    ]
    if failure and configured:
        advice = "set HORA_NETWORK_INTERFACES to one of the interfaces below, or unset it"
        return Finding(key, part, "failed", failure, advice), interfaces
    if failure:
        advice = "for multi-host jobs, pass --network-interfaces or set HORA_NETWORK_INTERFACES"
        return Finding(key, part, "absent", failure, advice), interfaces
    names = [each["name"] for each in interfaces if each["is_chosen"]]
    source = "from HORA_NETWORK_INTERFACES" if configured else "default route"
    detail = f"{names[0] if names else 'unnamed'} {chosen} ({source})"
    return Finding(key, part, "ok", detail), interfaces


def _check_cores() -> Finding:
    """Checks the usable cores. Ranks can share a core, but then wait for each other."""
    allowed = len(os.sched_getaffinity(0))
    quota = core_limit()
    detail = f"{allowed} of {os.cpu_count()} usable"
    if quota is not None and quota < allowed:
        detail += f", but the cgroup's CPU quota is {quota:g}"
        allowed = max(1, int(quota))
    if allowed == 1:
        advice = "start one rank, or allow more cores (taskset, docker run --cpus)"
        return Finding("cores", "cores", "warning", f"{detail}; ranks will share one core", advice)
    return Finding("cores", "cores", "ok", detail)


def _check_network_threads() -> Finding:
    """Reports the most threads with which a rank transfers data between hosts."""
    key, part = "network_threads", "network threads"
    if configured := int(get_value("HORA_THREADS", os.environ)):
        return Finding(key, part, "ok", f"up to {configured} per rank (from HORA_THREADS)")
    try:
        threads = native.default_network_threads()
    except UsageError:
        return Finding(key, part, "absent", "unknown, because the engine cannot be loaded")
    detail = f"up to {threads} for one rank; the ranks of a host divide its cores"
    return Finding(key, part, "ok", detail)


def _check_simd() -> Finding:
    """Reports the engine's SIMD kernels or, without the engine, what the CPU supports."""
    with contextlib.suppress(ImportError, AttributeError):
        core: Any = importlib.import_module("hora._core")
        if (kernels := core.processor()["kernels"]) != "scalar":
            return Finding("simd", "SIMD", "ok", kernels)
    if platform.machine() == "aarch64":
        return Finding("simd", "SIMD", "ok", "neon")
    flags = set(cpu_flags())
    if flags >= _AVX2:
        return Finding("simd", "SIMD", "ok", "avx512" if flags >= _AVX512 else "avx2")
    return Finding("simd", "SIMD", "warning", "none: reductions use slower scalar kernels")


def _check_memory() -> Finding:
    kibibytes = read_numbers(Path("/proc/meminfo")).get("MemAvailable:")
    detail = "unknown" if kibibytes is None else f"{mebibytes(kibibytes << 10)} available"
    limit = memory_limit()
    if limit is not None:
        detail += f", cgroup limit {mebibytes(limit)}"
    return Finding("memory", "memory", "ok", detail)


def _check_memfd() -> Finding:
    """Checks that anonymous shared memory, which all ranks use, can be allocated."""
    key = "memfd"
    part = "shared memory"
    try:
        fd = memfd_create("hora-check")
        try:
            os.posix_fallocate(fd, 0, _PROBE_BYTES)
        finally:
            os.close(fd)
    except OSError as error:
        advice = "allow memfd_create (a sandbox's or container's seccomp profile forbids it)"
        return Finding(key, part, "failed", f"memfd_create: {error.strerror}", advice)
    return Finding(key, part, "ok", "memfd works")


def _check_overcommit() -> Finding:
    key = "overcommit"
    part = "overcommit"
    policy = read_kernel_file("/proc/sys/vm/overcommit_memory").strip() or "unknown"
    if policy == _STRICT_OVERCOMMIT:
        detail = "strict (2): shared segments count in full as soon as they are created"
        advice = "sysctl vm.overcommit_memory=0 if jobs fail with 'Cannot allocate memory'"
        return Finding(key, part, "warning", detail, advice)
    return Finding(key, part, "ok", {"0": "heuristic (0)", "1": "always (1)"}.get(policy, policy))


def _check_dev_shm() -> Finding:
    """Checks /dev/shm, which DataLoader workers and MPI use."""
    key = "dev_shm"
    part = "/dev/shm"
    use = "DataLoader workers and MPI need it, hora does not"
    try:
        total, _, free = shutil.disk_usage("/dev/shm")
    except OSError as error:
        return Finding(key, part, "warning", f"{error.strerror}; {use}", "mount a tmpfs there")
    detail = f"{mebibytes(free)} free of {mebibytes(total)}"
    if total <= _SMALL_SHM_BYTES:
        return Finding(key, part, "warning", f"{detail}; {use}", "docker run --shm-size=1g")
    return Finding(key, part, "ok", detail)


def _check_sockets() -> Finding:
    """Checks abstract Unix sockets, which the ranks of a host use for their rendezvous."""
    key = "local_sockets"
    part = "local sockets"
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.bind(f"\0hora-check-{os.getpid()}")
    except OSError as error:
        advice = "allow AF_UNIX sockets (a sandbox forbids them)"
        return Finding(key, part, "failed", f"abstract AF_UNIX: {error.strerror}", advice)
    return Finding(key, part, "ok", "abstract AF_UNIX")


def _check_open_files() -> Finding:
    """Checks the limit on open files. The launcher needs six descriptors per rank."""
    key = "nofile"
    part = "open files"
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    detail = f"soft limit {_limit(soft)}, hard limit {_limit(hard)}"
    if hard != resource.RLIM_INFINITY and hard < 256:
        detail += f": enough for {max(0, (hard - 64) // 6)} ranks"
        return Finding(key, part, "warning", detail, "raise the hard limit (ulimit -Hn, limits.d)")
    return Finding(key, part, "ok", detail)


def _check_locked_memory() -> Finding:
    """Reports the locked-memory limit, which matters for MPI over InfiniBand."""
    limits = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    soft, hard = (_limit(limit) if limit < 0 else mebibytes(limit) for limit in limits)
    return Finding("memlock", "locked memory", "ok", f"soft limit {soft}, hard limit {hard}")


def _limit(value: int) -> str:
    return "none" if value == resource.RLIM_INFINITY else str(value)
