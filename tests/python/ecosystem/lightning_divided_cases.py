"""The strategy "hora_data_parallel" against Lightning's own single device. Runs on the ranks.

Each rank also trains the reference, with an undivided module and in a folder of its own.
"""

from __future__ import annotations

import copy
import csv
import importlib
import os
import pickle
import random
from pathlib import Path
from unittest import mock

import hora.torch as hvd
import numpy
import pytest
import torch
import torch.distributed as dist
import torchmetrics
from hora.errors import UsageError
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch_patches import separate_training
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

STRATEGY = "hora_data_parallel"
PACKAGES = ("lightning.pytorch", "pytorch_lightning")
ROWS, POSITIONS = 29, 12  # the last batch of 7 has one row, so that a rank has none

hvd.init()


@pytest.fixture
def lightning(request, monkeypatch):
    name = getattr(request, "param", PACKAGES[0])
    importlib.import_module(f"hora.integrations.{name.partition('.')[0]}")
    for variable in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):  # seed_everything sets them
        monkeypatch.setenv(variable, "0")
    return importlib.import_module(name)


both_packages = pytest.mark.parametrize("lightning", PACKAGES, indirect=True)


@pytest.fixture
def compare(lightning, tmp_path):
    """Returns a function that runs ``script(Run)`` in both ways, and compares results and files."""

    def compare_runs(script, tolerance=1e-4):
        shared, own = Path(hvd.broadcast_object(str(tmp_path))) / "ranks", tmp_path / "reference"
        lightning.utilities.rank_zero_only.rank = 0
        expected = script(Run(lightning, own, is_divided=False))
        lightning.utilities.rank_zero_only.rank = hvd.rank()
        actual = script(Run(lightning, shared, is_divided=True))
        hvd.barrier()
        torch.testing.assert_close(actual, expected, rtol=tolerance, atol=tolerance)
        torch.testing.assert_close(files_in(shared), files_in(own), rtol=tolerance, atol=tolerance)
        return actual, files_in(shared)

    return compare_runs


def files_in(folder):
    def read(path):
        if path.suffix == ".ckpt":
            saved = torch.load(path, weights_only=False)
            states = [each["state"] for each in saved["optimizer_states"]]
            return [saved["epoch"], saved["global_step"], saved["state_dict"], states]
        if path.suffix == ".csv":
            rows = csv.DictReader(path.read_text().splitlines())
            return [{name: float(text) for name, text in row.items() if text} for row in rows]
        return path.read_text().count("\n")

    return {str(x.relative_to(folder)): read(x) for x in folder.rglob("*") if x.is_file()}


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(3, 8), nn.Identity(), nn.Linear(8, 4)
        self.rows = 0

    def forward(self, x, mask):
        self.rows += len(x)
        return self.last(self.norm((self.first(x).tanh() * mask[..., None]).sum(1)))


def make_data():
    generator = torch.Generator().manual_seed(1)
    lengths = torch.randint(1, POSITIONS + 1, (ROWS, 1), generator=generator)
    x = torch.randn(ROWS, POSITIONS, 3, generator=generator)
    return TensorDataset(x, torch.arange(POSITIONS) < lengths, torch.randn(ROWS, 4))


def contrastive_loss(outputs, targets):
    """Returns a loss in which all rows interact."""
    scores = outputs.to(targets.dtype) @ targets.T
    return nn.functional.cross_entropy(scores, torch.arange(len(scores))) + scores.square().mean()


class Run:
    """Creates the module and the trainer of the reference, or of the ranks."""

    def __init__(self, lightning, folder, is_divided):
        self.lightning, self.folder, self.is_divided = lightning, folder, is_divided
        lightning.seed_everything(0, workers=True)
        self.Module = module_class(lightning, self.divide)

    def divide(self, function, **options):
        return hvd.data_parallel(function, **options) if self.is_divided else function

    def trainer(self, **options):
        defaults = {
            "strategy": STRATEGY if self.is_divided else "auto",
            "accelerator": "cpu",
            "devices": 1,
            "max_epochs": 2,
            "default_root_dir": self.folder,
            "logger": self.lightning.loggers.CSVLogger(self.folder),
            "log_every_n_steps": 1,
            "enable_progress_bar": False,
        }
        return self.lightning.Trainer(**defaults | options)

    def fit(self, module=None, **options):
        module = module or self.Module()
        trainer = self.trainer(**options)
        trainer.fit(module)
        return [module.state_dict(), trainer.callback_metrics]


