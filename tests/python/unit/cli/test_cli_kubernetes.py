"""The manifests that ``hora kubernetes`` prints, and its validation of options."""

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from hora.cli.main import main
from support.launchers.pod_templates import pod_templates

COMMAND = ["--", "python", "train.py", "--lr", "0.1"]


def manifests(capsys, *options):
    assert main(["kubernetes", "--image", "here/train:1", *options, *COMMAND]) == 0
    return list(yaml.safe_load_all(capsys.readouterr().out))


def test_indexed_job_uses_pod_0_for_rendezvous(capsys):
    options = ("-np", "4", "--name", "digits", "--env", "A=b=c", "--restarts", "2")
    service, policy, job = manifests(capsys, *options)
    spec = job["spec"]
    assert (spec["completions"], spec["parallelism"], spec["backoffLimit"]) == (4, 4, 8)
    pod = spec["template"]["spec"]
    (container,) = pod["containers"]
    assert container["command"] == ["python", "train.py", "--lr", "0.1"]
    variables = {item["name"]: item.get("value") for item in container["env"]}
    del variables["PYTHONHASHSEED"]
    assert variables == {
        "A": "b=c", "WORLD_SIZE": "4", "RANK": None, "MASTER_PORT": "29500",
        "HORA_START_TIMEOUT_SECONDS": "600", "OMP_NUM_THREADS": "1",
        "HORA_HEARTBEAT_SECONDS": "15", "USER": "hora", "XDG_CACHE_HOME": "/tmp/.cache",
        "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "GROUP_RANK": None, "GROUP_WORLD_SIZE": "4",
        "ROLE_NAME": "default", "ROLE_RANK": None, "ROLE_WORLD_SIZE": "4",
        "MASTER_ADDR": f"{job['metadata']['name']}-0.{pod['subdomain']}", "HORA_RACK": None,
    }  # fmt: skip
    assert service["metadata"]["name"] == pod["subdomain"]
    assert service["spec"]["selector"] == policy["spec"]["podSelector"]["matchLabels"]


@pytest.mark.parametrize("kind", ["job", "trainjob", "pytorchjob", "mpijob"])
def test_pods_have_the_hash_seed_0_unless_the_user_has_set_one(capsys, monkeypatch, kind):
    def seed(*options):
        text = json.dumps(manifests(capsys, "-np", "2", "--kind", kind, *options))
        (value,) = set(re.findall(r'"name": "PYTHONHASHSEED", "value": "(\d+)"', text))
        assert kind != "mpijob" or '"-x", "PYTHONHASHSEED"' in text
        return value

    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    assert seed() == "0"
    monkeypatch.setenv("PYTHONHASHSEED", "5")
    assert seed() == "5"
    assert seed("--env", "PYTHONHASHSEED=7") == "7"


def test_pytorchjob_derives_torchruns_variables_from_the_operators_rank(capsys):
    (job,) = manifests(capsys, "-np", "4", "--kind", "pytorchjob")
    for replicas in job["spec"]["pytorchReplicaSpecs"].values():
        (container,) = replicas["template"]["spec"]["containers"]
        prefix = ["env", "GROUP_RANK=$(RANK)", "ROLE_RANK=$(RANK)"]
        assert container["command"] == [*prefix, *COMMAND[1:]]
        assert {"name": "GROUP_WORLD_SIZE", "value": "4"} in container["env"]


@pytest.mark.parametrize("kind", ["job", "trainjob", "pytorchjob", "mpijob"])
def test_horovod_option_reaches_the_ranks(capsys, kind):
    text = json.dumps(manifests(capsys, "-np", "4", "--per-pod", "2", "--kind", kind, "--horovod"))
    wrapper = ["--horovod"] if kind == "mpijob" else ["hora", "exec", "--horovod", "--"]
    assert json.dumps([*wrapper, *COMMAND[1:]])[1:] in text


@pytest.mark.parametrize("kind", ["job", "trainjob", "pytorchjob", "mpijob"])
def test_replace_gloo_option_sets_the_variable_of_the_ranks(capsys, kind):
    options = "-np", "2", "--kind", kind
    text = json.dumps(manifests(capsys, *options, "--replace-gloo"))
    assert '{"name": "HORA_REPLACE_GLOO", "value": "1"}' in text
    assert kind != "mpijob" or '"-x", "HORA_REPLACE_GLOO"' in text
    assert "HORA_REPLACE_GLOO" not in json.dumps(manifests(capsys, *options))


def test_several_ranks_in_a_pod_are_started_by_torchrun(capsys):
    *_, job = manifests(capsys, "-np", "4", "--per-pod", "2", "--cpus", "500m", "--gpus", "1")
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["command"][:3] == ["torchrun", "--no-python", "python"]
    assert {"name": "PET_NNODES", "value": "2"} in container["env"]
    limits = container["resources"]["limits"]
    assert (limits["cpu"], limits["nvidia.com/gpu"]) == ("1000m", 2)


