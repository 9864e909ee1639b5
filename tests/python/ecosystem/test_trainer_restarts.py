"""After a restart, a trainer has the weights and files of an uninterrupted run, or says why not.

The ranks fork from one process that has imported the libraries.
"""

from __future__ import annotations

import csv
import inspect
import json
import random
import re
from pathlib import Path

import pytest
import torch
from support.jobs import launched
from support.jobs.stderr_check import ANY_TRACEBACK

lightning = pytest.importorskip("lightning")
transformers = pytest.importorskip("transformers")

import lightning_cases  # noqa: E402
import transformers_cases  # noqa: E402
from safetensors.torch import load_file  # noqa: E402

pytestmark = [pytest.mark.full, pytest.mark.allow_stderr(ANY_TRACEBACK)]

PROGRAM = str(Path(__file__).with_name("restart_program.py"))
MODULES = "lightning", "transformers.trainer", "torchmetrics.wrappers", "rich.progress"
DIFFERS = "hora: the result may differ from that of an uninterrupted run: "
FIX = r"\. (Give|Remove|Save|Seed|Set) "
MEASURED = re.compile("runtime|second|time|DeviceStatsMonitor|per_sec|train/(batches|samples)")

# The cases in which the restart names a reason, with that reason.
REASONS = {
    "ModelPruning, lottery ticket": "ModelPruning does not save the weights of its lottery ticket",
    "callback with an iterator": "hora cannot restore Unsaved.numbers",
    "persistent workers": "a loader with persistent_workers",
    "ignore_data_skip": "because ignore_data_skip is set",
    "workers": "the workers that load list draw other random numbers",
    "random stream": "RandomStream draws global random numbers",
    "stream, several passes": "because Stream has no length",
}
TABLE = [
    *(("lightning", name, 1) for name in lightning_cases.CASES if "own check" not in name),
    *(("transformers", name, 1) for name in transformers_cases.CASES if "own check" not in name),
    ("lightning", "ModelCheckpoint", 2),
    ("lightning", "StochasticWeightAveraging", 2),
    ("transformers", "group_by_length, random collator", 2),
    ("transformers", "batch_rebalance", 2),
    ("transformers", "batch sampler", 2),
    ("transformers", "random", 2),
    ("transformers", "random", 3),  # by default, its DDP keeps the buckets
]
BASIC = [
    ("lightning", "ModelCheckpoint", 2),
    ("lightning", "TensorBoardLogger", 1),
    ("transformers", "random", 2),
]


def run(folder, library, case, *events, size=1, interval=1):
    folder.mkdir()
    options = ["-np", size, "--max-restarts", len(events), "--commit-steps", interval]
    options = options if events else options[:2]
    script = [PROGRAM, str(folder), library, case, *map(str, events)]
    return launched.run_forked(options, script, MODULES).output


def is_in_release(case):
    """Returns whether the installed release has the class or the strategy that a case tests."""
    subject = case.partition(",")[0]
    if subject in ("sequential", "batch_rebalance"):
        return subject in transformers_cases.sampling_strategies()
    if subject == "JITCheckpointCallback":
        return hasattr(transformers.TrainingArguments, "enable_jit_checkpoint")
    return not subject.endswith("WeightAveraging") or hasattr(lightning.pytorch.callbacks, subject)


def first_step(output, attempt):
    return int(re.search(rf"attempt {attempt} step (\d+)", output)[1])


def plain(value):
    """Returns comparable data, without measured times."""
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items() if not MEASURED.search(str(key))}
    if isinstance(value, list | tuple):
        return list(map(plain, value))
    return value.tolist() if hasattr(value, "tolist") else value


def read(path):
    if path.suffix == ".csv":
        with path.open() as file:
            return list(csv.DictReader(file))
    if path.suffix == ".json":
        return json.loads(path.read_text())
    if path.suffix == ".safetensors":
        return load_file(path)
    if path.suffix == ".ckpt":
        saved = torch.load(path, weights_only=False)
        return [saved[key] for key in ("epoch", "global_step", "state_dict", "optimizer_states")]
    return torch.load(path, weights_only=False) if path.suffix in (".pt", ".pth") else None


def result_of(folder):
    return plain(read(folder / "result-0.pt"))


def assert_same_files(folder, reference):
    def files(root):
        return sorted(path.relative_to(root) for path in root.rglob("*") if not path.is_dir())

    assert files(folder) == files(reference)
    for name in files(folder):
        assert plain(read(folder / name)) == plain(read(reference / name)), name


