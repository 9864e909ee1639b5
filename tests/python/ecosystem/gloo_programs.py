"""Programs whose libraries choose Gloo. None of them imports or names hora.

Usage: gloo_programs.py FOLDER PROGRAM

Each rank saves its result, and a description of the backend that it used, in FOLDER.
"""

from __future__ import annotations

import atexit
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from regression import RATE, SAMPLES, STEPS, make_data, make_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# Gloo can deadlock on the GIL if a group is freed soon after an operation, so its groups are kept.
_gloo_groups: list[dist.ProcessGroup] = []


def save(folder: Path, result: object, process: str = "rank") -> None:
    groups = list(dist.distributed_c10d._world.pg_map)
    backends = [group._get_backend(torch.device("cpu")) for group in groups]
    threads = [path.read_text() for path in Path("/proc/self/task").glob("*/comm")]
    record = {
        "result": result,
        "backend": str(dist.get_backend()),
        "packages": sorted({type(backend).__module__.partition(".")[0] for backend in backends}),
        "collectives": sum(group._get_sequence_number_for_group() for group in groups),
        "has_gloo_threads": any("gloo" in name for name in threads),
    }
    if record["has_gloo_threads"]:
        _gloo_groups.extend(groups)
    torch.save(record, folder / f"{process}{dist.get_rank()}.pt")


class Regression(torch.nn.Module):
    """A model that returns its loss."""

    def __init__(self) -> None:
        super().__init__()
        self.model = make_model()

    def forward(self, inputs, targets):
        return {"loss": mse_loss(self.model(inputs), targets)}


def trainer(folder: Path, **options) -> None:
    from transformers import Trainer, TrainingArguments

    module = Regression()
    Trainer(
        module,
        TrainingArguments(
            str(folder),
            use_cpu=True,
            max_steps=STEPS,
            per_device_train_batch_size=SAMPLES // 2,
            optim="sgd",
            learning_rate=RATE,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            save_strategy="no",
            report_to="none",
            **options,
        ),
        train_dataset=[{"inputs": one, "targets": other} for one, other in make_data()],
    ).train()
    save(folder, module.model.state_dict())


def compiled_trainer(folder: Path) -> None:
    trainer(folder, torch_compile=True)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] > 0


def accelerate(folder: Path) -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model = make_model()
    model, optimizer, loader = accelerator.prepare(
        model,
        torch.optim.SGD(model.parameters(), lr=RATE),
        DataLoader(make_data(), batch_size=SAMPLES // 2, shuffle=False),
    )
    for _ in range(STEPS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            accelerator.backward(mse_loss(model(inputs), targets))
            optimizer.step()
    save(folder, accelerator.unwrap_model(model).state_dict())
    accelerator.end_training()


def lightning(folder: Path) -> None:
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model()

        def training_step(self, batch, _):
            return mse_loss(self.model(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=RATE)

    module = Module()
    Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=2,
        max_epochs=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(module, DataLoader(make_data(), batch_size=SAMPLES // 2))
    save(folder, module.model.state_dict())


def deepspeed_zero_3(folder: Path) -> None:
    import deepspeed

    # DeepSpeed would compile its inference kernel at startup, which training does not call.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    deepspeed.init_distributed()
    model = make_model()
    config = {
        "train_batch_size": SAMPLES,
        "gradient_clipping": 0,
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {
            "stage": 3,
            "stage3_param_persistence_threshold": 0,
            "reduce_bucket_size": 1000,
        },
    }
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    inputs, targets = (tensor[dist.get_rank() :: 2] for tensor in make_data().tensors)
    for _ in range(STEPS):
        engine.backward(mse_loss(engine(inputs), targets))
        engine.step()
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        weights = {name: value.detach().clone() for name, value in model.named_parameters()}
    save(folder, weights)


def tensor_parallel(folder: Path) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer
    from transformers.distributed import DistributedConfig

    model = AutoModelForCausalLM.from_pretrained(
        LANGUAGE_MODEL, dtype=torch.float32, distributed_config=DistributedConfig(tp_plan="auto")
    )
    tokenizer = AutoTokenizer.from_pretrained(LANGUAGE_MODEL)
    output = model.generate(
        **tokenizer("The capital of France is", return_tensors="pt"),
        max_new_tokens=4,
        do_sample=False,
        output_logits=True,
        return_dict_in_generate=True,
    )
    text = tokenizer.decode(output.sequences[0])
    save(folder, {"text": text, "logits": torch.stack(output.logits)})


class ReportingWriter(dcp.FileSystemWriter):
    """Also describes the backend of the process that writes the checkpoint."""

    def write_data(self, plan, planner):
        save(Path(self.path).parent, {}, "writer")
        return super().write_data(plan, planner)


def async_save(folder: Path) -> None:
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    model = fully_shard(make_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    inputs, targets = (tensor[dist.get_rank() :: 2] for tensor in make_data().tensors)

    def step():
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        optimizer.step()

    for _ in range(STEPS):
        step()
    group = dist.new_group(backend="gloo")
    saves = [
        dcp.async_save(model.state_dict(), checkpoint_id=folder / "thread", process_group=group),
        dcp.async_save(
            model.state_dict(),
            storage_writer=ReportingWriter(folder / "process"),
            async_checkpointer_type=AsyncCheckpointerType.PROCESS,
        ),
    ]
    saves[1].result()  # this one starts by using the default group from another thread
    step()
    saves[0].result()
    loaded = {name: make_model().state_dict() for name in ("thread", "process")}
    for name, weights in loaded.items():
        dcp.load(weights, checkpoint_id=folder / name)
    torch.testing.assert_close(loaded["thread"], loaded["process"], rtol=0, atol=0)
    save(folder, loaded["process"])
    dist.destroy_process_group()


def exit_without_finalization() -> None:
    """A thread of Gloo aborts the process if it takes the GIL while Python is finalizing."""
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    globals()[sys.argv[2]](Path(sys.argv[1]))
    if _gloo_groups:  # a run on hora exits normally
        exit_without_finalization()
