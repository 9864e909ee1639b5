"""``hora kubernetes``: writes what ``kubectl apply -f -`` needs to run a job."""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Sequence
from typing import Any

__all__ = ["main"]

_DESCRIPTION = """\
Print manifests that run a command on N ranks in Kubernetes:

  hora kubernetes -np 4 --image registry/train:1 -- python train.py | kubectl apply -f -

The image holds hora and the script. The script needs no change: hvd.init() finds the others.
"""
_KINDS = """\
job         an Indexed Job with its Service: needs nothing but Kubernetes 1.24 (default)
trainjob    a TrainJob of Kubeflow's Trainer, version 2
pytorchjob  a PyTorchJob of Kubeflow's training operator
mpijob      an MPIJob, whose first pod starts the ranks by ssh"""
_PORT = 29500
_SHM = "1Gi"
# Pods start at different times, when images have come; one that is lost comes back after a while.
_PATIENCE = "HORA_START_TIMEOUT_SECONDS=600"
# From the operator: all pods, and a program that prints those that run.
_ALL_HOSTS, _HOSTS = "/etc/mpi/hostfile", "/etc/mpi/discover_hosts.sh"
_NAME = re.compile(r"[a-z]([-a-z0-9]{0,50}[a-z0-9])?")
_JOB_LABEL = "job-name"

Manifest = dict[str, Any]


def main(words: Sequence[str]) -> int:
    """Prints YAML; returns the exit code."""
    import yaml  # type: ignore[import-untyped]

    parser = _parser()
    given = parser.parse_args(words)
    command = given.command[1:] if given.command[:1] == ["--"] else given.command
    if not command:
        parser.error("the command is missing: hora kubernetes … -- python train.py")
    if not _NAME.fullmatch(given.name):
        parser.error(f"--name {given.name}: small letters, digits and hyphens only, at most 52")
    if given.num_proc < 1 or given.per_pod < 1 or given.num_proc % given.per_pod:
        parser.error(f"-np {given.num_proc} ranks cannot be spread over pods of {given.per_pod}")
    for setting in given.env:
        if "=" not in setting:
            parser.error(f"--env {setting}: NAME=VALUE is needed")
    if problem := _problem_of_volumes(given):
        parser.error(f"--volume {problem}")
    if given.kind == "trainjob" and (given.restarts or given.shm != _SHM):
        parser.error("--restarts, --shm: a trainjob has those of its runtime; change them there")
    if given.least is not None and given.kind != "mpijob":
        parser.error(f"--min-np needs --kind mpijob: a {given.kind} has as many ranks as pods")
    if given.least is not None and not 1 <= given.least <= given.num_proc:
        parser.error(f"--min-np {given.least}: from 1 to {given.num_proc}, the ranks at the start")

    if given.per_pod == 1 and given.kind in ("job", "pytorchjob"):
        given.env = [_PATIENCE, *given.env]
    manifests = _WRITERS[given.kind](given, command)
    apart = json.loads(json.dumps(manifests))  # or YAML would refer from one part to another
    print(yaml.safe_dump_all(apart, sort_keys=False), end="")
    return 0


