"""Ray Train with hora as its process group."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
from regression import (
    ALONE,
    RATE,
    SAMPLES,
    STEPS,
    check_ranks,
    keep,
    make_data,
    make_model,
    needs,
    run,
)
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.full, needs("ray"), pytest.mark.usefixtures("local_ray")]
DEADLINE_S = 280  # Ray starts a dozen processes


def train(settings: dict[str, str]) -> None:
    from ray.train.torch import prepare_data_loader, prepare_model

    model = prepare_model(make_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    loader = prepare_data_loader(DataLoader(make_data(), batch_size=SAMPLES // 2, shuffle=True))
    for _ in range(STEPS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
    keep(model.module, settings["folder"])


def start(folder: str) -> None:
    import ray
    from ray.train import RunConfig, ScalingConfig
    from ray.train.torch import TorchConfig, TorchTrainer

    ray.init(
        num_cpus=4,
        include_dashboard=False,
        object_store_memory=10**8,
        _node_ip_address="127.0.0.1",
    )
    TorchTrainer(
        train,
        train_loop_config={"folder": folder},
        torch_config=TorchConfig(backend="hora"),
        scaling_config=ScalingConfig(num_workers=2),
        run_config=RunConfig(storage_path=folder),
    ).fit()
    ray.shutdown()


@pytest.mark.timeout(DEADLINE_S + 20)
def test_training_matches_a_single_process(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    run(ALONE, __file__, tmp_path, deadline_s=DEADLINE_S)
    check_ranks(tmp_path)


if __name__ == "__main__":
    start(sys.argv[1])
