"""The arguments, verdicts and causes of ``hora verify``, on records that no process has written."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import numpy
import pytest
from hora.cli import verify
from hora.cli.verify import jobs, records
from hora.cli.verify.comparison import Status, check_reference, compare
from hora.cli.verify.records import (
    Batch,
    Draw,
    End,
    Measurement,
    Process,
    Reason,
    Result,
    Run,
    Site,
    Stage,
    Step,
    Summary,
)

pytestmark = pytest.mark.torch_independent
SIZES = 64, 7, 64  # the batch of each step


def tensor(name, seed, scale=1.0):
    return Summary(name, (127,), scale * numpy.random.default_rng(seed).normal(size=127))


def correct_step(index, rank, size):
    weights = [tensor("weight", 100), tensor("bias", 101)]
    keys = range(index * 100 + rank, index * 100 + SIZES[index], size)
    return Step(
        optimizer="SGD",
        gradients=[tensor("weight", index), tensor("bias", 10 + index, 0.01)],
        initial=weights if index == 0 else [],
        updated=[*weights, tensor("queue", 102)],
        clipped_norms=[2.0],
        batches=[Batch(SIZES[index], is_wrapped=size > 1)],
        samples={(135, str(key)): key for key in keys},
    )


def run(size, change=lambda step, index, rank: None, *, steps=3, reason=Reason.LIMIT):
    """Returns a run of a correct script. ``change`` may return other fields for a step."""
    processes = [Process(end=End(reason)) for _ in range(size)]
    for rank, process in enumerate(processes):
        for index in range(steps):
            step = correct_step(index, rank, size)
            process.steps.append(replace(step, **change(step, index, rank) or {}))
    return Run("new.py" if size > 1 else "old.py", processes)


def verdict_of(converted, reference=None, repeat=None, *, on_one_rank=None, noisy=None):
    reference = reference or run(1)
    further = SimpleNamespace(
        reference=repeat or (lambda *_, **__: reference),
        on_one_rank=lambda _: on_one_rank or reference,
        with_own_noise=lambda _: noisy or pytest.fail("an unnecessary run"),
    )
    verdict = check_reference(reference) or compare(reference, converted, further)
    return verdict.status, "\n".join(verdict.paragraphs)


def scaled(step, factor):
    return {"gradients": [each._replace(sketch=each.sketch * factor) for each in step.gradients]}


def disturbed(step, size=0.1, seed=7):
    first, second = step.gradients
    return {
        "gradients": [first._replace(sketch=first.sketch + tensor("", seed, size).sketch), second]
    }


def with_bias(step, sketch):
    return {"gradients": [step.gradients[0], step.gradients[1]._replace(sketch=sketch)]}


def test_rounding_errors_agree_without_a_second_run():
    status, text = verdict_of(run(3, lambda step, *_: disturbed(step, 1e-4)), repeat=pytest.fail)
    assert status is Status.AGREE and "agree in 3 steps" in text


MISTAKES = {
    "initial parameters or buffers differ from those of the reference: weight": (
        lambda step, index, _: disturbed(step) | {"initial": [tensor("weight", 5)][index:]}
    ),
    "gradient is missing for bias": lambda step, *_: with_bias(step, None),
    "gradients of bias are not finite": lambda step, *_: with_bias(
        step, numpy.full(127, numpy.nan)
    ),
    "0.333 times those of the reference, which is one over": lambda step, *_: scaled(step, 1 / 3),
    "3 times those of the reference, which is the number": lambda step, *_: scaled(step, 3),
    "0.5 times those of the reference before clipping": lambda *_: {"clipped_norms": [1.0]},
    "Only the short batch differs, which has 7 samples instead of 64": (
        lambda step, index, _: index == 1 and disturbed(step)
    ),
    "Ranks 0 and 2 have different gradients for weight": (
        lambda step, _, rank: rank == 2 and disturbed(step)
    ),
    "differ between ranks 0 and 1 after step 2: queue": (
        lambda _, index, rank: index and {"updated": [tensor("queue", rank)]}
    ),
    "differ between ranks 0 and 1 before step 1: teacher": (
        lambda step, _, rank: disturbed(step) | {"others": [tensor("teacher", rank)]}
    ),
    "Rank 1 has another dataset than the reference: sample 1 differs": (
        lambda step, _, rank: disturbed(step) | {"samples": {(135, str(rank)): 0}}
    ),
    "other samples than the reference": (
        lambda step, _, rank: disturbed(step) | {"samples": {(135, str(999 + rank)): 0}}
    ),
    "21 samples on all ranks together, instead of 64": (
        lambda step, *_: disturbed(step) | {"batches": [Batch(21, is_wrapped=True)]}
    ),
    "it has 1 instead of 2": lambda step, *_: {"gradients": step.gradients[:1]},
    "all trained on the same samples": lambda _, index, __: vars(correct_step(index, 0, 1)),
    "not a plain mean": lambda step, *_: disturbed(step),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_mistake_differs_with_its_cause(message):
    status, text = verdict_of(run(3, MISTAKES[message]))
    assert status is Status.DIFFER and message in text and "Remedy: " in text, text


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_other_samples_advise_data_parallel_unless_the_loader_is_wrapped(is_wrapped):
    def change(step, index, rank):
        other = MISTAKES["other samples than the reference"](step, index, rank)
        return other | {"batches": [Batch(SIZES[index], is_wrapped=is_wrapped)]}

    text = verdict_of(run(3, change))[1]
    assert "without a DistributedSampler" in text and "wrap_loader" not in text, text
    assert ("model = hvd.data_parallel(model)" in text) != is_wrapped, text


BATCH, INPUT, OUTPUT = (Site(x, " of Net" * (x is not Stage.BATCH), "[0]") for x in Stage)
WHOLE = Measurement((6, 5), 30.0)
PARTS = {  # of three ranks
    "equal": [Measurement((rows, 5), rows * 5.0) for rows in (3, 2, 1)],
    "other": [Measurement((rows, 5), rows * 5.1) for rows in (3, 2, 1)],
    "padded": [Measurement((2, width), 10.0) for width in (5, 4, 3)],
}
PHRASES = (
    "padded differently", "collate function gives", "inputs already differ", "on the other samples",
    "not a plain mean", "different losses", "value of each part with loader.mean", "no evidence",
)  # fmt: skip


def combined(call, rank=0):
    return {"result_gradients": {Result(call, 0, ""): tensor("", rank).sketch}} if call else {}


@pytest.mark.parametrize(
    ("batch", "inputs", "outputs", "call", "causes"),
    [
        ("padded", "padded", "other", "loader.gather", ["padded differently"]),
        ("other", "other", "other", None, ["collate function gives"]),
        ("equal", "other", "other", None, ["inputs already differ"]),
        ("equal", "equal", "other", "loader.gather", ["on the other samples"]),
        ("other", "equal", "equal", "loader.gather", ["collate function gives"]),
        ("padded", "padded", "equal", None, ["not a plain mean"]),
        ("padded", "padded", "padded", None, ["padded differently", "not a plain mean"]),
        ("equal", "equal", "equal", "loader.mean", ["value of each part with loader.mean"]),
        ("equal", "equal", "equal", "loader.gather", ["no evidence"]),
    ],
)
def test_only_causes_with_evidence_are_named(batch, inputs, outputs, call, causes):
    sites = {BATCH: batch, INPUT: inputs, OUTPUT: outputs}

    def change(step, _, rank):
        measurements = {site: PARTS[kind][rank] for site, kind in sites.items()}
        return disturbed(step) | combined(call) | {"measurements": measurements}

    reference = run(1, lambda *_: {"measurements": dict.fromkeys(sites, WHOLE)})
    status, text = verdict_of(run(3, change), reference)
    assert status is Status.DIFFER and [x for x in PHRASES if x in text] == causes, text
    assert ("Likely cause" in text) == (len(causes) == 1 and causes != ["no evidence"])
    assert ("labels = loader.gather" in text) == ("not a plain mean" in causes)


@pytest.mark.parametrize("has_other_gradient", [False, True])
def test_losses_that_differ_between_the_ranks_are_the_cause(has_other_gradient):
    def change(step, _, rank):
        losses = {"losses": [1.0 if has_other_gradient else 1.0 + rank]}
        return disturbed(step) | losses | combined("loader.gather", rank * has_other_gradient)

    assert "Ranks 0 and 1 compute different losses" in verdict_of(run(3, change))[1]


def test_difference_on_one_rank_rules_out_the_division():
    def change(step, *_):
        return disturbed(step)

    text = verdict_of(run(3, change), on_one_rank=run(1, change))[1]
    assert "even on one rank" in text and "gather" not in text


@pytest.mark.parametrize("calls", [set(), {"loader.sum"}])
def test_with_grad_is_the_remedy_only_if_a_call_lacks_it(calls):
    text = verdict_of(run(3, lambda step, *_: with_bias(step, None) | {"detaching_calls": calls}))[
        1
    ]
    assert "missing for bias" in text and ("with_grad" in text) == bool(calls)


@pytest.mark.parametrize("changed", [set(), {"code"}])
def test_seed_is_the_remedy_only_for_a_buffer_that_no_forward_pass_has_changed(changed):
    def change(step, _, rank):
        return disturbed(step) | {"others": [tensor("code", rank)], "changed": changed}

    text = verdict_of(run(3, change), run(1, lambda *_: {"others": [tensor("code", 9)]}))[1]
    assert ("seed" in text, "loader.sum" in text) == (not changed, bool(changed)), text


def test_noise_fails_only_if_it_changes_the_gradient_of_a_whole_batch_result():
    def steps(seed_of):
        return run(3, lambda *x: combined("loader.gather", seed_of(*x[1:])) | {"has_noise": True})

    equal, unequal = steps(lambda *_: 0), steps(lambda index, rank: index * rank)
    assert verdict_of(equal, noisy=equal)[0] is Status.AGREE
    assert verdict_of(unequal, noisy=unequal)[0] is Status.AGREE
    assert verdict_of(equal, noisy=run(3, steps=0))[0] is Status.NOT_COMPARED
    status, text = verdict_of(equal, noisy=unequal)
    assert status is Status.DIFFER and "different random numbers" in text and "step 2" in text


def test_wrong_small_gradient_is_reported_with_its_step_and_parameter():
    def change(step, index, _):
        return index == 2 and with_bias(step, step.gradients[1].sketch * 1.05)

    status, text = verdict_of(run(3, change))
    assert status is Status.DIFFER and "1 of 3 steps, first in step 3" in text
    assert "5.0%  bias" in text and "weight" not in text.partition("Likely")[0]


def test_factor_must_fit_each_parameter():
    def change(step, *_):
        step = replace(step, **scaled(step, 0.98))
        return with_bias(step, step.gradients[1].sketch * 1.07)

    assert "not a plain mean" in verdict_of(run(3, change))[1]


def test_gradient_that_is_only_a_rounding_error_may_differ():
    def noise(seed):
        return lambda step, *_: with_bias(step, tensor("", seed, 1e-8).sketch)

    status, text = verdict_of(run(3, noise(1)), run(1, noise(2)))
    assert status is Status.AGREE and "Too small to compare: the gradients of bias." in text


@pytest.mark.parametrize("factor", [0, numpy.nan, numpy.inf])
def test_zero_or_non_finite_gradients_are_no_evidence(factor):
    def always(step, *_):
        return scaled(step, factor)

    def at_first(step, index, _):
        return index == 0 and scaled(step, factor)

    assert verdict_of(run(3, always), run(1, always))[0] is Status.NOT_COMPARED
    assert verdict_of(run(3, at_first, steps=1), run(1, at_first))[0] is Status.NOT_COMPARED
    status, text = verdict_of(run(3, at_first), run(1, at_first))
    assert status is Status.AGREE and "agree in 2 steps" in text and "1 of 3 steps" in text


def test_run_without_steps_or_with_a_failure_is_not_compared():
    assert verdict_of(run(3), run(1, steps=0))[0] is Status.NOT_COMPARED
    assert verdict_of(run(3, steps=0))[0] is Status.NOT_COMPARED
    failed = replace(run(3, steps=2), failure="failed late")
    assert verdict_of(failed) == (Status.NOT_COMPARED, "NOT COMPARED: new.py failed late")


def test_fewer_steps_differ():
    status, text = verdict_of(run(3, steps=2, reason=Reason.EXIT))
    assert status is Status.DIFFER and "ended after step 2, but old.py continued" in text


@pytest.mark.parametrize("state", [1, 2])
def test_second_run_gets_other_seeds_only_if_the_ranks_drew_other_numbers(state):
    reference = run(1, lambda *_: {"draws": {Draw("random", 1)}})
    converted = run(3, lambda step, *_: disturbed(step) | {"draws": {Draw("random", state)}})

    def repeat(steps, has_other_seeds):
        return run(1, lambda step, *_: has_other_seeds and disturbed(step, seed=8), steps=steps)

    status, _ = verdict_of(converted, reference, repeat)
    assert status is (Status.DIFFER if state == 1 else Status.NOT_COMPARED)


def test_reference_that_differs_from_itself_is_not_compared():
    other = run(1, lambda step, *_: disturbed(step, seed=8))
    status, text = verdict_of(
        run(3, lambda step, *_: disturbed(step)), repeat=lambda *_, **__: other
    )
    assert status is Status.NOT_COMPARED and "two runs of old.py differ" in text


def test_earliest_failure_is_reported():
    ends = End(Reason.FAILURE, "lost a peer", 2), End(Reason.FAILURE, "the cause", 1), None
    failure = jobs.describe_failure([Process(end=each) for each in ends], "output")
    assert failure == "failed on rank 1 before its first step. the cause"


def test_file_of_a_killed_process_yields_its_complete_steps(tmp_path):
    for index in range(2):
        records.append(tmp_path, 0, "a warning")
        records.append(tmp_path, 0, correct_step(index, 0, 1))
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:-10])
    process = records.read(tmp_path, 0)
    assert (len(process.steps), process.end) == (1, None)
    assert Run("new.py", [process]).warnings == ["a warning"]
    assert "ended unexpectedly" in jobs.describe_failure([process], "")


@pytest.mark.parametrize("separator", [[], ["--"]])
@pytest.mark.parametrize("arguments", [[], ["--steps", "5", "-h"], ["--", "-np", "--", "x y"]])
def test_script_gets_everything_after_its_name(separator, arguments):
    args, command = verify.parse(["--steps", "2", *separator, __file__, *arguments])
    assert (args.steps, args.size, command) == (2, 3, [__file__, *arguments])


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ([], "the script is missing"),
        (["--keep", ".", __file__], "'.' contains the working directory"),
        (["--keep", "data", "--keep=/", __file__], "'/' contains the working directory"),
        (["python", __file__], "'python' is not a file"),
        (["--original", "absent.py", __file__], "'absent.py' is not a file"),
        (["-np", "1", __file__], "at least 2"),
        (["--steps", "0", __file__], "at least 1"),
        (["--step", "1", __file__], "--steps"),
    ],
)
def test_usage_error_has_the_status_2(argv, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        verify.main(argv)
    assert message in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    ("modes", "text"),
    [
        ({"a": False, "b": True}, ""),
        ({"b": True}, ""),
        ({"model.b": True, "model.a": False}, ""),
        (
            {"a": True, "b": True},
            "new.py trains these layers, but old.py runs them in eval() mode: a.",
        ),
        (
            {"a": False, "b": False},
            "old.py trains these layers, but new.py runs them in eval() mode: b.",
        ),
        ({"model.a": True, "model.b": True}, "eval() mode: model.a, model.b."),
    ],
)
def test_layer_that_trains_in_only_one_script_differs(modes, text):
    reference = run(1, lambda *_: {"layer_modes": {"a": False, "b": True}})
    converted = run(3, lambda _, index, rank: index and rank and {"layer_modes": modes})
    status, output = verdict_of(converted, reference)
    assert status is (Status.DIFFER if text else Status.AGREE) and text in output


@pytest.mark.parametrize(
    ("gpus", "chosen", "expected"),
    [("0,1", None, "staged"), ("0,1,2", None, None), ("", None, None), ("0", "nccl", "nccl")],
)
def test_ranks_that_must_share_a_gpu_stage_without_a_warning(monkeypatch, gpus, chosen, expected):
    variables = {"CUDA_VISIBLE_DEVICES": gpus} | ({"HORA_GPU_BACKEND": chosen} if chosen else {})
    monkeypatch.setattr(jobs.os, "environ", variables)
    assert jobs._environment(3).get("HORA_GPU_BACKEND") == expected