def module_class(lightning, divide):
    class Module(lightning.LightningModule):
        def __init__(self, **options):
            super().__init__()
            self.encoder = divide(Encoder(), **options)
            self.seen = torchmetrics.SumMetric()
            self.data = make_data()

        def loss(self, batch):
            return contrastive_loss(self.all_gather(self.encoder(*batch[:2])), batch[2])

        def training_step(self, batch, batch_idx):
            self.log("train", loss := self.loss(batch), on_epoch=True)
            return loss

        def validation_step(self, batch, _):
            self.seen.update(len(batch[0]))
            self.log_dict({"score": self.loss(batch), "seen": self.seen})
            self.log("rows", float(len(batch[0])), reduce_fx="sum", sync_dist=True)

        test_step = validation_step

        def predict_step(self, batch, _):
            return self.encoder(*batch[:2])

        def train_dataloader(self):
            return DataLoader(self.data, 7 // self.trainer.world_size, shuffle=True)

        def val_dataloader(self):
            return DataLoader(self.data, batch_size=11)

        test_dataloader = predict_dataloader = val_dataloader

        def configure_optimizers(self):
            trainable = [each for each in self.parameters() if each.requires_grad]
            optimizer = torch.optim.SGD(trainable, 0.01, momentum=0.9)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]

    return Module


@both_packages
def test_weights_logs_and_checkpoints_are_those_of_one_process(compare):
    def script(run):
        kinds = run.lightning.callbacks
        callbacks = [
            kinds.ModelCheckpoint(monitor="score", save_top_k=2, save_last=True),
            kinds.EarlyStopping("score", min_delta=100, patience=2),
            kinds.LearningRateMonitor(),
        ]
        module = run.Module()
        result = run.fit(module, callbacks=callbacks, max_epochs=9)
        rows.append(module.encoder.rows)
        return result

    rows = []
    (_, metrics), files = compare(script)
    assert metrics["seen"] == metrics["rows"] == ROWS
    assert sum(name.endswith(".ckpt") for name in files) == 3
    assert rows[1] < 0.6 * rows[0]
    assert os.environ["WORLD_SIZE"] == str(hvd.size())


@pytest.mark.parametrize(
    "options",
    [
        {"mask": "mask", "padded": "x", "pieces": 2},
        {"shares": [3, *[1] * (hvd.size() - 1)]},
        {"mask": "mask", "padded": "x", "shares": "auto"},
    ],
    ids=str,
)
def test_mask_and_shares(compare, options):
    compare(lambda run: run.fit(run.Module(**options)))


@both_packages
def test_accumulation_and_clipping(compare):
    compare(lambda run: run.fit(accumulate_grad_batches=3, gradient_clip_val=0.5))


def test_accumulation_sends_the_gradients_once_per_step(lightning, tmp_path):
    def reductions(**options):
        run = Run(lightning, tmp_path, is_divided=True)
        original = GradientReducer.finish
        with mock.patch.object(GradientReducer, "finish", autospec=True) as finish:
            finish.side_effect = original
            run.fit(max_steps=1, logger=False, enable_checkpointing=False, **options)
        return finish.call_count

    assert reductions(accumulate_grad_batches=4) == reductions() > 0


