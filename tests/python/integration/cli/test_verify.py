"""``hora verify`` on whole scripts. Most tests fork its ranks, which then need no import."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile

import pytest
from hora._internal import torch_releases
from hora.cli import main
from hora.cli.verify import jobs
from support.cli import conversions
from support.cli.conversions import CLASSIFIER
from support.jobs import launched
from support.jobs.fork_server import forked_python
from support.jobs.waiting import wait_until

torch = pytest.importorskip("torch")

pytestmark = [
    pytest.mark.full,
    pytest.mark.cpu_bound,
    pytest.mark.torch_version,
    pytest.mark.timeout(600),
]
WITH_ORIGINAL = "--original", "train_single.py", "train.py"
GATHER = "+        outputs, labels = loader.gather(outputs, labels, with_grad=True)\n"
BACKWARD = "         loss.backward()\n"


@pytest.fixture
def verify(tmp_path, monkeypatch, capsys):
    """A function that runs the command on a diff, and returns its exit status and output."""
    if torch_releases.release_of(torch.__version__) >= torch_releases.OLDEST:  # as the server needs
        monkeypatch.setattr(jobs, "_HORARUN", (forked_python(), *launched.HORARUN[1:]))
    monkeypatch.chdir(tmp_path)
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")

    def run(diff, *argv):
        conversions.write(tmp_path, diff)
        status = main(["verify", *(argv or WITH_ORIGINAL)])
        assert not list(temporary.iterdir())
        return status, " ".join(capsys.readouterr().out.split())

    return run


def edited(diff, *replacements):
    for old, new in zip(replacements[::2], replacements[1::2], strict=True):
        assert diff.count(old) == 1, old
        diff = diff.replace(old, new)
    return diff


def before_backward(line):
    return edited(CLASSIFIER, BACKWARD, f"{line[0]}        {line[1:]}\n{BACKWARD}")


@pytest.mark.extended
@pytest.mark.torch_api
def test_application_agrees_and_keeps_its_checkpoints(verify, tmp_path):
    (tmp_path / "sibling.py").write_text("HIDDEN = 9\n")
    for name in ("best.pt", "last.pt"):
        (tmp_path / name).write_text("old")
    arguments = "--steps", "4", "-np", "7", "--", "--original"
    status, output = verify(conversions.APPLICATION, *WITH_ORIGINAL, *arguments)
    assert status == 0, output
    assert "agree in 4 steps" in output and "so that it saved no checkpoint" in output
    assert [(tmp_path / name).read_text() for name in ("best.pt", "last.pt")] == ["old", "old"]


ON_OLDEST = "language model", "GAN", "contrastive loss with LBFGS"
CORRECT = {
    "language model": (conversions.LANGUAGE_MODEL, 6),
    "GAN": (conversions.GAN, 6),
    "contrastive loss with LBFGS": (conversions.CONTRASTIVE_LBFGS, 3),
    "manual loop": (conversions.MANUAL_LOOP, 10),
    "original with Accelerate": (conversions.ACCELERATE, 6),
    "endless stream": (conversions.STREAM, 10),
    "sharded update": (
        edited(CLASSIFIER, "optimizer, model)", "optimizer, model, algorithm=hvd.ShardedUpdate())"),
        6,
    ),
    "running statistics of InstanceNorm": (
        edited(
            CLASSIFIER,
            "nn.BatchNorm1d(9)",
            "nn.Unflatten(1, (3, 3)), nn.InstanceNorm1d(3, track_running_stats=True), nn.Flatten()",
        ),
        6,
    ),
    "exchange of objects": (before_backward("+hvd.allgather_object({'loss': loss.detach()})"), 6),
    "bfloat16 parameters": (
        edited(CLASSIFIER, "model(inputs)", "model.bfloat16()(inputs.bfloat16()).float()"),
        6,
    ),
}


@pytest.mark.parametrize(
    "name",  # without the fork server, a case takes four imports of PyTorch
    [pytest.param(each, marks=[pytest.mark.torch_api] * (each in ON_OLDEST)) for each in CORRECT],
)
def test_correct_conversion_agrees(verify, tmp_path, name):
    diff, steps = CORRECT[name]
    status, output = verify(diff)
    assert status == 0 and f"agree in {steps} steps" in output, output
    assert not (tmp_path / "model.pt").exists()


@pytest.mark.parametrize(
    "line",
    [
        "torch.save(model, __import__('pathlib').Path('model.pt').open('wb'))",
        "torch.save(model, buffer := __import__('io').BytesIO()); open('model.pt', 'w')",
        "__import__('safetensors.torch').torch.save_file(model.state_dict(), 'model.pt')",
        "torch.save(model, open('new.pt', 'wb'))",
    ],
)
def test_run_ends_before_a_save_but_writes_other_files(verify, tmp_path, line):
    for name in ("model.pt", "image.png"):
        (tmp_path / name).write_text("old content")
    write_image = "with open('image.png', 'wb') as file: file.write(b'new')"
    status, output = verify(
        before_backward(f" {write_image}\n         if epoch: {line}"), "-np", "2", *WITH_ORIGINAL
    )
    assert status == 0 and "agree in 3 steps" in output, output
    assert (tmp_path / "model.pt").read_text() == "old content"
    assert (tmp_path / "image.png").read_text() == "new"
    assert not (tmp_path / "new.pt").exists()


def test_cache_that_is_saved_before_the_first_step_stays_valid(verify, tmp_path):
    cache = (
        " import os, tempfile\n"
        "-torch.save(data.tensors, name := tempfile.mkstemp(dir='.')[1])\n"
        "-os.replace(name, 'cache.pt')\n"
        " data.tensors = torch.load('cache.pt')\n"
    )
    status, output = verify(edited(CLASSIFIER, " model = ", f"{cache} model = "))
    assert status == 0, output
    assert torch.load(tmp_path / "cache.pt")[0].shape == (42, 8)


def test_output_names_another_learning_rate_and_the_lack_of_an_original(verify):
    diff = edited(CLASSIFIER, "lr=0.1", "lr=0.1 * hvd.size()")
    status, output = verify(diff, "-np", "2", "--steps", "2", "train.py")
    assert "The learning rate of step 1 is 0.2 instead of 0.1" in output, output
    assert status == 0 and "agree in 2 steps" in output and "pass --original" in output, output


MISTAKES = {
    "other seed": (edited(CLASSIFIER, "set_seed(0)", "set_seed(1)"), "initial parameters"),
    "no seed": (edited(CLASSIFIER, "+hvd.set_seed(0)\n", ""), "Rank 1 has another dataset"),
    "sum": (edited(CLASSIFIER, GATHER, ""), "times those of the reference"),
    "class weights": (
        edited(CLASSIFIER, GATHER, "", 'reduction="sum"', "torch.tensor([1.0, 2, 9])"),
        "not a plain mean",
    ),
    "sum with a random scalar": (
        edited(CLASSIFIER, GATHER, "", "model(inputs)", "model(inputs * random.uniform(1, 2))"),
        "times those of the reference",
    ),
    "sum under clipping": (
        edited(conversions.MANUAL_LOOP, "(batch), batch)", '(batch), batch, reduction="sum")',
               "(10,)", "(12,)"),
        "0.333 times those of the reference before clipping",
    ),
    "no rank weights": (
        edited(CLASSIFIER, GATHER, "", '"sum"', '"mean"', "data, 16", "data, 15", "(42, 8)",
               "(37, 8)", "(42,)", "(37,)", "(loader, optimizer)", "(loader)"),
        "Only the short batch differs, which has 7 samples instead of 15",
    ),
    "no wrap_loader": (
        edited(conversions.GAN, "+loader = hvd.wrap_loader(loader, first, second)\n", ""),
        "all trained on the same samples",
    ),
    "generator not wrapped": (
        edited(conversions.GAN, "+second = hvd.wrap_optimizer(second, generator)\n", "",
               "(loader, first, second)", "(loader, first)"),
        "are not averaged",
    ),
    "buffer of the part": (
        before_backward(" model.register_buffer('m', inputs.mean())"),
        "differ between ranks 0 and 1 before step 1: m.",
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", MISTAKES)
def test_mistake_differs_with_its_cause(verify, name):
    diff, message = MISTAKES[name]
    status, output = verify(diff)
    assert status == 1 and message in output, output


NOT_COMPARABLE = {
    "exit before a step": (before_backward("-sys.exit()"), "without a step"),
    "exit with a message": (before_backward("-sys.exit('no data')"), "no data"),
    "exception on one rank": (
        before_backward("+assert (epoch, hvd.rank()) != (1, 2), 'planned'"),
        "failed on rank 2 after step 3",
    ),
    "loss without a gradient": (edited(CLASSIFIER, ", with_grad=True", ""), "Pass with_grad=True"),
    "killed rank": (before_backward("-__import__('os').abort()"), "ended unexpectedly"),
    "zero gradients": (before_backward("-loss = loss * 0"), "only zero or non-finite"),
    "no step": (
        edited(conversions.MANUAL_LOOP, "range(100)", "range(999)",
               "     model.zero_grad()\n", ""),
        "backward passes without a step",
    ),
    "unseeded generator": (
        before_backward(" loss = loss * numpy.random.default_rng().uniform(1, 10**6)"),
        "could not remove",
    ),
    "draws for each sample": (
        edited(CLASSIFIER, "(inputs)", "(torch.stack([x * random.random() for x in inputs]))"),
        "could not remove",
    ),
    "draws without a loader": (
        edited(conversions.MANUAL_LOOP, "(batch),", "(batch + torch.rand(batch.shape)),"),
        "torch.rand with the shape [10, 8]",
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", NOT_COMPARABLE)
def test_run_without_evidence_is_not_compared(verify, name):
    diff, message = NOT_COMPARABLE[name]
    status, output = verify(diff)
    assert status == 2 and message in output, output


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL], ids=lambda each: each.name)
def test_signal_leaves_no_process(tmp_path, signum):
    (tmp_path / "tmp").mkdir()
    (tmp_path / "train.py").write_text(
        "import os, signal, subprocess\n"
        "child = subprocess.Popen(['sleep', '1000'])\n"
        "print(os.getppid(), os.getpid(), child.pid, file=open('pids.new', 'w'), flush=True)\n"
        "os.rename('pids.new', 'pids')\n"
        "signal.pause()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-m", "hora.cli", "verify", "train.py"],
        cwd=tmp_path,
        env=launched.job_environment({"TMPDIR": os.fspath(tmp_path / "tmp")}),
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=launched.default_signals,  # noqa: PLW1509
    ) as command:
        try:
            wait_until((tmp_path / "pids").exists, "the start of the script", 300)
        finally:
            command.send_signal(signum)
        errors = command.communicate(timeout=launched.JOB_TIMEOUT_S)[1]
    launched.wait_until_gone(list(map(int, (tmp_path / "pids").read_text().split())))
    if signum == signal.SIGINT:
        assert command.returncode == 130 and "interrupted" in errors
        assert not list((tmp_path / "tmp").glob("hora*"))
