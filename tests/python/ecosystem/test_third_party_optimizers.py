"""ShardedUpdate against one process, with all optimizers of pytorch-optimizer and one of torchao.

One job of two ranks trains with all optimizers, and the tests check its results. Each optimizer
trains once with ``wrap_optimizer``, and once with ``DistributedOptimizer`` and the declaration
``independent_parameters=True``.
"""

from __future__ import annotations

import inspect
import json
import os
import random
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from regression import HORARUN, needs, run
from torch import nn

DEADLINE_S = 900  # the job trains about 300 times, which takes 2 minutes on 2 idle cores
pytestmark = [
    pytest.mark.full,
    needs("pytorch_optimizer", "torchao", "einops"),
    pytest.mark.timeout(DEADLINE_S + 30),
]

STEPS = 12  # Lookahead synchronizes after 5 steps, and AdaShift starts after 10
TOLERANCE = 1e-5  # relative to the largest change of a weight
EQUAL = "equal"

NEEDS_CLOSURE = {"AliG", "BSAM", "FriendlySAM", "GSAM", "LBFGS", "LookSAM", "SAM", "WSAM"}
NEEDS_GRAPH = {"AdaHessian", "SophiaH"}
NEEDS_ONE_GROUP = {"LBFGS", "SafeFP16Optimizer", "SpectralSphere"}
STEPS_IN_BACKWARD = {"AdaLOMO", "LOMO"}

# With independent_parameters=True, these are sharded, fall back, and are rejected.
INDEPENDENT = ["AdEMAMix", "CAME", "Lion", "MADGRAD", "Muon", "SOAP", "ScheduleFreeAdamW"]
DEPENDENT = ["AdaGC", "Adai", "DeMo", "LoRARite", "Prodigy"]
NOT_SHARDABLE = {
    "AdamW8bit": "Remove independent_parameters=True",
    "ScalableShampoo": "which the ranks cannot share",
}
# wrap_optimizer rejects these with any algorithm.
REJECTED = {
    "AdaHessian": "create_graph=True",
    "AdaLOMO": "gradients were freed before their reduction",
    "LOMO": "gradients were freed before their reduction",
    "SafeFP16Optimizer": "has no param_groups",
    "SophiaH": "create_graph=True",
}
VERIFIED = {"Adam", "AdamW", "NAdam", "RMSprop", "SGD"}  # the package lists these of torch.optim


def optimizer_classes() -> dict[str, type]:
    import pytorch_optimizer
    from torchao.optim import AdamW8bit

    registered = pytorch_optimizer.optimizer.OPTIMIZERS.values()  # lacks the wrappers
    return {
        kind.__name__: kind
        for kind in (*registered, *vars(pytorch_optimizer).values(), AdamW8bit)
        if inspect.isclass(kind) and issubclass(kind, torch.optim.Optimizer)
    }


def make_optimizer(kind: type, model: nn.Module) -> Any:
    weights = list(model.parameters())[::2]
    biases = list(model.parameters())[1::2]
    groups = [{"params": weights, "use_muon": True}, {"params": biases, "use_muon": False}]
    if kind.__name__ in NEEDS_ONE_GROUP:
        del groups[1]
    arguments = {
        "params": groups,
        "model": model,
        "optimizer": torch.optim.AdamW([dict(group) for group in groups]),
        "base_optimizer": torch.optim.AdamW,
        "num_data": 8,
        "num_iterations": 2 * STEPS,
    }
    if kind.__name__ == "GSAM":
        arguments["base_optimizer"] = arguments["optimizer"]
        arguments["rho_scheduler"] = SimpleNamespace(step=lambda: 0.05)
    parameters = inspect.signature(kind).parameters.items()
    required = [name for name, each in parameters if each.default is each.empty]
    options = {"s_prev": 0.1} if kind.__name__ == "TRAC" else {}  # otherwise it barely moves
    return kind(**{name: arguments[name] for name in required if name in arguments}, **options)


