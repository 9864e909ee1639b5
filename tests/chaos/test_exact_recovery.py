"""Recovery of whole trainings: a few cases of ``exact_recovery.py``, and DDP and FSDP2."""

from __future__ import annotations

import importlib.metadata
import re
from pathlib import Path

import pytest
from exact_recovery import CASES_PER_RECIPE, RecoveryChecker
from hora._internal.torch_releases import release_of
from recipes import ALGORITHMS, Kill, Recipe
from scenarios import run_job
from support.jobs import launched
from support.jobs.stderr_check import ANY_TRACEBACK

pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.torch_version,
    pytest.mark.allow_stderr(
        ANY_TRACEBACK,
        "cannot restore the random number generators of DataLoader workers",
        r"rank \d+ skips call \d+",
        r"ranks again, but rank \d+ is now",
    ),
]
TORCH = release_of(importlib.metadata.version("torch"))
RESIZED_DDP = str(Path(__file__).with_name("resized_ddp_rank.py"))
ELASTIC_STATE = str(Path(__file__).with_name("elastic_state_rank.py"))
EXAMPLE = str(Path(__file__).parents[2] / "examples" / "15_elastic_ddp.py")


def needs_torch(release):
    return pytest.mark.skipif(release_of(release) > TORCH, reason=f"needs PyTorch {release}")


@pytest.fixture(scope="module")
def checker():
    return RecoveryChecker()


@pytest.mark.parametrize(
    "algorithm",
    ["allreduce", "local_sgd_overlap", "ddp_codec"],
)
def test_random_kill_does_not_change_the_result(checker, algorithm):
    checker.check(*checker.random_case(ALGORITHMS.index(algorithm) * CASES_PER_RECIPE))


@pytest.mark.parametrize(
    ("algorithm", "slot", "phase", "fraction", "victims"),
    [
        ("ddp", 0, "startup", 0.3, "one"),
        ("ddp", 0, "step 5", 0.5, "one"),
        pytest.param("fsdp", 0, "step 5", 0.5, "one", marks=needs_torch("2.13")),
        pytest.param("fsdp", 2, "step 6", 0.2, "job", marks=needs_torch("2.13")),
    ],
)
def test_ddp_and_fsdp_resume_exactly(checker, algorithm, slot, phase, fraction, victims):
    recipe = Recipe(algorithm, 3, True, "adam", dropout=True, batch_norm=True, zero_grad="after")
    calls = int(fraction * checker.calls(recipe)[phase])
    checker.check(recipe, [Kill(slot, phase, calls, victims)])


def test_residuals_of_a_replacement_follow_the_first_change_of_the_loss_scale(checker):
    recipe = Recipe("topk", uses_tcp=True, scaler=True, frozen="always")
    checker.check(recipe, [Kill(0, "step 4", 0)])  # the scale grows after this step


def test_loss_scale_of_an_interrupted_step_is_not_applied_again(checker):
    recipe = Recipe("gossip", scaler=True)
    checker.check(recipe, [Kill(0, "step 5", 200)])  # rank 1 fails inside scaler.step()


@pytest.mark.parametrize("loader", ["stateful_stream", "stateful_persistent"])
def test_second_failure_before_the_next_commit_does_not_change_the_result(checker, loader):
    recipe = Recipe(dropout=True, loader=loader, uses_wrap_optimizer=loader == "stateful_stream")
    checker.check(recipe, [Kill(0, "step 5", 0), Kill(0, "step 5", 1)])


@pytest.mark.parametrize(
    ("algorithm", "stages", "phase", "victims"),
    [
        ("allreduce", "folds", "step 6", "all"),
        ("ddp", "folds", "step 6", "one"),
        pytest.param("fsdp", "consecutive", "step 7", "job", marks=needs_torch("2.13")),
    ],
)
def test_each_stage_has_the_result_of_an_uninterrupted_run(
    checker, algorithm, stages, phase, victims
):
    recipe = Recipe(algorithm, dropout=True, batch_norm=True, evaluation=True, stages=stages)
    recipe = recipe._replace(average="attributes", set_epoch="start", uses_wrap_optimizer=True)
    checker.check(recipe, [Kill(0, phase, 0, victims)])


def test_residuals_survive_a_failure_between_two_stages(checker):
    recipe = Recipe("ddp_codec", 2, True, batch_norm=True, evaluation=True, stages="consecutive")
    calls = (
        checker.calls(recipe)["between stages"] * 2 // 5
    )  # after the return, before the next sync
    checker.check(recipe, [Kill(1, "between stages", calls)])


def test_compressed_model_of_a_later_fold_has_one_name_after_two_recoveries(checker):
    recipe = Recipe("ddp_codec", 2, True, stages="folds")
    checker.check(recipe, [Kill(0, "step 1", 0), Kill(0, "step 6", 0)])


def run_state_job(folder, size, *arguments):
    options = ["-np", str(size), "--min-np", "2"]
    job = launched.run_forked(options, [ELASTIC_STATE, str(folder), *arguments])
    assert job.output.count("was killed by SIGKILL") == 1, job.output
    assert "AssertionError" not in job.output
    return job.output