@pytest.mark.parametrize("kind", ["job", "trainjob", "pytorchjob"])
@pytest.mark.parametrize(
    ("options", "threads"),
    [
        ("--cpus 4", "4"),
        ("--cpus 2500m --per-pod 2", "2"),
        ("--cpus 500m", "1"),
        ("--cpus 4 --env OMP_NUM_THREADS=3", "3"),
    ],
)
def test_ranks_get_one_thread_per_cpu_of_their_limit(capsys, kind, options, threads):
    text = json.dumps(manifests(capsys, "-np", "2", "--kind", kind, *options.split()))
    assert set(re.findall(r'"OMP_NUM_THREADS", "value": "(\d+)"', text)) == {threads}


def test_volumes_are_mounted(capsys):
    volumes = ["runs=/runs", "data=/in", "runs=/old"]  # One claim is mounted twice.
    *_, job = manifests(capsys, "-np", "2", *(f"--volume={volume}" for volume in volumes))
    pod = job["spec"]["template"]["spec"]
    claims = {
        item["name"]: item["persistentVolumeClaim"]["claimName"] for item in pod["volumes"][1:]
    }
    assert sorted(claims.values()) == ["data", "runs"]
    mounts = pod["containers"][0]["volumeMounts"][1:]
    assert [f"{claims[item['name']]}={item['mountPath']}" for item in mounts] == volumes


@pytest.mark.parametrize(
    ("options", "hosts"),
    [
        ("", "--hostfile /etc/mpi/hostfile"),
        (
            "--min-np 2",
            "--min-np 2 --max-np 6 "
            "--host-discovery-script /etc/mpi/discover_hosts.sh --slots-per-host 2",
        ),
    ],
)
def test_mpijob_gets_its_hosts_from_the_operator(capsys, options, hosts):
    argv = ["-np", "6", "--per-pod", "2", "--kind", "mpijob", *options.split(), "--env", "A=1"]
    (job,) = manifests(capsys, *argv, "--user", "0")
    launcher = job["spec"]["mpiReplicaSpecs"]["Launcher"]["template"]["spec"]["containers"][0]
    assert launcher["command"] == [
        "horarun",
        "-np",
        "6",
        *hosts.split(),
        "--wait-for-hosts",
        "600",
        "--ssh-option",
        "StrictHostKeyChecking=accept-new",
        "-x",
        "A",
        "-x",
        "PYTHONHASHSEED",
        *COMMAND[1:],
    ]


def test_example_matches_the_output_of_its_command(capsys):
    example = (Path(__file__).parents[4] / "examples" / "kubernetes.yaml").read_text()
    *_, command = (line for line in example.splitlines() if line.startswith("#"))
    assert main(shlex.split(command)[2:]) == 0  # without "# hora"
    assert example.endswith(command + "\n" + capsys.readouterr().out)


@pytest.mark.parametrize(
    ("kind", "counts"),
    [("trainjob", [3]), ("pytorchjob", [1, 2]), ("mpijob", [1, 3])],
)
def test_operators_get_all_pods(capsys, kind, counts):
    (job,) = manifests(capsys, "-np", "6", "--per-pod", "2", "--kind", kind)
    spec = job["spec"]
    parts = spec.get("pytorchReplicaSpecs") or spec.get("mpiReplicaSpecs")
    found = [p["replicas"] for p in parts.values()] if parts else [spec["trainer"]["numNodes"]]
    assert found == counts


@pytest.mark.parametrize(
    ("argv", "reason"),
    [
        (["-np", "2"], "the command is missing"),
        (
            ["-np", "3", "--per-pod", "2", *COMMAND],
            "-np 3 must be a positive multiple of --per-pod 2",
        ),
        (["-np", "2", "--name", "My_job", *COMMAND], "lowercase letters"),
        (["-np", "2", "--env", "A", *COMMAND], "expected NAME=VALUE"),
        (["-np", "2", "--env", "=1", *COMMAND], "expected NAME=VALUE"),
        (["-np", "2", "--gpus", "-1", *COMMAND], "neither may be negative"),
        (["-np", "2", "--restarts", "-1", *COMMAND], "--restarts -1: neither may be negative"),
        (["-np", "2", "--volume", "runs", *COMMAND], "expected CLAIM=/PATH"),
        (["-np", "2", "--volume", "a=/a", "--volume", "b=/a", *COMMAND], "only one claim"),
        (["-np", "2", "--volume", "a=/a", "--kind", "trainjob", *COMMAND], "from its runtime"),
        (["-np", "2", "--restarts", "5", "--kind", "trainjob", *COMMAND], "from its runtime"),
        (["-np", "2", "--user", "7", "--kind", "trainjob", *COMMAND], "from its runtime"),
        (["-np", "2", "--user", "-1", *COMMAND], "--user -1: must be from 0 to"),
        (["-np", "2", "--min-np", "1", *COMMAND], "needs --kind mpijob"),
        (["-np", "2", "--min-np", "3", "--kind", "mpijob", *COMMAND], "from 1 to 2"),
        (["-np", "2", "--cpus", "many", *COMMAND], "invalid number of CPUs: many"),
        (["-np", "2", "--cpus", "1,000m", *COMMAND], "invalid number of CPUs: 1,000m"),
        (["-np", "2", "--cpus", "inf", *COMMAND], "invalid number of CPUs: inf"),
        (["-np", "2", "--", "\udce9"], "not valid UTF-8"),
        (["-np", "2", "--memory", "2GB", *COMMAND], "invalid memory size: 2GB"),
        (["-np", "2", "--shm", "lots", *COMMAND], "invalid memory size: lots"),
    ],
)
def test_invalid_options_are_rejected(capsys, argv, reason):
    with pytest.raises(SystemExit, match="2"):
        main(["kubernetes", "--image", "x", *argv])
    assert reason in capsys.readouterr().err


