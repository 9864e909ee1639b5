import shlex
from pathlib import Path

import pytest
import yaml
from hora.cli.main import main

COMMAND = ["--", "python", "train.py", "--lr", "0.1"]


def written(capsys, *options):
    assert main(["kubernetes", "--image", "here/train:1", *options, *COMMAND]) == 0
    return list(yaml.safe_load_all(capsys.readouterr().out))


def test_a_rank_in_each_pod_meets_the_others_at_the_first(capsys):
    options = ("-np", "4", "--name", "digits", "--env", "A=b=c", "--restarts", "2")
    service, policy, job = written(capsys, *options)
    spec = job["spec"]
    assert (spec["completions"], spec["parallelism"], spec["backoffLimit"]) == (4, 4, 8)
    pod = spec["template"]["spec"]
    (container,) = pod["containers"]
    assert container["command"] == ["python", "train.py", "--lr", "0.1"]
    variables = {one["name"]: one.get("value") for one in container["env"]}
    assert variables == {
        "A": "b=c", "WORLD_SIZE": "4", "RANK": None, "MASTER_PORT": "29500",
        "HORA_START_TIMEOUT_SECONDS": "600",
        "MASTER_ADDR": f"{job['metadata']['name']}-0.{pod['subdomain']}",
    }  # fmt: skip
    assert service["metadata"]["name"] == pod["subdomain"]
    assert service["spec"]["selector"] == policy["spec"]["podSelector"]["matchLabels"]


def test_several_ranks_in_a_pod_are_started_by_torchrun(capsys):
    *_, job = written(capsys, "-np", "4", "--per-pod", "2", "--cpus", "500m", "--gpus", "1")
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["command"][:3] == ["torchrun", "--no-python", "python"]
    assert {"name": "PET_NNODES", "value": "2"} in container["env"]
    limits = container["resources"]["limits"]
    assert (limits["cpu"], limits["nvidia.com/gpu"]) == ("1000m", 2)


def test_pods_see_volumes(capsys):
    wanted = ["runs=/runs", "data=/in", "runs=/old"]  # one of them in two places
    *_, job = written(capsys, "-np", "2", *(f"--volume={volume}" for volume in wanted))
    pod = job["spec"]["template"]["spec"]
    claims = {one["name"]: one["persistentVolumeClaim"]["claimName"] for one in pod["volumes"][1:]}
    assert sorted(claims.values()) == ["data", "runs"]
    mounts = pod["containers"][0]["volumeMounts"][1:]
    assert [f"{claims[one['name']]}={one['mountPath']}" for one in mounts] == wanted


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
def test_an_mpijob_has_horarun_ask_the_operator_for_pods(capsys, options, hosts):
    words = ["-np", "6", "--per-pod", "2", "--kind", "mpijob", *options.split(), "--env", "A=1"]
    (job,) = written(capsys, *words)
    launcher = job["spec"]["mpiReplicaSpecs"]["Launcher"]["template"]["spec"]["containers"][0]
    assert launcher["command"] == [
        "horarun", "-np", "6", *hosts.split(), "-x", "A", *COMMAND[1:],
    ]  # fmt: skip


def test_the_example_is_what_its_command_prints(capsys):
    example = (Path(__file__).parents[3] / "examples" / "kubernetes.yaml").read_text()
    *_, command = (line for line in example.splitlines() if line.startswith("#"))
    assert main(shlex.split(command)[2:]) == 0  # without "# hora"
    assert example.endswith(command + "\n" + capsys.readouterr().out)


@pytest.mark.parametrize(
    ("kind", "counts"),
    [("trainjob", [3]), ("pytorchjob", [1, 2]), ("mpijob", [1, 3])],
)
def test_operators_get_all_pods(capsys, kind, counts):
    (job,) = written(capsys, "-np", "6", "--per-pod", "2", "--kind", kind)
    spec = job["spec"]
    parts = spec.get("pytorchReplicaSpecs") or spec.get("mpiReplicaSpecs")
    found = [p["replicas"] for p in parts.values()] if parts else [spec["trainer"]["numNodes"]]
    assert found == counts


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["-np", "2"], "the command is missing"),
        (["-np", "3", "--per-pod", "2", *COMMAND], "cannot be spread over pods of 2"),
        (["-np", "2", "--name", "My_job", *COMMAND], "small letters"),
        (["-np", "2", "--env", "A", *COMMAND], "NAME=VALUE is needed"),
        (["-np", "2", "--volume", "runs", *COMMAND], "CLAIM=/PATH is needed"),
        (["-np", "2", "--volume", "a=/a", "--volume", "b=/a", *COMMAND], "only one claim"),
        (["-np", "2", "--volume", "a=/a", "--kind", "trainjob", *COMMAND], "of its runtime"),
        (["-np", "2", "--restarts", "5", "--kind", "trainjob", *COMMAND], "of its runtime"),
        (["-np", "2", "--min-np", "1", *COMMAND], "needs --kind mpijob"),
        (["-np", "2", "--min-np", "3", "--kind", "mpijob", *COMMAND], "from 1 to 2"),
        (["-np", "2", "--cpus", "many", *COMMAND], "many is no number"),
        (["-np", "2", "--memory", "2GB", *COMMAND], "2GB is no amount"),
        (["-np", "2", "--shm", "lots", *COMMAND], "lots is no amount"),
    ],
)
def test_what_cannot_run_is_refused(capsys, words, reason):
    with pytest.raises(SystemExit, match="2"):
        main(["kubernetes", "--image", "x", *words])
    assert reason in capsys.readouterr().err


def test_a_pytorchjob_counts_the_restarts_of_all_pods(capsys):
    (job,) = written(capsys, "--kind", "pytorchjob", "-np", "4", "--restarts", "2")
    assert job["spec"]["runPolicy"]["backoffLimit"] == 8