@pytest.mark.parametrize("kind", ["TorchState", "ObjectState"])
def test_survivor_keeps_its_shard_when_rank_0_is_replaced(tmp_path, kind):
    output = run_state_job(tmp_path, 2, "rank_numbers", kind)
    assert output.count("shards [0, 1] epoch 2") == 2, output
    assert "is now rank" not in output


def test_survivor_becomes_rank_0_with_a_warning_if_the_state_has_its_own_sync(tmp_path):
    output = run_state_job(tmp_path, 2, "rank_numbers", "OwnSync")
    assert output.count("epoch 2") == 2, output
    assert "the job has 2 ranks again, but rank 1 is now rank 0" in output


@pytest.mark.parametrize("kind", ["TorchState", "ObjectState"])
def test_only_a_sampler_of_an_earlier_group_causes_a_warning(tmp_path, kind):
    output = run_state_job(tmp_path, 3, "stale_sampler", kind)
    found = re.findall(r"loader (\w+): .* for rank (\d) of 3, .* now rank \2 of 2", output)
    assert sorted(found) == [("old", "0"), ("old", "1")], output
    assert output.count("] loader ") == 2, output


def test_job_shrinks_to_the_ranks_of_a_process_set(tmp_path):
    run_state_job(tmp_path, 3, "process_set")


def test_host_keeps_two_copies_of_a_ddp_model_and_one_of_its_frozen_parameters(tmp_path):
    output = run_state_job(tmp_path, 2, "commit_memory")
    assert output.count(f"MiB {2 * 4 + 16}") == 2, output


def run_resized(folder, variant):
    options = ["-np", "3", "--min-np", "2", "--elastic-timeout", "20"]
    if variant == "replace_gloo":
        options.append("--replace-gloo")
    return launched.run_forked(options, [RESIZED_DDP, str(folder), variant], check=False)


@pytest.mark.parametrize(
    "variant",
    [
        "plain", "replace_gloo", "hvd_init_first", "second_group", "builtin_hook", "own_state",
        "group_in_function", "init_in_function",
        pytest.param("lazy_buckets", marks=needs_torch("2.15")),
        pytest.param("manual_finalization", marks=needs_torch("2.16")),
    ],
)  # fmt: skip
def test_ddp_continues_with_fewer_ranks_and_admits_a_replacement(tmp_path, variant):
    job = run_resized(tmp_path, variant)
    assert job.exit_code == 0, job.output
    groups = dict(re.findall(r"slot (\d) has trained in groups of (.*)", job.output))
    assert groups == {"0": "[3]", "1": "[3, 2, 3]", "2": "[3, 2, 3]"}, job.output
    assert ("uses hora in place of Gloo" in job.output) == (variant == "replace_gloo")


@pytest.mark.parametrize(
    ("variant", "message", "has_trained"),
    [
        ("fsdp", r"sharded model \(FSDP2 or DTensor\) needs the 3 ranks .* --min-np to 3", True)
        if TORCH >= (2, 13)
        else ("fsdp", r"cannot continue after an interrupted step\. Install PyTorch 2\.13", False),
        ("subgroup", r"subgroup of ranks \[1, 2\] needs the 3 ranks .* --min-np to 3", True),
        ("gloo_subgroup", "cannot recover the process group on backend 'gloo'", False),
        ("stateful_hook", "hook powerSGD_hook, whose state has no state_dict", False),
        ("script_error", "RuntimeError: an error of the script", False),
    ],
)
def test_job_that_cannot_continue_names_the_cause(tmp_path, variant, message, has_trained):
    job = run_resized(tmp_path, variant)
    assert job.exit_code != 0, job.output
    assert re.search(message, job.output), job.output
    assert "timeout" not in job.output
    assert (tmp_path / "killed").exists() == has_trained


@pytest.mark.allow_stderr("cannot recover a group on backend")
def test_group_on_gloo_is_reported_as_unrecoverable(tmp_path):
    script = tmp_path / "gloo.py"
    script.write_text("import torch\ntorch.distributed.init_process_group('gloo')\n")
    job = launched.run_forked(["-np", "1", "--min-np", "1"], [str(script)])
    assert "cannot recover a group on backend 'gloo'" in job.output


def test_replacement_rejects_a_collective_outside_the_training_function(tmp_path):
    (tmp_path / "has_shrunk").touch()
    script = [RESIZED_DDP, str(tmp_path), "collective_in_setup"]
    job = launched.run_forked(["-np", "3", "--min-np", "3"], script, check=False)
    assert job.exit_code != 0, job.output
    assert re.search("UsageError: allreduce: .* Move the call into the function", job.output)


def test_example_ends_with_the_loss_of_an_uninterrupted_run(tmp_path):
    options = ["-np", "2", "--min-np", "2"]
    reference = launched.run_forked(options, [EXAMPLE, "--no-failure"]).output
    # These ranks are not forked, so ``import torch`` has to load hora.
    command = [*launched.HORARUN, *options, "--spares", "0", EXAMPLE]
    output = run_job(tmp_path, command)
    assert "training from step 30 on 2 ranks" in output
    losses = [float(re.findall(r"final loss (\S+)", text)[0]) for text in (output, reference)]
    assert losses[0] == losses[1] < 0.5
