"""Runs the manifests of `hora kubernetes` on a control plane, and their pods on emulated hosts.

There is no kubelet: the tests report the status of the pods, or start their commands.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import hora
import pytest
import yaml
from hora.cli.main import main
from support.jobs.waiting import wait_until
from support.launchers.control_plane import PROGRAMS, control_plane
from support.launchers.pod_templates import pod_templates
from support.network.hosts import Hosts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
needs_control_plane = pytest.mark.skipif(
    not all(map(shutil.which, PROGRAMS)),
    reason=f"needs {', '.join(PROGRAMS)} (conda-forge: etcd, kubernetes-server)",
)
INDEX = "batch.kubernetes.io/job-completion-index"


@pytest.fixture
def generate(capsys):
    def generated(options, *command):
        assert main(["kubernetes", "--image=x", *options.split(), "--", *(command or ["x"])]) == 0
        return capsys.readouterr().out

    return generated


def templates_of(manifests):
    return pod_templates(list(yaml.safe_load_all(manifests))[-1])


def wait_for_new_pods(kubectl, count):
    """Returns the names of the unscheduled pods by index."""

    def new_pods():
        time.sleep(0.5)  # limits the load of polling
        pods = kubectl.get("pods", "--field-selector=spec.nodeName=,status.phase=Pending")
        names = {int(p["metadata"]["annotations"][INDEX]): p["metadata"]["name"] for p in pods}
        return names if len(names) == count else None

    return wait_until(new_pods, f"{count} new pods")


def set_status(kubectl, pod, **status):
    kubectl("patch", "pod", pod, "--subresource=status", "-p", json.dumps({"status": status}))


def run_on(kubectl, pod, node, address):
    binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod}}
    kubectl("create", "-f-", stdin=json.dumps(binding | {"target": {"name": node}}))
    ready = [{"type": "Ready", "status": "True"}]
    set_status(kubectl, pod, phase="Running", podIP=address, conditions=ready)


@needs_control_plane
def test_restricted_namespace_admits_the_pods(loopback_only, generate, tmp_path):
    with control_plane(tmp_path) as kubectl:
        for kind in ("job", "pytorchjob", "mpijob"):
            for options in ("", "--per-pod 2 --gpus 1 --restarts 1 --volume a=/a", "--user 0"):
                for template in templates_of(generate(f"-np 4 --kind {kind} {options}")):
                    metadata = {"name": "pod", **template.get("metadata", {})}
                    pod = {"apiVersion": "v1", "kind": "Pod", **template, "metadata": metadata}
                    done = kubectl.run("create", "--dry-run=server", "-f-", stdin=json.dumps(pod))
                    if options == "--user 0":
                        assert 'violates PodSecurity "restricted' in done.stderr
                    else:
                        assert (done.returncode, done.stderr) == (0, "")


@needs_control_plane
def test_failed_pods_are_replaced_until_the_limit(loopback_only, generate, tmp_path):
    with control_plane(tmp_path) as kubectl:
        kubectl("apply", "-f-", stdin=generate("-np 8 --restarts 1"))
        for pod in wait_for_new_pods(kubectl, 8).values():
            set_status(kubectl, pod, phase="Failed")
        set_status(kubectl, wait_for_new_pods(kubectl, 8)[3], phase="Failed")
        kubectl("wait", "--for=condition=Failed", "--timeout=50s", "job/hora")


@needs_control_plane
def test_pods_of_a_lost_node_are_replaced_and_lose_their_names(loopback_only, generate, tmp_path):
    def addresses_of_pod_0():
        time.sleep(0.5)  # limits the load of polling
        return [
            endpoint["addresses"][0]
            for part in kubectl.get("endpointslices")
            for endpoint in part["endpoints"] or ()
            if endpoint.get("hostname") == "hora-0" and endpoint["conditions"]["ready"]
        ]

    with control_plane(tmp_path) as kubectl:
        for name in ("lost", "spare"):
            node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}}
            kubectl("create", "-f-", stdin=json.dumps(node))
        kubectl("apply", "-f-", stdin=generate("-np 8 --restarts 1"))
        for index, pod in wait_for_new_pods(kubectl, 8).items():
            run_on(kubectl, pod, "lost", f"10.1.0.{index + 1}")
        wait_until(lambda: addresses_of_pod_0() == ["10.1.0.1"], "the address of pod 0")
        kubectl("taint", "node", "lost", "node.kubernetes.io/unreachable:NoExecute")
        run_on(kubectl, wait_for_new_pods(kubectl, 8)[0], "spare", "10.2.0.1")
        wait_until(lambda: addresses_of_pod_0() == ["10.2.0.1"], "only the new address of pod 0")


ELASTIC_RANK = """
import os, pathlib, socket, sys, time
import hora.torch as hvd, torch

