"""Confines a test to a network namespace that has only loopback.

Ray, Spark and TensorFlow's data service accept unauthenticated requests, and some of their servers
listen on all interfaces whatever the configuration says.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys

import pytest

_INSIDE = "TEST_IN_LOOPBACK_NAMESPACE"
# The kernel adds these to every namespace if their modules are loaded. They are down.
_FALLBACK_TUNNEL = re.compile(r"(tunl|sit|gre|gretap|erspan|ip_vti|ip6_vti|ip6tnl|ip6gre)0")


def other_interfaces() -> list[str]:
    """Returns the network interfaces of this process other than loopback."""
    names = [name for _, name in socket.if_nameindex()]
    return [name for name in names if name != "lo" and not _FALLBACK_TUNNEL.fullmatch(name)]


def run_in_new_namespace(item: pytest.Item) -> None:
    """Runs the test in another pytest, in a new namespace, and fails or skips if that one does."""
    if _INSIDE in os.environ:
        pytest.skip(f"the new network namespace has {', '.join(other_interfaces())}")
    ip = shutil.which("ip", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    if ip is None or shutil.which("unshare") is None:
        pytest.skip("needs unshare and ip to create a network namespace (Debian: iproute2)")
    user = ["--map-root-user"] if os.geteuid() != 0 else []
    prefix = ["unshare", *user, "--net", "sh", "-c", '"$0" link set lo up && exec "$@"', ip]

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*prefix, *command],
            cwd=item.config.rootpath,
            env=os.environ | {_INSIDE: "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    if (probe := run("true")).returncode != 0:
        pytest.skip(f"cannot create a network namespace: {probe.stdout.strip()}")
    # The outer pytest has already selected the test, so the inner one must not omit it as slow.
    options = "-p", "no:cacheprovider", "--slow", "--disable-warnings"
    done = run(sys.executable, "-m", "pytest", *options, item.nodeid)
    assert done.returncode == 0, done.stdout
    if skipped := re.search(r"^SKIPPED \[\d+\] \S+ (.*)", done.stdout, re.MULTILINE):
        pytest.skip(skipped[1])
