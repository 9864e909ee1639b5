"""Unedited programs give the same results with ``HORA_REPLACE_GLOO=1`` as on Gloo."""

from __future__ import annotations

import socket
import sys
from pathlib import Path

import pytest
import torch
from gloo_programs import LANGUAGE_MODEL
from regression import ALONE, DEADLINE_S, HORARUN, TORCHRUN, needs, run, single_process_weights

pytestmark = [pytest.mark.full, pytest.mark.timeout(3 * DEADLINE_S), pytest.mark.torch_version]
PROGRAMS = str(Path(__file__).with_name("gloo_programs.py"))
# --multi_gpu selects the launcher that needs no MPI. The program itself asks for CPUs.
ACCELERATE = (sys.executable, "-m", "accelerate.commands.launch", "--multi_gpu")


@pytest.fixture
def run_on_both(tmp_path, monkeypatch):
    """A function that runs a program on Gloo and on hora, and returns each process's results."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")

    def run_on(package, launcher, program):
        folder = tmp_path / package
        folder.mkdir()
        monkeypatch.delenv("HORA_REPLACE_GLOO", raising=False)
        if package == "hora":
            monkeypatch.setenv("HORA_REPLACE_GLOO", "1")
        printed = run(launcher, PROGRAMS, folder, program)
        assert ("uses hora in place of Gloo" in printed) == (package == "hora")
        assert "stays on Gloo" not in printed
        records = {path.stem: torch.load(path) for path in folder.glob("*.pt")}
        for record in records.values():
            assert record["backend"] == "gloo"
            assert record["packages"] == [package]
            assert record["has_gloo_threads"] == (package == "torch")
            assert record["collectives"] > 0
        return {name: record["result"] for name, record in records.items()}

    return lambda *job: (run_on("torch", *job), run_on("hora", *job))


def check_weights(on_gloo, on_hora):
    """A sum of two ranks does not depend on the order, so the weights must be identical."""
    torch.testing.assert_close(on_hora, on_gloo, rtol=0, atol=0)
    for rank in ("rank0", "rank1"):
        torch.testing.assert_close(dict(on_hora[rank]), single_process_weights(), rtol=0, atol=1e-6)


@needs("transformers", "accelerate")
@pytest.mark.parametrize("program", ["trainer", "compiled_trainer"])
def test_trainer(run_on_both, program):
    check_weights(*run_on_both(HORARUN, program))


@needs("accelerate")
def test_accelerate_launch(run_on_both):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    launcher = (*ACCELERATE, "--num_processes=2", f"--main_process_port={port}")
    check_weights(*run_on_both(launcher, "accelerate"))


@needs("lightning")
def test_lightning(run_on_both):
    check_weights(*run_on_both(ALONE, "lightning"))


@needs("deepspeed")
def test_deepspeed_zero_3(run_on_both):
    check_weights(*run_on_both(TORCHRUN, "deepspeed_zero_3"))


def test_async_save_in_a_thread_and_in_a_process(run_on_both):
    on_gloo, on_hora = run_on_both(HORARUN, "async_save")
    assert sorted(on_hora) == ["rank0", "rank1", "writer0", "writer1"]
    check_weights(on_gloo, on_hora)


@needs("transformers")
def test_tensor_parallel_generation(run_on_both):
    from huggingface_hub import snapshot_download

    try:
        snapshot_download(LANGUAGE_MODEL, allow_patterns=["*.json", "model.safetensors"])
    except OSError as error:
        pytest.skip(f"{LANGUAGE_MODEL} cannot be downloaded: {error}")
    launcher = (*TORCHRUN[:-1], "--nproc-per-node=3")  # the model has 3 key-value heads
    on_gloo, on_hora = run_on_both(launcher, "tensor_parallel")
    assert sorted(on_hora) == ["rank0", "rank1", "rank2"]
    for rank, result in on_hora.items():
        assert result["text"] == on_gloo[rank]["text"]
        assert "Paris" in result["text"]
        # The backends add the three ranks in different orders.
        torch.testing.assert_close(result["logits"], on_gloo[rank]["logits"], rtol=0, atol=1e-3)
