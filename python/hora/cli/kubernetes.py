"""``hora kubernetes``: prints the manifests of a job, for ``kubectl apply -f -``."""

from __future__ import annotations

import argparse
import importlib
import os
import re
from collections.abc import Callable, Sequence
from typing import Any

from hora.cli.arguments import ArgumentParser
from hora.launch.ranks.hash_seed import hash_seed_setting

_DESCRIPTION = """\
Print manifests that run a command on N ranks in Kubernetes:

  hora kubernetes -np 4 --image registry/train:1 -- python train.py | kubectl apply -f -

The image must contain hora and the script. The script needs no changes for Kubernetes.
"""
_KINDS = """\
job         an Indexed Job; needs only Kubernetes 1.24, or 1.29 with --restarts (default)
trainjob    a TrainJob for Kubeflow Trainer v2
pytorchjob  a PyTorchJob for the Kubeflow training operator
mpijob      an MPIJob, whose launcher pod starts the ranks over ssh"""
_PORT = 29500
_SHM = "1Gi"
# Pods start at different times because of image pulls, and a lost pod takes a while to return.
_START_TIMEOUT_S = "600"
_HEARTBEAT_S = "15"  # as in an elastic job of horarun
# Kubernetes taints a node after 40 to 50 s of silence, and by default evicts its pods 300 s later.
_TOLERATIONS = [
    {
        "key": f"node.kubernetes.io/{taint}",
        "operator": "Exists",
        "effect": "NoExecute",
        "tolerationSeconds": 5,
    }
    for taint in ("unreachable", "not-ready")
]
_USER = 1000
_SSH_KEYS = "/etc/mpi-ssh"  # of an mpijob that does not run as root
_SSH_PORT = "2222"  # of an mpijob that does not run as root
# Provided by the MPI operator: a list of all pods, and a script that prints the running ones.
_ALL_HOSTS = "/etc/mpi/hostfile"
_HOSTS = "/etc/mpi/discover_hosts.sh"
_NAME = re.compile(r"[a-z]([-a-z0-9]{0,50}[a-z0-9])?")
_EQUAL_TO_RANK = ("GROUP_RANK", "ROLE_RANK")  # torchrun's variables, if each pod has one rank
_JOB_LABEL = "job-name"
# PyYAML would also leave "1e-3" and "y" unquoted, which kubectl reads as a number and a boolean.
_PLAIN_TEXT = re.compile(r"[A-Za-z/][-\w./]*", re.ASCII)
_YAML_WORDS = ("y", "n", "yes", "no", "on", "off", "true", "false", "null")

Manifest = dict[str, Any]


def main(argv: Sequence[str]) -> int:
    """Runs ``hora kubernetes`` and returns the exit status."""
    parser = _parser()
    try:
        # Under an ASCII locale, Python represents the bytes of other characters as surrogates.
        args = parser.parse_args([text.encode(errors="surrogateescape").decode() for text in argv])
    except UnicodeError:
        parser.error("an argument is not valid UTF-8, which a manifest requires")
    command = args.command[1:] if args.command[:1] == ["--"] else args.command
    if not command:
        parser.error("the command is missing: hora kubernetes … -- python train.py")
    _check_options(parser, args)

    if args.horovod and args.kind != "mpijob":
        command = ["hora", "exec", "--horovod", "--", *command]
    args.pods = args.num_proc // args.per_pod
    args.env = dict(setting.split("=", 1) for setting in [*_default_variables(args), *args.env])
    args.env |= hash_seed_setting({**os.environ, **args.env})
    args.mounts = [volume.split("=", 1) for volume in dict.fromkeys(args.volume)]
    # One claim may be mounted at several paths.
    claims = dict.fromkeys(claim for claim, _ in args.mounts)
    args.volume_names = {claim: f"volume-{number}" for number, claim in enumerate(claims)}
    print(_to_yaml(_WRITERS[args.kind](args, command)), end="")
    return 0


