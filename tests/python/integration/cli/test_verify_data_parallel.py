"""``hora verify`` on scripts with ``data_parallel``. All cases of one script share two jobs."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from hora._internal import torch_releases
from hora.cli import main
from hora.cli.verify import jobs
from hora.cli.verify.comparison import Status, compare
from hora.cli.verify.jobs import Task
from support.cli import conversions
from support.cli.divided_conversions import (
    CORRECT,
    MISTAKES,
    NOT_COMPARABLE,
    STEPS,
    script,
)
from support.jobs import launched
from support.jobs.fork_server import forked_python

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.cpu_bound, pytest.mark.torch_version, pytest.mark.timeout(600)]
OF_WRAP_LOADER = "wrap_loader", " loader.", "gather", "rank weights", "by rank", "set_weight"
CASES = CORRECT | {name: case for name, (case, _) in (MISTAKES | NOT_COMPARABLE).items()}


def prepare(monkeypatch, folder):
    monkeypatch.chdir(folder)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def steps_of(run, name):
    first = list(CASES).index(name) * STEPS
    processes = []
    for process in run.processes:  # a fault belongs to the case with the name of its dataset
        faults = [x for x in process.dataset_faults if x.dataset == name or x.dataset not in CASES]
        steps = process.steps[first : first + STEPS]
        processes.append(replace(process, steps=steps, dataset_faults=faults))
    return replace(run, processes=processes)


@pytest.fixture(scope="module")
def verdict_of(tmp_path_factory):
    """A function that returns the status and the text of the verdict on the steps of one case.

    The jobs do not use the fork server. It freezes the objects of the imported modules, which hides
    the global generators of ``random`` and NumPy from the search for generators.
    """
    folder, steps = tmp_path_factory.mktemp("verify"), len(CASES) * STEPS
    conversions.write(folder, script(CASES.values()))
    with pytest.MonkeyPatch.context() as monkeypatch:
        prepare(monkeypatch, folder)
        original = jobs.run(Task(["train_single.py"], 1, steps, is_distributed=False))
        statistics = {x: y for step in original.steps for x, y in step.statistics.items()}
        converted = jobs.run(Task(["train.py"], 3, steps, statistics=statistics))
    assert not original.failure, original.failure
    assert not converted.failure, converted.failure

    def verdict(name):
        reference = steps_of(original, name)
        further = SimpleNamespace(
            reference=lambda *_, **__: reference,
            on_one_rank=lambda _: reference,
            with_examined_totals=lambda _: steps_of(converted, name),
        )
        status, paragraphs = compare(reference, steps_of(converted, name), further)
        text = " ".join(paragraphs)
        assert not [each for each in OF_WRAP_LOADER if each in text], text
        return status, text

    return verdict


@pytest.fixture
def verify(tmp_path, monkeypatch, capsys):
    """A function that runs the command on a diff, and returns its exit status and output."""
    prepare(monkeypatch, tmp_path)
    if torch_releases.release_of(torch.__version__) >= torch_releases.OLDEST:  # as the server needs
        monkeypatch.setattr(jobs, "_HORARUN", (forked_python(), *launched.HORARUN[1:]))

    def run(diff, *argv):
        conversions.write(tmp_path, diff)
        status = main(["verify", *argv, "train.py"])
        return status, " ".join(capsys.readouterr().out.split())

    return run


@pytest.mark.extended
@pytest.mark.torch_api
def test_each_case_gets_its_verdict_and_its_cause(verdict_of):
    expected = dict.fromkeys(CORRECT, (Status.AGREE, f"agree in {STEPS} steps"))
    expected |= {name: (Status.DIFFER, text) for name, (_, text) in MISTAKES.items()}
    expected |= {name: (Status.NOT_COMPARED, text) for name, (_, text) in NOT_COMPARABLE.items()}
    wrong = []
    for name, (status, part) in expected.items():
        actual, text = verdict_of(name)
        if actual is not status or part not in text:
            wrong.append(f"{name}: {text}")
    assert not wrong, "\n\n".join(wrong)


@pytest.mark.full
def test_reference_without_an_original_keeps_the_padding(verify):
    status, output = verify(script([CORRECT["mask"], MISTAKES["mean over the padding"][0]]))
    assert status == 1 and f"first in step {STEPS + 1}" in output, output
    assert "The function depends on the padding" in output, output


@pytest.mark.full
def test_fill_value_does_not_hide_a_loss_over_the_padding(verify):
    case = """\
        model, batches = Text(), texts()
        options = dict(mask="mask", padded=["ids"], padded_results={...: {"fill": -torch.inf}})
        encode = divide(model, **options)
        loss = lambda ids, y: F.cross_entropy(encode(ids, ids != 0)[..., 0], y * 0)
        """
    status, output = verify(script([case]), "-np", "2")
    assert status == 1 and "it uses the padded positions of the result of Text" in output, output


@pytest.mark.full
def test_further_run_finds_a_term_that_rounding_hides_in_the_loss(verify):
    case = MISTAKES["small auxiliary loss of one parameter"][0].replace("/ 1000", "/ 1000 + 99")
    status, output = verify(script([case]), "-np", "2")
    assert status == 1 and "The gradient of loss differs" in output, output
    assert "The rows interact: the value of batch_mean" in output, output


@pytest.mark.full
def test_error_that_a_short_list_causes_has_its_remedy(verify):
    case = """\
        batches, scaled = vectors(4), divide(lambda x, n: model(x * torch.tensor(n)[:, None]))
        call = lambda x: scaled(x, [1, 2, 3, 4][: len(x)])
        """
    status, output = verify(script([case]), "-np", "2")
    assert status == 2 and "as in hvd.Samples(n)" in output, output


LIMITED = """\
    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(8, 8)
        def forward(self, x):
            return self.layer(x)
        def predict(self, x):
            return F.linear(self(x), self.layer.weight)
    batches = DataLoader(TensorDataset(torch.randn(24, 50, 8), torch.zeros(24)), 12)
    model, log = divide(Model()), open("log.txt", "a")
    def loss(x, y):
        with torch.inference_mode():
            targets = model.predict(x)
        outputs = model(x) + x @ model.layer.weight.T
        print("step", file=log)
        return F.mse_loss(outputs, targets.clone())
    """


@pytest.mark.extended
def test_notes_follow_the_verdict_and_keep_its_status(verify, tmp_path):
    status, output = verify(script([LIMITED]), "-np", "2")
    lines = (tmp_path / "train.py").read_text().splitlines()
    number = lines.index("        targets = model.predict(x)") + 1
    assert status == 0 and output.startswith("PASSED"), output
    for part in (
        "75% of the model's computation ran outside divided calls",
        f"50% train.py:{number} targets = model.predict(x) 25% train.py:{number + 1} outputs =",
        "its own file: log.txt (ranks 0, 1) Note:",
        "loads or receives 19.2 kB for the rows of the other ranks, and its gradients have 288",
        "9.62 kB loaded, as whole batches. Let each rank load only its part",
        "9.6 kB received, as whole results. Compute the loss inside the call",
    ):
        assert part in output, output


@pytest.mark.full
def test_each_remedy_of_the_note_on_bytes_removes_its_row(verify):
    case = """\
        data = TensorDataset(torch.randn(24, 50, 8), torch.zeros(24))
        batches, model = loaded(data, divided=DIVIDED), nn.Linear(8, 8)
        loss = divide(lambda x, y: batch_mean(model(x).square().mean(), len(x)))
        """
    status, output = verify(script([case.replace("DIVIDED", "None")]), "-np", "2")
    assert status == 0 and "9.62 kB received, as whole batches" in output, output
    assert "loaded, as" not in output and "whole results" not in output, output
    status, output = verify(script([case.replace("DIVIDED", "0")]), "-np", "2")
    assert status == 0 and "Note:" not in output, output


@pytest.mark.full
@pytest.mark.parametrize("workers", [0, 1])
def test_stateful_parallel_loader_agrees(verify, workers):
    pytest.importorskip("torchdata")
    case = f"""\
        from torchdata.stateful_dataloader import StatefulDataLoader
        data, call = Generated(lambda *_: torch.randn(8)), divide(model)
        loader = StatefulDataLoader(data, 12, shuffle=True, num_workers={workers})
        batches = parallel_loader(loader, divided=0)
        """
    status, output = verify(script([case]), "-np", "2", "--original", "train_single.py")
    assert status == 0 and f"agree in {STEPS} steps" in output, output


@pytest.mark.full
def test_further_calls_do_not_disturb_a_sharded_update(verify):
    diff = script([CORRECT["loss with noise"]])
    diff = diff.replace("optimizer, model)", "optimizer, model, algorithm=hvd.ShardedUpdate())")
    status, output = verify(diff, "--original", "train_single.py")
    assert status == 0 and f"agree in {STEPS} steps" in output, output


@pytest.mark.full
def test_error_of_the_call_has_its_remedy(verify):
    diff = script(["call = divide(model)\n"]).replace("set_seed(0)", "set_seed(hvd.rank())")
    status, output = verify(diff, "--original", "train_single.py")
    assert status == 2 and "Every rank must pass the same whole batch" in output, output


@pytest.mark.full
def test_script_that_never_calls_the_divided_model_differs(verify):
    status, output = verify(script(["call = divide(model)[:]\n"]), "-np", "2")
    assert status == 1 and "its other methods run undivided" in output, output


@pytest.mark.full
def test_script_that_updates_its_parameters_itself_agrees(verify):
    diff = script(["call = divide(model)\n"])
    diff = diff.replace(" optimizer = torch", "+optimizer = torch")
    diff = diff.replace("     optimizer.zero_grad()\n", "")
    update = "for each in model.parameters(): each.data -= each.grad\n     model.zero_grad()"
    status, output = verify(diff.replace("optimizer.step()", update), "--original=train_single.py")
    assert status == 0 and f"agree in {STEPS} steps" in output, output