def _problem_of_volumes(given: argparse.Namespace) -> str:
    for volume in given.volume:
        if not re.fullmatch(r"[^=]+=/.+", volume):
            return f"{volume}: CLAIM=/PATH is needed"
    if len(set(given.volume)) > len(_claim_at(given)):
        return f"{' '.join(given.volume)}: only one claim can be at a path"
    if given.volume and given.kind == "trainjob":
        return f"{given.volume[0]}: a trainjob has the volumes of its runtime; add it there"
    return ""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="hora kubernetes", description=_DESCRIPTION,
        formatter_class=argparse.RawTextHelpFormatter,
    )  # fmt: skip
    parser.add_argument("-np", "--num-proc", type=int, required=True, metavar="N", help="ranks")
    parser.add_argument("--image", required=True, help="of the container")
    parser.add_argument("--name", default="hora", help="of the job (%(default)s)")
    parser.add_argument("--kind", choices=_WRITERS, default="job", help=_KINDS)
    parser.add_argument("--per-pod", type=int, default=1, metavar="K", help="ranks in each pod (1)")
    parser.add_argument(
        "--cpus", type=_thousandths, default="1", help="of each rank: 2 or 500m (1)"
    )
    parser.add_argument("--memory", type=_bytes, default="2Gi", help="of each pod (%(default)s)")
    parser.add_argument("--gpus", type=int, default=0, help="of each rank (%(default)s)")
    parser.add_argument(
        "--shm", type=_bytes, default=_SHM, help="shared memory of each pod (%(default)s)"
    )
    parser.add_argument(
        "--restarts", type=int, default=0, metavar="R", help="start a failed job so often again (0)"
    )
    parser.add_argument(
        "--min-np", dest="least", type=int, metavar="N",
        help="of an mpijob: go on with N ranks or more when pods are lost (see hvd.elastic)",
    )  # fmt: skip
    parser.add_argument(
        "--volume", action="append", default=[], metavar="CLAIM=/PATH",
        help="what a PersistentVolumeClaim holds, and where pods see it; repeatable",
    )  # fmt: skip
    parser.add_argument(
        "--env", action="append", default=[], metavar="NAME=VALUE", help="a variable; repeatable"
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser


def _container(given: argparse.Namespace, name: str, command: Sequence[str]) -> Manifest:
    resources: Manifest = {"cpu": f"{given.cpus * given.per_pod}m", "memory": given.memory}
    if given.gpus:
        resources["nvidia.com/gpu"] = given.gpus * given.per_pod
    claims = _claims(given)
    mounts = [
        {"name": f"volume-{claims.index(claim)}", "mountPath": path}
        for path, claim in _claim_at(given).items()
    ]
    return {
        "name": name,
        "image": given.image,
        "command": list(command),
        "env": [{"name": name, "value": value} for name, value in _pairs(given.env).items()],
        "resources": {"limits": resources, "requests": dict(resources)},
        "volumeMounts": [{"name": "shm", "mountPath": "/dev/shm"}, *mounts],
    }


def _pairs(settings: Sequence[str]) -> dict[str, str]:
    """Of NAME=VALUE."""
    parts = (setting.partition("=") for setting in settings)
    return {name: value for name, _, value in parts}


def _claim_at(given: argparse.Namespace) -> dict[str, str]:
    """By path."""
    parts = (volume.partition("=") for volume in given.volume)
    return {path: claim for claim, _, path in parts}


def _claims(given: argparse.Namespace) -> list[str]:
    """Each once: pods may see one volume in several places."""
    return list(dict.fromkeys(_claim_at(given).values()))


def _thousandths(cpus: str) -> int:
    """Of "2", "0.5" or "500m"."""
    try:
        return int(cpus[:-1]) if cpus.endswith("m") else round(1000 * float(cpus))
    except ValueError:
        raise argparse.ArgumentTypeError(f"{cpus} is no number of CPUs") from None


def _bytes(amount: str) -> str:
    """As Kubernetes writes it."""
    if not re.fullmatch(r"\d+(\.\d+)?([KMGTPE]i|[kMGTPE])?", amount):
        raise argparse.ArgumentTypeError(f"{amount} is no amount of memory, as 2Gi or 500Mi are")
    return amount


def _pod(given: argparse.Namespace, container: Manifest) -> Manifest:
    memory = {"medium": "Memory", "sizeLimit": given.shm}
    claims = [
        {"name": f"volume-{number}", "persistentVolumeClaim": {"claimName": claim}}
        for number, claim in enumerate(_claims(given))
    ]
    return {
        "restartPolicy": "Never",
        "containers": [container],
        "volumes": [{"name": "shm", "emptyDir": memory}, *claims],
    }


def _job(given: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    """Pods find the first one by its name; nobody else may speak to them."""
    pods = given.num_proc // given.per_pod
    place = {
        "fieldRef": {
            "fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"
        }
    }
    first = {"MASTER_ADDR": f"{given.name}-0.{given.name}", "MASTER_PORT": str(_PORT)}
    if given.per_pod == 1:
        rank, numbers = "RANK", {"WORLD_SIZE": str(pods)} | first
    else:  # torchrun reads these
        command = ["torchrun", "--no-python", *command]
        rank = "PET_NODE_RANK"
        numbers = {"PET_NNODES": str(pods), "PET_NPROC_PER_NODE": str(given.per_pod)}
        numbers |= {f"PET_{name}": value for name, value in first.items()}
    container = _container(given, "rank", command)
    container["env"] += [{"name": name, "value": value} for name, value in numbers.items()]
    container["env"].append({"name": rank, "valueFrom": place})
    name, chosen = {"name": given.name}, {_JOB_LABEL: given.name}
    service = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": chosen}
    peers = {"podSelector": {"matchLabels": chosen}}
    policy = {**peers, "policyTypes": ["Ingress"], "ingress": [{"from": [peers]}]}
    job = {
        "completionMode": "Indexed",
        "completions": pods,
        "parallelism": pods,
        "backoffLimit": given.restarts * pods,  # when one pod fails, so do the others
        "template": {"spec": {"subdomain": given.name, **_pod(given, container)}},
    }
    return [
        {"apiVersion": "v1", "kind": "Service", "metadata": name, "spec": service},
        {
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": name,
            "spec": policy,
        },
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": name, "spec": job},
    ]  # fmt: skip


def _train_job(given: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    container = _container(given, "node", ["torchrun", "--no-python", *command])
    trainer = {
        "image": given.image,
        "command": container["command"],
        "env": container["env"],
        "numNodes": given.num_proc // given.per_pod,
        "numProcPerNode": given.per_pod,
        "resourcesPerNode": container["resources"],
    }
    return [
        {
            "apiVersion": "trainer.kubeflow.org/v1alpha1", "kind": "TrainJob",
            "metadata": {"name": given.name},
            "spec": {"runtimeRef": {"name": "torch-distributed"}, "trainer": trainer},
        }
    ]  # fmt: skip


def _pytorch_job(given: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    if given.per_pod > 1:
        command = ["torchrun", "--no-python", *command]
    pod = _pod(given, _container(given, "pytorch", command))  # the operator looks for this name
    del pod["restartPolicy"]
    restart = "OnFailure" if given.restarts else "Never"

    def replicas(count: int) -> Manifest:
        return {"replicas": count, "restartPolicy": restart, "template": {"spec": pod}}

    pods = given.num_proc // given.per_pod
    parts = {"Master": replicas(1)} | ({"Worker": replicas(pods - 1)} if pods > 1 else {})
    return [
        {
            "apiVersion": "kubeflow.org/v1", "kind": "PyTorchJob", "metadata": {"name": given.name},
            "spec": {
                "nprocPerNode": str(given.per_pod),
                "runPolicy": {"backoffLimit": given.restarts * pods},  # of all pods together
                "pytorchReplicaSpecs": parts,
            },
        }
    ]  # fmt: skip


def _mpi_job(given: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    passed_on = [word for name in _pairs(given.env) for word in ("-x", name)]
    hosts = ["--hostfile", _ALL_HOSTS]
    if given.least is not None:
        hosts = ["--min-np", str(given.least), "--max-np", str(given.num_proc)]
        hosts += ["--host-discovery-script", _HOSTS, "--slots-per-host", str(given.per_pod)]
    # Ranks of an mpirun would meet in files, and pods share none.
    start = ["horarun", "-np", str(given.num_proc), *hosts, *passed_on, *command]
    launcher = _container(given, "launcher", start)
    launcher["resources"] = {"limits": {"cpu": "1", "memory": "1Gi"}}
    worker = _container(given, "worker", ["/usr/sbin/sshd", "-De"])
    pods = given.num_proc // given.per_pod

    def replicas(count: int, container: Manifest) -> Manifest:
        pod = _pod(given, container)
        del pod["restartPolicy"]
        return {"replicas": count, "restartPolicy": "Never", "template": {"spec": pod}}

    return [
        {
            "apiVersion": "kubeflow.org/v2beta1", "kind": "MPIJob",
            "metadata": {"name": given.name},
            "spec": {
                "slotsPerWorker": given.per_pod,
                "launcherCreationPolicy": "WaitForWorkersReady",
                "runPolicy": {"cleanPodPolicy": "Running", "backoffLimit": given.restarts},
                "mpiReplicaSpecs": {
                    "Launcher": replicas(1, launcher), "Worker": replicas(pods, worker),
                },
            },
        }
    ]  # fmt: skip


_WRITERS: dict[str, Callable[[argparse.Namespace, Sequence[str]], list[Manifest]]] = {
    "job": _job,
    "trainjob": _train_job,
    "pytorchjob": _pytorch_job,
    "mpijob": _mpi_job,
}