def train(kind: type, options: dict[str, Any] | None) -> torch.Tensor:
    """Returns the change of the weights. Without ``options``, this process has all the data."""
    import hora.torch as hvd

    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(0)
    name = kind.__name__
    width = 64 if name == "AdamW8bit" else 12  # it quantizes only large parameters
    model = nn.Sequential(nn.Linear(8, width), nn.Linear(width, width), nn.Linear(width, 8))
    initial = nn.utils.parameters_to_vector(model.parameters()).detach()
    optimizer = make_optimizer(kind, model)
    if options:
        optimizer = hvd.DistributedOptimizer(optimizer, algorithm=hvd.ShardedUpdate(), **options)
    elif options is not None:
        optimizer = hvd.wrap_optimizer(optimizer, model, algorithm=hvd.ShardedUpdate())
    if hasattr(optimizer, "train"):
        optimizer.train()
    for batches in torch.randn(STEPS, hvd.size(), 4, 8):
        own = batches if options is None else batches[hvd.rank(), None]

        def loss_of(own: torch.Tensor = own) -> torch.Tensor:
            return sum((model(each).tanh() - each).square().mean() for each in own) / len(own)

        @torch.enable_grad()
        def closure() -> Any:
            optimizer.zero_grad()
            loss = loss_of()
            if name == "SafeFP16Optimizer":
                optimizer.backward(loss)
            else:
                loss.backward(create_graph=name in NEEDS_GRAPH)
            return (None, loss) if name == "GSAM" else loss

        if name in STEPS_IN_BACKWARD:
            optimizer.fused_backward(loss_of(), 0.01)
        else:
            closure()
            if name in NEEDS_CLOSURE:
                optimizer.step(closure)
            else:
                optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach() - initial


def compare(kind: type, **options: Any) -> dict[str, Any]:
    """Returns the outcome of a distributed training, and the warnings of hora."""
    import hora.torch as hvd

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        expected = train(kind, None)
        assert expected.abs().max() > 0, f"{kind.__name__} does not train"
        try:
            error = (train(kind, options) - expected).abs().max() / expected.abs().max()
            outcome = EQUAL if error < TOLERANCE else f"differs by {error:.2g}"
        except (hvd.UsageError, hvd.MismatchError) as rejection:
            outcome = f"rejected: {rejection}"
    messages = [str(each.message) for each in caught]
    return {"outcome": outcome, "warnings": [each for each in messages if "ShardedUpdate" in each]}


def main(folder: Path) -> None:
    import hora.torch as hvd

    os.environ["TORCHDYNAMO_DISABLE"] = "1"  # torchao compiles its step, which is slow
    hvd.init()
    dist.init_process_group("hora")  # for DeMo and DistributedMuon
    classes = optimizer_classes()
    results = {
        "undeclared": {name: compare(kind) for name, kind in classes.items()},
        "declared": {
            name: compare(kind, independent_parameters=True) for name, kind in classes.items()
        },
    }
    (folder / f"{hvd.rank()}.json").write_text(json.dumps(results))


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """The results of each rank."""
    folder = tmp_path_factory.mktemp("optimizers")
    run(HORARUN, __file__, folder, deadline_s=DEADLINE_S)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


def test_every_optimizer_equals_one_process_or_is_rejected(results):
    for own in results:
        outcomes = {name: each["outcome"] for name, each in own["undeclared"].items()}
        assert len(outcomes) > 130
        for name, reason in REJECTED.items():
            assert reason in outcomes.pop(name), name
        assert {name: outcome for name, outcome in outcomes.items() if outcome != EQUAL} == {}


def test_job_gives_one_notice_for_each_unverified_optimizer(results):
    for name in results[0]["undeclared"].keys() - REJECTED.keys():
        messages = [message for own in results for message in own["undeclared"][name]["warnings"]]
        assert len(messages) == (name not in VERIFIED), name
        assert all("independent_parameters=True" in message for message in messages), name


@pytest.mark.parametrize("name", INDEPENDENT)
def test_declared_optimizer_is_sharded_and_equals_one_process(results, name):
    assert [own["declared"][name] for own in results] == 2 * [{"outcome": EQUAL, "warnings": []}]


@pytest.mark.parametrize("name", DEPENDENT)
def test_falsely_declared_optimizer_falls_back(results, name):
    assert [own["declared"][name]["outcome"] for own in results] == [EQUAL, EQUAL]
    (notice,) = results[0]["declared"][name]["warnings"]
    assert "depended on other parameters" in notice


def test_no_declaration_gives_wrong_weights(results):
    outcomes = {name: each["outcome"] for own in results for name, each in own["declared"].items()}
    assert {name: each for name, each in outcomes.items() if each.startswith("differs")} == {}


@pytest.mark.parametrize("name", NOT_SHARDABLE)
def test_declared_optimizer_that_cannot_be_sharded_is_rejected(results, name):
    outcomes = [own["declared"][name]["outcome"] for own in results]
    assert all(outcome.startswith("rejected") for outcome in outcomes), outcomes
    assert any(NOT_SHARDABLE[name] in outcome for outcome in outcomes), outcomes


if __name__ == "__main__":
    main(Path(sys.argv[1]))