def _check_options(parser: ArgumentParser, args: argparse.Namespace) -> None:
    """Exits with a usage error if an option is invalid."""
    if not _NAME.fullmatch(args.name):
        parser.error(f"--name {args.name}: use at most 52 lowercase letters, digits and hyphens")
    if args.num_proc < 1 or args.per_pod < 1 or args.num_proc % args.per_pod:
        parser.error(f"-np {args.num_proc} must be a positive multiple of --per-pod {args.per_pod}")
    if not 0 <= args.user < 2**31:
        parser.error(f"--user {args.user}: must be from 0 to {2**31 - 1}")
    if min(args.gpus, args.restarts) < 0:
        parser.error(f"--gpus {args.gpus}, --restarts {args.restarts}: neither may be negative")
    for setting in args.env:
        if setting.find("=") < 1:
            parser.error(f"--env {setting}: expected NAME=VALUE")
    _check_volumes(parser, args)
    if args.kind == "trainjob" and (args.restarts or args.shm != _SHM or args.user != _USER):
        parser.error(
            "--restarts, --shm, --user: a trainjob takes these from its runtime; set them there"
        )
    if args.min_np is not None and args.kind != "mpijob":
        parser.error(f"--min-np needs --kind mpijob: a {args.kind} has a fixed number of ranks")
    if args.min_np is not None and not 1 <= args.min_np <= args.num_proc:
        parser.error(f"--min-np {args.min_np}: must be from 1 to {args.num_proc} (-np)")


def _check_volumes(parser: ArgumentParser, args: argparse.Namespace) -> None:
    for volume in args.volume:
        if not re.fullmatch(r"[^=]+=/.+", volume):
            parser.error(f"--volume {volume}: expected CLAIM=/PATH")
    if len(set(args.volume)) > len({volume.partition("=")[2] for volume in args.volume}):
        parser.error(f"--volume {' '.join(args.volume)}: only one claim can be mounted at a path")
    if args.volume and args.kind == "trainjob":
        fault = "a trainjob takes its volumes from its runtime; add it there"
        parser.error(f"--volume {args.volume[0]}: {fault}")


def _default_variables(args: argparse.Namespace) -> list[str]:
    settings = ["HORA_REPLACE_GLOO=1"] if args.replace_gloo else []
    if args.kind != "mpijob":  # there horarun reads the quota and the topology in each pod
        settings.append(f"OMP_NUM_THREADS={max(1, args.cpus // 1000)}")
    if args.per_pod == 1 and args.kind in ("job", "pytorchjob"):
        settings.append(f"HORA_START_TIMEOUT_SECONDS={_START_TIMEOUT_S}")
        settings += ["LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1", "ROLE_NAME=default"]  # as torchrun
        settings += [f"{name}_WORLD_SIZE={args.num_proc}" for name in ("GROUP", "ROLE")]
    if args.restarts and args.min_np is None:  # a node that loses power closes no connection
        settings.append(f"HORA_HEARTBEAT_SECONDS={_HEARTBEAT_S}")
    if args.user and args.kind in ("job", "pytorchjob"):
        # The image may not have this user, but PyTorch needs a user name and a cache directory.
        settings += ["USER=hora", "XDG_CACHE_HOME=/tmp/.cache"]
    return settings


def _to_yaml(manifests: list[Manifest]) -> str:
    """Returns ASCII YAML in which every string stays a string, even for kubectl's parser."""
    yaml: Any = importlib.import_module("yaml")

    def represent(dumper: Any, text: str) -> Any:
        is_plain = _PLAIN_TEXT.fullmatch(text) and text.lower() not in _YAML_WORDS
        return dumper.represent_scalar("tag:yaml.org,2002:str", text, None if is_plain else '"')

    dumper = type("Dumper", (yaml.SafeDumper,), {"ignore_aliases": lambda *_: True})
    yaml.add_representer(str, represent, dumper)
    return str(yaml.dump_all(manifests, Dumper=dumper, sort_keys=False))


def _escape(text: str) -> str:
    """Keeps the kubelet from expanding ``$(NAME)`` and ``$$`` in a command or a variable."""
    return text.replace("$", "$$")