@hvd.elastic.run
def train(state):
    hosts = hvd.allgather_object(socket.gethostname())
    while "h3" not in hosts:
        state.step += 1
        state.commit()
        if state.step > 1:
            pathlib.Path(sys.argv[1]).touch()
        hvd.allreduce(torch.ones(1))
        time.sleep(0.1)
    print(hosts, state.step > 0)

train(hvd.elastic.ObjectState(step=0))
"""


@pytest.mark.parametrize("lost", [0, 1])
def test_survivor_resumes_with_the_pod_of_a_lost_node(generate, tmp_path, lost):
    started = tmp_path / "started"
    command = (sys.executable, "-c", ELASTIC_RANK, str(started))
    (container,) = templates_of(generate("-np 2 --restarts 1", *command))[0]["spec"]["containers"]

    def start(index, host):
        if index == 0:
            for name in hosts.names:
                names = Path("/etc/netns", hosts.namespace(name), "hosts")
                names.write_text(f"127.0.0.1 localhost\n{hosts.address(host)} hora-0.hora\n")
        variables = {item["name"]: item.get("value", str(index)) for item in container["env"]}
        return hosts.start(host, container["command"], variables)

    with Hosts(3, tmp_path) as hosts:
        names = ["h1", "h2"]
        pods = [start(index, host) for index, host in enumerate(names)]
        wait_until(started.exists, "the second commit", 120)
        hosts.set_link(names[lost], "down")
        pods[lost].kill()
        pods[lost].communicate()
        names[lost], pods[lost] = "h3", start(lost, "h3")
        for pod in pods:
            out, err = pod.communicate(timeout=120)
            assert (pod.returncode, out) == (0, f"{names} True\n"), err


AS_USER = "setpriv --reuid 1000 --regid 0 --clear-groups --no-new-privs --bounding-set -all"


def test_mpijob_starts_its_ranks_without_root(generate, tmp_path):
    launcher, worker = templates_of(generate("-np 1 --kind mpijob", "id", "-un"))

    def start(host, template):
        (folder / host).write_text(template["metadata"]["annotations"]["passwd"])
        (container,) = template["spec"]["containers"]
        argv = [argument.replace("/etc/mpi", f"{folder}/mpi") for argument in container["command"]]
        script = f'mount --bind {folder / host} /etc/passwd && exec {AS_USER} "$@"'
        variables = {item["name"]: item.get("value", "") for item in container["env"]}
        variables |= {"PATH": f"{folder}:/usr/bin:/bin", "HOME": "/"}
        return hosts.start(host, ["env", f"-C{folder}", "sh", "-c", script, "sh", *argv], variables)

    with tempfile.TemporaryDirectory() as name, Hosts(2, tmp_path) as hosts:
        folder = Path(name)
        folder.chmod(0o755)
        write_image(folder)
        probe = [*AS_USER.split(), folder / "python", "-c", "import hora._core"]
        if subprocess.run(probe, check=False).returncode:
            pytest.skip("user 1000 cannot import hora with /usr/bin/python3")
        hosts.stop_sshd("h2")
        start("h2", worker)
        process = start("h1", launcher)
        out, err = process.communicate(timeout=120)
    assert (process.returncode, out.split()[-1:]) == (0, ["hora"]), err


def write_image(folder):
    """Writes the programs of an image, and the files that the MPI operator mounts."""
    programs = {  # The Python of this test may be in root's home directory.
        "python": f'PYTHONPATH={os.pathsep.join(packages())} exec /usr/bin/python3 "$@"',
        "horarun": f'exec python -m hora.launch --remote-python {folder}/python "$@"',
    }
    for name, line in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(0o755)
    (folder / "mpi").mkdir()
    (folder / "mpi/hostfile").write_text("h2 slots=1\n")
    keys = folder / "mpi-ssh"
    keys.mkdir()
    keygen = ["ssh-keygen", "-q", "-tecdsa", "-b521", "-mPEM", "-N", "", "-f", keys / "id_rsa"]
    subprocess.run(keygen, check=True)
    shutil.copy(keys / "id_rsa.pub", keys / "authorized_keys")
    (keys / "id_rsa").chmod(0o644)
    keys.chmod(0o1777)


def packages():
    return [str(Path(module.__file__).parents[1]) for module in (hora, yaml)]