def test_a_pytorchjob_counts_the_restarts_of_all_pods(capsys):
    (job,) = manifests(capsys, "--kind", "pytorchjob", "-np", "4", "--restarts", "2")
    assert job["spec"]["runPolicy"]["backoffLimit"] == 9  # the first count that fails the job


def test_job_with_restarts_replaces_pods_without_a_long_delay(capsys):
    service, _, job = manifests(capsys, "-np", "8", "--restarts", "5")
    assert (job["spec"]["backoffLimitPerIndex"], job["spec"]["maxFailedIndexes"]) == (5, 0)
    tolerations = job["spec"]["template"]["spec"]["tolerations"]
    assert [item["tolerationSeconds"] for item in tolerations] == [5, 5]
    assert not service["spec"]["publishNotReadyAddresses"]


@pytest.mark.parametrize(
    ("options", "limits"),
    [
        ("", set()),  # The job waits for the end of an outage.
        ("--restarts 1 --per-pod 2", {"15"}),
        ("--restarts 1 --kind pytorchjob", {"15"}),
        ("--restarts 1 --kind mpijob", {"15"}),
        ("--restarts 1 --kind mpijob --min-np 2", set()),  # horarun has its own limits.
        ("--restarts 1 --env HORA_HEARTBEAT_SECONDS=60", {"60"}),
    ],
)
def test_silent_node_is_a_failure_if_the_job_can_restart(capsys, options, limits):
    text = json.dumps(manifests(capsys, "-np", "4", *options.split()))
    assert set(re.findall(r'"HORA_HEARTBEAT_SECONDS", "value": "(\d+)"', text)) == limits


@pytest.mark.parametrize("kind", ["job", "pytorchjob", "mpijob"])
def test_pods_are_restricted_unless_the_user_is_root(capsys, kind):
    options = ("-np", "2", "--kind", kind, "--volume", "runs=/runs")
    for template in pod_templates(manifests(capsys, *options, "--user", "7")[-1]):
        assert template["spec"]["securityContext"] == {
            "runAsNonRoot": True,
            "runAsUser": 7,
            "seccompProfile": {"type": "RuntimeDefault"},
            "fsGroup": 7,
            "fsGroupChangePolicy": "OnRootMismatch",
        }
        security = template["spec"]["containers"][0]["securityContext"]
        assert security["allowPrivilegeEscalation"] is False
        assert security["capabilities"]["drop"] == ["ALL"]
    assert "securityContext" not in json.dumps(manifests(capsys, *options, "--user", "0"))


TEXTS = [
    "1e-3",
    "y",
    "N",
    "on",
    "~",
    "0o17",
    "0x1F",
    "1_000",
    "1:30",
    "2026-01-02",
    "",
    " a",
    "café",
]


def test_text_that_resembles_another_type_is_quoted(capsys):
    assert main(["kubernetes", "-np", "2", "--image", "x", "--", *TEXTS]) == 0
    events = yaml.parse(capsys.readouterr().out)
    quoted = [event.value for event in events if getattr(event, "style", None) == '"']
    assert set(TEXTS) <= set(quoted)


@pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")
def test_kubectl_reads_arguments_as_text(capsys):
    assert main(["kubernetes", "-np", "2", "--image", "x", "--name", "y", "--", *TEXTS]) == 0
    job = capsys.readouterr().out.split("---\n")[-1]
    printed = subprocess.run(
        ["kubectl", "set", "env", "--local", "-f", "-", "A=1", "-o", "json"],
        input=job,
        text=True,
        env=os.environ | {"KUBECONFIG": os.devnull},
        stdout=subprocess.PIPE,
        check=True,
    ).stdout
    assert json.loads(printed)["spec"]["template"]["spec"]["containers"][0]["command"] == TEXTS


@pytest.mark.parametrize("kind", ["job", "trainjob", "pytorchjob", "mpijob"])
def test_dollar_signs_are_escaped_for_the_kubelet(capsys, kind):
    options = ["-np", "2", "--image", "x", "--kind", kind, "--env", "WORD=pa$$word"]
    assert main(["kubernetes", *options, "--", "echo", "$(RANK)", "\udcc3\udca9"]) == 0
    printed = json.dumps(list(yaml.safe_load_all(capsys.readouterr().out)), ensure_ascii=False)
    assert '"echo", "$$(RANK)", "é"]' in printed
    assert '{"name": "WORD", "value": "pa$$$$word"}' in printed
