"""Validates the manifests of `hora kubernetes` against the Kubernetes and Kubeflow schemas."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from hora.cli.main import main
from regression import EXAMPLES, needs
from support.launchers.pod_templates import pod_templates

pytestmark = pytest.mark.full

OPTIONS = ["--image", "here/train:1", "-np", "4", "--gpus", "1", "--env", "A=1"]
VOLUME = ["--volume", "runs=/runs"]
COMMAND = ["--", "python", "train.py"]


@pytest.fixture(params=["1", "2"])
def write(request, capsys):
    def written(kind: str) -> str:
        argv = ["--per-pod", request.param, "--kind", kind]
        argv += VOLUME if kind != "trainjob" else []
        assert main(["kubernetes", *OPTIONS, *argv, *COMMAND]) == 0
        return capsys.readouterr().out

    return written


def check(path: Path) -> None:
    argv = ["-m", "kubernetes_validate", "--strict", "-k", "1.34", str(path)]
    result = subprocess.run(
        [sys.executable, *argv], cwd=path.parent, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


@needs("kubernetes_validate")
def test_job(write, tmp_path):
    (tmp_path / "job.yaml").write_text(write("job"))
    check(tmp_path / "job.yaml")


@needs("kubernetes_validate")
def test_pods_of_operators(write, tmp_path):
    jobs = [job for kind in ("mpijob", "pytorchjob") for job in yaml.safe_load_all(write(kind))]
    templates = [template for job in jobs for template in pod_templates(job)]
    assert len(templates) == 4
    pods = [
        {
            "apiVersion": "v1",
            "kind": "Pod",
            **one,
            "metadata": {"name": "pod", **one.get("metadata", {})},
        }
        for one in templates
    ]
    (tmp_path / "pods.yaml").write_text(yaml.safe_dump_all(pods))
    check(tmp_path / "pods.yaml")


@needs("kubernetes_validate")
def test_example():
    check(EXAMPLES / "kubernetes.yaml")


@needs("kubeflow_trainer_api")
def test_train_job(write):
    from kubeflow_trainer_api.models import TrainerV1alpha1TrainJob as TrainJob

    (job,) = yaml.safe_load_all(write("trainjob"))
    found = TrainJob.from_dict(job)
    assert found.spec.trainer.num_nodes * found.spec.trainer.num_proc_per_node == 4