@pytest.mark.parametrize(
    ("library", "case", "size"),
    [pytest.param(*row, marks=pytest.mark.basic) if row in BASIC else row for row in TABLE],
)
def test_restart_is_exact_or_names_the_reason(tmp_path, library, case, size):
    if not is_in_release(case):
        pytest.skip(f"this release of {library} lacks {case}")
    generator = random.Random(f"{library} {case} {size}")
    interval = generator.choice([1, 3])
    kills = [generator.randint(4, 6), generator.randint(10, 12)]
    print(f"commits every {interval} steps, kills in the steps {kills}")
    output = run(tmp_path / "job", library, case, *kills, size=size, interval=interval)
    assert output.count("hora: resuming from the commit") == 2, output
    if case in REASONS:
        assert re.search(f"{DIFFERS}.*{REASONS[case]}.*{FIX}", output), output
        return
    assert DIFFERS not in output
    run(tmp_path / "reference", library, case, size=size)
    if case.startswith("TensorBoard"):
        assert f"hora: {case} starts a new log" in output
        assert result_of(tmp_path / "job") == result_of(tmp_path / "reference")
    else:
        assert_same_files(tmp_path / "job", tmp_path / "reference")


def test_rearranged_buckets_are_reported_on_three_ranks(tmp_path):
    output = run(tmp_path / "job", "transformers", "rearranged buckets", 5, size=3)
    assert re.search(f"{DIFFERS}DDP rearranges its buckets.*{FIX}", output), output


def test_table_has_every_built_in_callback_and_sampling_strategy():
    names = {case.partition(",")[0] for _, case, _ in TABLE}
    assert set(lightning.pytorch.callbacks.__all__) - names == {
        "Callback",
        "Checkpoint",
        "ProgressBar",
    }
    classes = inspect.getmembers(transformers.trainer_callback, inspect.isclass)
    callbacks = {name for name, kind in classes if issubclass(kind, transformers.TrainerCallback)}
    assert callbacks - names == {"TrainerCallback", "CallbackHandler"}
    assert set(transformers_cases.sampling_strategies()) <= names


@pytest.mark.parametrize(
    ("case", "kills", "interval"),
    [
        ("ModelCheckpoint", [10], 100),
        ("StochasticWeightAveraging", [9, 18], 1),
        ("BackboneFinetuning", [5, 6], 1),
        ("epoch hooks", [7, 15], 1),
    ],
    ids=["only the first commit", "batch norm epoch", "unfreezing epoch", "added group"],
)
def test_lightning_is_exact_at_the_edges_of_a_callback(tmp_path, case, kills, interval):
    run(tmp_path / "job", "lightning", case, *kills, interval=interval)
    run(tmp_path / "reference", "lightning", case)
    assert_same_files(tmp_path / "job", tmp_path / "reference")


@pytest.mark.parametrize(("library", "saved_step"), [("lightning", 8), ("transformers", 6)])
def test_newer_of_the_commit_and_the_scripts_checkpoint_is_used(tmp_path, library, saved_step):
    output = run(tmp_path / "old", library, "own checkpoint", 10, interval=5)
    assert "not using the commit of step 5: the script's checkpoint is newer" in output
    assert first_step(output, 1) == saved_step + 1
    output = run(tmp_path / "new", library, "own checkpoint", 11, interval=5)
    assert first_step(output, 1) == 11


def test_commit_that_has_failed_a_restart_gives_way_to_the_scripts_checkpoint(tmp_path):
    output = run(tmp_path / "job", "lightning", "own checkpoint, unloadable commit", 7, 0)
    assert "commit of step 6: a restart from it has already failed" in output
    assert first_step(output, 2) == 5


def test_commit_of_other_data_gives_way_in_the_same_attempt(tmp_path):
    output = run(tmp_path / "job", "lightning", "own checkpoint, other data", 7)
    assert "not using the commit of step 6: the training data differ" in output
    assert first_step(output, 1) == 5


@pytest.mark.parametrize(("size", "rank"), [(1, 0), (2, 0), (2, 1)])
def test_sigterm_to_one_rank_restarts_a_lightning_job(tmp_path, size, rank):
    case = "OnExceptionCheckpoint"  # its checkpoint needs all ranks
    output = run(tmp_path / "job", "lightning", case, f"term:{rank}:6", size=size)
    assert first_step(output, 1) == 7
    run(tmp_path / "reference", "lightning", case, size=size)
    assert_same_files(tmp_path / "job", tmp_path / "reference")