@pytest.mark.parametrize("has_scaler", [False, True])
def test_skipped_last_batch_of_an_accumulation_is_clipped_as_in_one_process(compare, has_scaler):
    def script(run):
        class Skipping(run.Module):
            def training_step(self, batch, batch_idx):
                return None if batch_idx == 1 else super().training_step(batch, batch_idx)

        plugins = [scaled_precision(run.lightning)] if has_scaler else []
        options = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.5, "plugins": plugins}
        return run.fit(Skipping(), **options)

    compare(script, 5e-3 if has_scaler else 1e-4)


def test_hook_after_an_accumulating_backward_pass_reads_the_whole_gradient(compare):
    def script(run):
        def record(_, module):
            gradients.append(module.encoder.last.weight.grad.clone())

        gradients = []
        callback = run.lightning.callbacks.LambdaCallback(on_after_backward=record)
        return run.fit(accumulate_grad_batches=3, callbacks=[callback]), gradients

    compare(script)


def scaled_precision(lightning):
    """Returns float16 with a scale at which the first step overflows."""
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**40, backoff_factor=2.0**-34)
    return lightning.plugins.MixedPrecision("16-mixed", "cpu", scaler)


@pytest.mark.parametrize(("precision", "tolerance"), [("bf16-mixed", 2e-2), ("64-true", 1e-6)])
def test_precision(compare, precision, tolerance):
    compare(lambda run: run.fit(precision=precision, gradient_clip_val=0.5), tolerance)


def test_loss_scaling_skips_the_steps_of_one_process(compare):
    def script(run):
        plugin = scaled_precision(run.lightning)
        return run.fit(plugins=[plugin], gradient_clip_val=0.5), plugin.scaler.get_scale()

    (_, scale), _ = compare(script, 5e-3)
    assert scale == 2**6


@both_packages
@pytest.mark.parametrize("use_pl_optimizer", [True, False])
def test_two_optimizers(compare, use_pl_optimizer):
    def script(run):
        class Adversarial(run.Module):
            def __init__(self):
                super().__init__()
                self.automatic_optimization = False
                self.critic = run.divide(nn.Linear(4, 1))

            def training_step(self, batch, batch_idx):
                for sign, optimizer in zip((1, -1), self.optimizers(), strict=True):
                    with optimizer.toggle_model(sync_grad=batch_idx % 2 == 0):
                        fake = self.critic(self.encoder(*batch[:2])).tanh()
                        self.manual_backward(sign * (fake - self.critic(batch[2])).mean().exp())
                    if batch_idx % 2 == 0:
                        self.clip_gradients(optimizer, 0.5, "norm")
                        (optimizer if use_pl_optimizer else optimizer.optimizer).step()
                        optimizer.zero_grad()

            def configure_optimizers(self):
                return [torch.optim.SGD(x.parameters(), 0.1) for x in (self.encoder, self.critic)]

        return run.fit(Adversarial())

    compare(script)


@pytest.mark.parametrize("accumulated", [1, 2])
def test_optimizer_that_repeats_its_closure(compare, accumulated):
    def script(run):
        module = run.Module()
        module.configure_optimizers = lambda: torch.optim.LBFGS(module.parameters(), 0.1, 2)
        options = {"max_steps": 2, "logger": False, "enable_checkpointing": False}
        return run.fit(module, accumulate_grad_batches=accumulated, **options)

    compare(script)


def test_optimizer_that_the_script_wraps_keeps_its_options(compare):
    def script(run):
        def configure_optimizers():
            optimizer = torch.optim.SGD(module.parameters(), 0.01)
            if run.is_divided:
                optimizer = hvd.wrap_optimizer(optimizer, module, sparse_as_dense=True)
                wrapped.append(optimizer)
            return optimizer

        module = run.Module()
        module.configure_optimizers = configure_optimizers
        return run.fit(module, accumulate_grad_batches=2)

    wrapped = []
    compare(script)
    assert wrapped[0].sparse_as_dense