def _parser() -> ArgumentParser:
    parser = ArgumentParser(
        prog="hora kubernetes",
        description=_DESCRIPTION,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    add = parser.add_argument
    default = " (default: %(default)s)"
    add("-np", "--num-proc", type=int, required=True, metavar="N", help="number of ranks")
    add("--image", required=True, help="container image")
    add("--name", default="hora", help="job name" + default)
    add("--kind", choices=_WRITERS, default="job", help=_KINDS)
    add("--per-pod", type=int, default=1, metavar="K", help="ranks per pod" + default)
    add(
        "--cpus",
        type=_parse_millicores,
        default="1",
        help="CPUs and threads per rank, e.g. 2 or 500m" + default,
    )
    add("--memory", type=_parse_memory, default="2Gi", help="memory per pod" + default)
    add("--gpus", type=int, default=0, help="GPUs per rank" + default)
    add("--shm", type=_parse_memory, default=_SHM, help="size of /dev/shm per pod" + default)
    add("--restarts", type=int, default=0, metavar="R", help="restarts of a failed job" + default)
    add(
        "--user",
        type=int,
        default=_USER,
        metavar="UID",
        help="user ID; 0 is root, which restricted namespaces reject" + default,
    )
    add(
        "--min-np",
        type=int,
        metavar="N",
        help="mpijob only: continue after losing pods while N ranks remain",
    )
    add(
        "--volume",
        action="append",
        default=[],
        metavar="CLAIM=/PATH",
        help="mount a PersistentVolumeClaim in every pod; repeatable",
    )
    add(
        "--env",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="set an environment variable; repeatable",
    )
    add("--horovod", action="store_true", help="as horarun --horovod")
    add("--replace-gloo", action="store_true", help="as horarun --replace-gloo")
    add("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser


def _manifest(args: argparse.Namespace, api_version: str, kind: str, spec: Manifest) -> Manifest:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": args.name}, "spec": spec}


def _container(args: argparse.Namespace, name: str, command: Sequence[str]) -> Manifest:
    resources: Manifest = {"cpu": f"{args.cpus * args.per_pod}m", "memory": args.memory}
    if args.gpus:
        resources["nvidia.com/gpu"] = args.gpus * args.per_pod
    mounts = [{"name": args.volume_names[claim], "mountPath": path} for claim, path in args.mounts]
    container: Manifest = {
        "name": name,
        "image": args.image,
        "command": [_escape(argument) for argument in command],
        "env": [{"name": name, "value": _escape(value)} for name, value in args.env.items()],
        "resources": {"limits": resources, "requests": dict(resources)},
        "volumeMounts": [{"name": "shm", "mountPath": "/dev/shm"}, *mounts],
    }
    if "HORA_RACK" not in args.env:  # The value is empty without that label.
        zone = {"fieldRef": {"fieldPath": "metadata.labels['topology.kubernetes.io/zone']"}}
        container["env"].append({"name": "HORA_RACK", "valueFrom": zone})
    security = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    return container | ({"securityContext": security} if args.user else {})


def _parse_millicores(cpus: str) -> int:
    """Parses "2", "0.5" or "500m" as millicores."""
    found = re.fullmatch(r"([0-9]{1,9})m|([0-9]{1,6}\.?[0-9]*|\.[0-9]+)", cpus.strip())
    if not found:
        raise argparse.ArgumentTypeError(f"invalid number of CPUs: {cpus}; use e.g. 2 or 500m")
    return int(found[1]) if found[1] else round(1000 * float(found[2]))


def _parse_memory(amount: str) -> str:
    """Validates a Kubernetes memory quantity."""
    if not re.fullmatch(r"\d+(\.\d+)?([KMGTPE]i|[kMGTPE])?", amount):
        raise argparse.ArgumentTypeError(f"invalid memory size: {amount}; use e.g. 2Gi or 500Mi")
    return amount


def _pod(args: argparse.Namespace, container: Manifest) -> Manifest:
    memory = {"medium": "Memory", "sizeLimit": args.shm}
    claims = [
        {"name": name, "persistentVolumeClaim": {"claimName": claim}}
        for claim, name in args.volume_names.items()
    ]
    return {
        **({"securityContext": _pod_security(args)} if args.user else {}),
        "containers": [container],
        "volumes": [{"name": "shm", "emptyDir": memory}, *claims],
    }


def _pod_security(args: argparse.Namespace) -> Manifest:
    """Returns a pod's settings for the Pod Security level "restricted"."""
    security = {
        "runAsNonRoot": True,
        "runAsUser": args.user,  # Otherwise the kubelet rejects an image whose user is root.
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    if args.volume:  # A new volume is writable only by root.
        security |= {"fsGroup": args.user, "fsGroupChangePolicy": "OnRootMismatch"}
    return security


def _job(args: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    """Returns an Indexed Job, a Service that names pod 0, and a policy that isolates the pods."""
    index_path = "metadata.annotations['batch.kubernetes.io/job-completion-index']"
    pod_index = {"fieldRef": {"fieldPath": index_path}}
    master = {"MASTER_ADDR": f"{args.name}-0.{args.name}", "MASTER_PORT": str(_PORT)}
    if args.per_pod == 1:
        ranks = ["RANK", *_EQUAL_TO_RANK]
        variables = {"WORLD_SIZE": str(args.pods)} | master
    else:  # torchrun reads the PET_* variables.
        command = ["torchrun", "--no-python", *command]
        ranks = ["PET_NODE_RANK"]
        variables = {"PET_NNODES": str(args.pods), "PET_NPROC_PER_NODE": str(args.per_pod)}
        variables |= {f"PET_{name}": value for name, value in master.items()}
    container = _container(args, "rank", command)
    container["env"] += [{"name": name, "value": value} for name, value in variables.items()]
    container["env"] += [{"name": rank, "valueFrom": pod_index} for rank in ranks]
    labels = {_JOB_LABEL: args.name}
    # A pod on a lost node stays until the node returns. It must not share its replacement's name.
    service = {
        "clusterIP": "None",
        "publishNotReadyAddresses": not args.restarts,
        "selector": labels,
    }
    peers = {"podSelector": {"matchLabels": labels}}
    policy = {**peers, "policyTypes": ["Ingress"], "ingress": [{"from": [peers]}]}
    pod = {"subdomain": args.name, "restartPolicy": "Never", **_pod(args, container)}
    job = {
        "completionMode": "Indexed",
        "completions": args.pods,
        "parallelism": args.pods,
        "backoffLimit": args.restarts * args.pods,  # When one pod fails, all do.
        "template": {"spec": pod},
    }
    if args.restarts:
        # The delay before a new pod doubles with each failure. Count only those of the same index.
        job |= {"backoffLimitPerIndex": args.restarts, "maxFailedIndexes": 0}
        pod["tolerations"] = _TOLERATIONS
    return [
        _manifest(args, "v1", "Service", service),
        _manifest(args, "networking.k8s.io/v1", "NetworkPolicy", policy),
        _manifest(args, "batch/v1", "Job", job),
    ]


def _train_job(args: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    container = _container(args, "node", ["torchrun", "--no-python", *command])
    trainer = {
        "image": args.image,
        "command": container["command"],
        "env": container["env"],
        "numNodes": args.pods,
        "numProcPerNode": args.per_pod,
        "resourcesPerNode": container["resources"],
    }
    spec = {"runtimeRef": {"name": "torch-distributed"}, "trainer": trainer}
    return [_manifest(args, "trainer.kubeflow.org/v1alpha1", "TrainJob", spec)]


def _pytorch_job(args: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    if args.per_pod > 1:
        command = ["torchrun", "--no-python", *command]
    container = _container(args, "pytorch", command)  # The operator requires this name.
    if args.per_pod == 1:  # The operator appends RANK to env, so only the command can refer to it.
        container["command"][:0] = ["env", *(f"{name}=$(RANK)" for name in _EQUAL_TO_RANK)]
    pod = _pod(args, container)
    restart = "OnFailure" if args.restarts else "Never"

    def replicas(count: int) -> Manifest:
        return {"replicas": count, "restartPolicy": restart, "template": {"spec": pod}}

    parts = {"Master": replicas(1)} | ({"Worker": replicas(args.pods - 1)} if args.pods > 1 else {})
    spec = {
        "nprocPerNode": str(args.per_pod),
        # The job fails as soon as the restarts of all pods together reach this limit.
        "runPolicy": {"backoffLimit": args.restarts * args.pods + (args.restarts > 0)},
        "pytorchReplicaSpecs": parts,
    }
    return [_manifest(args, "kubeflow.org/v1", "PyTorchJob", spec)]


def _mpi_job(args: argparse.Namespace, command: Sequence[str]) -> list[Manifest]:
    forwarded = [arg for name in args.env for arg in ("-x", name)]
    hosts = ["--hostfile", _ALL_HOSTS]
    if args.min_np is not None:
        hosts = ["--min-np", str(args.min_np), "--max-np", str(args.num_proc)]
        hosts += ["--host-discovery-script", _HOSTS, "--slots-per-host", str(args.per_pod)]
    # Use horarun, so the image needs no MPI.
    # A pod can be ready before its DNS record exists or its sshd listens.
    ssh = ["--wait-for-hosts", _START_TIMEOUT_S, "--ssh-option", "StrictHostKeyChecking=accept-new"]
    sshd = ["/usr/sbin/sshd", "-De"]
    if args.user:  # Only root can use the image's port and host keys.
        key = f"{_SSH_KEYS}/id_rsa"
        ssh += ["--ssh-port", _SSH_PORT, "--ssh-identity-file", key]
        ssh += ["--ssh-option", "UserKnownHostsFile=/dev/null", "--ssh-option", "LogLevel=ERROR"]
        sshd += ["-f", "/dev/null", "-p", _SSH_PORT, "-h", key, "-oPidFile=none"]
        sshd += [f"-oAuthorizedKeysFile={_SSH_KEYS}/authorized_keys", "-oStrictModes=no"]
        sshd += ["-oAuthenticationMethods=publickey"]
    if args.horovod:
        forwarded.append("--horovod")
    start = ["horarun", "-np", str(args.num_proc), *hosts, *ssh, *forwarded, *command]
    launcher = _container(args, "launcher", start)
    launcher["resources"] = {"limits": {"cpu": "1", "memory": "1Gi"}}
    worker = _container(args, "worker", sshd)
    if args.user:  # The operator's images give sshd this file capability, so exec fails without it.
        worker["securityContext"]["capabilities"]["add"] = ["NET_BIND_SERVICE"]

    def replicas(count: int, container: Manifest) -> Manifest:
        pod = _pod(args, container)
        template = _with_passwd(pod, args.user) if args.user else {"spec": pod}
        return {"replicas": count, "restartPolicy": "Never", "template": template}

    parts = {"Launcher": replicas(1, launcher), "Worker": replicas(args.pods, worker)}
    spec = {
        "slotsPerWorker": args.per_pod,
        **({"sshAuthMountPath": _SSH_KEYS} if args.user else {}),
        "launcherCreationPolicy": "WaitForWorkersReady",
        "runPolicy": {"cleanPodPolicy": "Running", "backoffLimit": args.restarts},
        "mpiReplicaSpecs": parts,
    }
    return [_manifest(args, "kubeflow.org/v2beta1", "MPIJob", spec)]


def _with_passwd(pod: Manifest, user: int) -> Manifest:
    """Returns a pod template whose /etc/passwd has the user, as ssh and sshd require."""
    item = {"path": "passwd", "fieldRef": {"fieldPath": "metadata.annotations['passwd']"}}
    pod["volumes"].append({"name": "passwd", "downwardAPI": {"items": [item]}})
    mount = {"name": "passwd", "mountPath": "/etc/passwd", "subPath": "passwd"}
    pod["containers"][0]["volumeMounts"].append(mount)
    entry = f"hora:x:{user}:{user}::/tmp:/bin/sh\n"
    return {"metadata": {"annotations": {"passwd": entry}}, "spec": pod}


_WRITERS: dict[str, Callable[[argparse.Namespace, Sequence[str]], list[Manifest]]] = {
    "job": _job,
    "trainjob": _train_job,
    "pytorchjob": _pytorch_job,
    "mpijob": _mpi_job,
}
