"""A Kubernetes control plane without nodes. Start it only in a private network namespace."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from support.jobs.waiting import wait_until

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
# taint-eviction needs an index that node-lifecycle creates.
_CONTROLLERS = ("job", "serviceaccount", "endpointslice", "taint-eviction", "node-lifecycle")


class Kubectl:
    """Runs kubectl with one configuration file."""

    def __init__(self, config: Path) -> None:
        self._argv = ("kubectl", f"--kubeconfig={config}", f"--cache-dir={config.parent}/cache")

    def run(self, *argv: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        return subprocess.run(
            [*self._argv, *argv],
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )

    def __call__(self, *argv: str, stdin: str = "") -> str:
        """Runs a command that must succeed, and returns its output."""
        done = self.run(*argv, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def get(self, kind: str, *argv: str) -> list[dict[str, Any]]:
        """Returns the objects of a kind."""
        return json.loads(self("get", kind, "--output=json", *argv))["items"]


@contextmanager
def control_plane(folder: Path) -> Iterator[Kubectl]:
    """Runs etcd, the API server and the controllers. The default namespace is "restricted"."""
    token = secrets.token_hex()
    key = folder / "accounts.key"
    config = folder / "kubeconfig"
    (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    server = {"server": "https://127.0.0.1:6443", "certificate-authority": "apiserver.crt"}
    config.write_text(
        json.dumps(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "test",
                "clusters": [{"name": "test", "cluster": server}],
                "users": [{"name": "admin", "user": {"token": token}}],
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            }
        )
    )
    kubectl = Kubectl(config)
    with ExitStack() as stack:

        def start(*argv: str) -> None:
            log = stack.enter_context((folder / f"{argv[0]}.log").open("w"))
            process = subprocess.Popen(argv, cwd=folder, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)

        start("etcd")
        start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--cert-dir={folder}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--token-auth-file=tokens",
            "--service-account-issuer=test",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        )
        label = ("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        wait_until(lambda: kubectl.run(*label).returncode == 0, f"the API server in {folder}")
        start(
            "kube-controller-manager",
            f"--kubeconfig={config}",
            "--leader-elect=false",
            "--node-startup-grace-period=1h",  # no kubelet reports the state of a node
            # If it finds that no node is ready, the monitor removes the taints that a test has set.
            "--node-monitor-period=1h",
            "--secure-port=0",
            "--controllers=" + ",".join(f"{x}-controller" for x in _CONTROLLERS),
        )
        wait_until(lambda: kubectl.get("serviceaccounts"), f"the controllers in {folder}")
        yield kubectl