def test_callbacks_that_unfreeze_layers_and_replace_the_optimizer(compare):
    def script(run):
        def change(trainer, module):
            if trainer.current_epoch == 1:
                first = module.encoder.first.requires_grad_()
                trainer.optimizers[0].add_param_group({"params": first.parameters()})
            elif trainer.current_epoch == 2:
                trainer.optimizers = [torch.optim.SGD(module.parameters(), 0.02)]

        module = run.Module()
        module.encoder.first.requires_grad_(False)
        module.configure_optimizers = lambda: torch.optim.SGD(
            module.encoder.last.parameters(), 0.01
        )
        callback = run.lightning.callbacks.LambdaCallback(on_train_epoch_start=change)
        return run.fit(module, callbacks=[callback], max_epochs=3, accumulate_grad_batches=2)

    compare(script)


@both_packages
def test_validation_test_and_prediction(compare):
    def script(run):
        class Writer(run.lightning.callbacks.BasePredictionWriter):
            def write_on_batch_end(self, trainer, module, prediction, *_):
                with (run.folder / "predictions.txt").open("a") as file:
                    file.writelines(f"{row.tolist()}\n" for row in prediction)

        module, trainer = run.Module(mask="mask", padded="x"), run.trainer(callbacks=[Writer()])
        before = trainer.validate(run.Module(), verbose=False)
        trainer.fit(module)
        return before, trainer.test(ckpt_path="best", verbose=False), trainer.predict(module)

    _, files = compare(script)
    assert files["predictions.txt"] == ROWS


@both_packages
def test_resuming(compare):
    def script(run):
        first = run.trainer(max_epochs=1)
        first.fit(run.Module())
        module, path = run.Module(), first.checkpoint_callback.best_model_path
        run.trainer(max_epochs=3).fit(module, ckpt_path=path)
        return module.state_dict(), run.Module.load_from_checkpoint(path).state_dict()

    compare(script)


def test_learning_rate_finder_and_a_second_trainer(compare):
    def script(run):
        module, trainer = run.Module(), run.trainer()
        tuner = run.lightning.tuner.Tuner(trainer)
        found = tuner.lr_find(module, max_lr=0.01, num_training=5, update_attr=False)
        trainer.fit(module)
        return found.results["loss"], run.fit(module)

    compare(script)


def test_sync_batchnorm_normalizes_the_whole_batch(compare):
    def script(run):
        module = run.Module()
        module.encoder.norm = nn.BatchNorm1d(8)
        return run.fit(module, sync_batchnorm=True, limit_train_batches=4)

    compare(script)


def test_batch_norm_outside_the_call_counts_each_row_once(compare):
    def script(run):
        module = run.Module()
        module.head = nn.BatchNorm1d(4)
        module.loss = lambda x: contrastive_loss(module.head(module.encoder(*x[:2])), x[2])
        return run.fit(module, sync_batchnorm=True, limit_train_batches=4)

    compare(script)


@pytest.mark.parametrize("accumulation", [1, 3])
def test_hooks_get_the_optimizer_of_the_module(compare, accumulation):
    def script(run):
        class Module(run.Module):
            def configure_optimizers(self):
                self.own = torch.optim.SGD(self.parameters(), 0.1)
                return self.own

            def on_before_optimizer_step(self, optimizer):
                assert optimizer is self.own
                nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.5)

            def configure_gradient_clipping(self, optimizer, **_):
                assert optimizer is self.own

        return run.fit(Module(), accumulate_grad_batches=accumulation)

    compare(script)


def test_ranks_take_the_generators_of_rank_0_after_prepare_data(compare):
    def script(run):
        module = run.Module()
        if run.is_divided:
            module.prepare_data = draw
        else:  # Lightning would omit the hook in the reference of rank 1
            draw()
        return run.fit(module), draw()

    def draw():
        return torch.rand(()), random.random(), numpy.random.rand()

    compare(script)


@both_packages
@pytest.mark.parametrize("origin", ["hook", "argument"])
def test_parallel_loader_predicts_and_overfits(compare, origin):
    def script(run):
        def loader(**options):
            plain = DataLoader(module.data, batch_size=7, **options)
            return hvd.parallel_loader(plain) if run.is_divided else plain

        class Writer(run.lightning.callbacks.BasePredictionWriter):
            def write_on_batch_end(self, trainer, module, prediction, batch_indices, *_):
                indices.extend(batch_indices)

        module, indices = run.Module(), []
        module.train_dataloader = lambda: loader(shuffle=True)
        module.predict_dataloader = lambda: loader(drop_last=True)
        is_hook = origin == "hook"
        run.trainer(overfit_batches=2).fit(module, None if is_hook else module.train_dataloader())
        trainer = run.trainer(callbacks=[Writer()])
        predictions = trainer.predict(module, None if is_hook else module.predict_dataloader())
        assert indices == list(range(ROWS)) or not hvd.is_primary()
        return module.state_dict(), predictions

    compare(script)


@pytest.mark.parametrize("strategy", ["hora", STRATEGY])
@pytest.mark.parametrize(("listed", "visible"), [(1, 1), (1, 8), (8, 8)])
def test_strategy_selects_a_gpu_that_the_rank_sees(lightning, strategy, listed, visible):
    chosen = lightning.Trainer(strategy=strategy, accelerator="cpu", logger=False).strategy
    chosen.parallel_devices = [torch.device("cuda", index) for index in range(listed)]
    with mock.patch.object(torch.cuda, "device_count", return_value=visible):
        assert chosen.root_device.index == (0 if visible == 1 else hvd.local_rank())


class Noisy(TensorDataset):
    def __getitem__(self, index):
        x, *others = super().__getitem__(index)
        return x + torch.rand(()) + random.random(), *others


def test_seeded_workers_load_the_batches_of_one_process(compare):
    def script(run):
        module = run.Module()
        module.train_dataloader = lambda: DataLoader(Noisy(*module.data.tensors), 7, num_workers=1)
        return run.fit(module, max_epochs=1)

    compare(script)


def test_only_rank_0_prepares_shared_data_and_writes_the_profile(lightning, tmp_path):
    run = Run(lightning, tmp_path, is_divided=True)
    module = run.Module()
    module.prepare_data_per_node = False
    module.prepare_data = lambda: (tmp_path / "prepared").write_text("data")
    run.fit(module, max_steps=1, profiler=lightning.profilers.SimpleProfiler(tmp_path, "profile"))
    written = {"prepared", "fit-profile.txt"} & {path.name for path in tmp_path.iterdir()}
    assert len(written) == (2 if hvd.is_primary() else 0)


def test_ranks_agree_on_decisions(lightning, tmp_path):
    strategy = Run(lightning, tmp_path, is_divided=True).trainer().strategy
    assert not strategy.reduce_boolean_decision(hvd.rank() == 1)
    assert strategy.reduce_boolean_decision(hvd.rank() == 1, all=False)
    assert strategy.broadcast(hvd.rank(), src=1) == 1
    for each in (copy.deepcopy(strategy), pickle.loads(pickle.dumps(strategy))):
        assert each.global_rank == hvd.rank()


def test_divided_lightning_module_is_an_error(lightning, tmp_path):
    run = Run(lightning, tmp_path, is_divided=True)
    with pytest.raises(UsageError, match="Pass the LightningModule itself"):
        run.trainer().fit(hvd.data_parallel(run.Module()))


def test_batch_size_finder_is_an_error(lightning, tmp_path):
    run = Run(lightning, tmp_path, is_divided=True)
    module = run.Module()
    module.batch_size = 2
    with pytest.raises(UsageError, match="batch size finder cannot run on"):
        run.fit(module, callbacks=[lightning.callbacks.BatchSizeFinder()])


def test_process_group_neither_multiplies_metrics_nor_causes_a_warning(compare, monkeypatch):
    def script(run):
        if not run.is_divided:
            return run.fit()
        monkeypatch.setenv("HORA_REPLACE_GLOO", "1")
        separate_training.install()
        dist.init_process_group("hora")
        try:
            with mock.patch.object(separate_training, "log_once", side_effect=AssertionError):
                return run.fit()
        finally:
            dist.destroy_process_group()

    compare(script)
