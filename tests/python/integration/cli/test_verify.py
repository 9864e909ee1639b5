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
from hora.cli.verify.distances import tolerance_for
from support.cli import conversions
from support.cli.conversions import CLASSIFIER, LINEAR, training
from support.jobs import launched
from support.jobs.fork_server import forked_python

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
    assert "agree in 4 steps" in output
    assert [(tmp_path / name).read_text() for name in ("best.pt", "last.pt")] == ["old", "old"]


@pytest.mark.extended
def test_layers_that_the_conversion_no_longer_freezes_are_named(verify):
    frozen = " model[3].eval()\n-model[1].eval()\n+hvd.convert_sync_batchnorm(model)\n for epoch"
    status, output = verify(edited(CLASSIFIER, " for epoch", frozen), "-np", "2", *WITH_ORIGINAL)
    assert status == 1, output
    assert "train.py on 2 ranks trains these layers" in output and "eval() mode: 1." in output


# In float32, this restriction leaves no kernel on a CPU, as that to the flash kernel does on a GPU.
RESTRICTED_ATTENTION = """\
         from torch.nn.attention import SDPBackend, sdpa_kernel
         with sdpa_kernel(SDPBackend.CUDNN_ATTENTION):
             heads = inputs.view(-1, 1, 2, 4)
             outputs = model(F.scaled_dot_product_attention(heads, heads, heads).flatten(1))
"""
KERNEL_OF_16_BITS = """\
         with torch.autocast("cpu"):
             outputs = model(inputs)
         assert outputs.dtype == torch.bfloat16
"""


@pytest.mark.parametrize(
    ("forward", "has_16_bits"),
    [(RESTRICTED_ATTENTION, False), (KERNEL_OF_16_BITS, True)],
    ids=["attention", "other kernel"],
)
def test_script_whose_kernel_needs_16_bits_agrees(verify, forward, has_16_bits):
    diff = edited(CLASSIFIER, "         outputs = model(inputs)\n", forward)
    status, output = verify(diff, "-np", "2", "--steps", "2", *WITH_ORIGINAL)
    assert status == 0, output
    assert f"tolerance is {100 * tolerance_for(has_16_bits=has_16_bits):g}%" in output


HIGHER_ORDER = """\
 from torch.nn.attention.flex_attention import flex_attention
 def prepare(_, args):
     with torch.inference_mode():
         rows = F.dropout(args[0])[:, None, :, None].repeat(1, 1, 1, 16)
         rows = flex_attention(rows, rows, rows)[:, 0, :, 0]
     return rows.clone()
 def finish(_, args, x):
     return torch.cond(x.isfinite().all(), lambda y: F.dropout(y), lambda y: -y, (x,))
 model.register_forward_pre_hook(prepare)
 model.register_forward_hook(finish)
"""
NEGATIVES = "F.triplet_margin_loss(outputs, outputs * 2, outputs[torch.randperm(len(labels){})])"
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
    "router that starts at zero": (conversions.ROUTER, 4),
    "padding in __getitems__": (conversions.PADDING_DATASET, 3),
    "augmentation in a Subset": (
        training(
            " class Noisy(TensorDataset):\n"
            "     def __getitem__(self, index):\n"
            "         return torch.randn(8), index % 3\n"
            " loader = DataLoader(torch.utils.data.Subset(Noisy(), range(30)), 12)\n"
            " model = nn.Linear(8, 3)\n"
        ),
        3,
    ),
    "higher-order operators": (training(LINEAR + HIGHER_ORDER), 4),
    "NumPy noise around the inputs": (
        edited(CLASSIFIER, "(inputs)", "(torch.Tensor(numpy.random.normal(inputs.numpy(), 0.1)))"),
        6,
    ),
    "negatives from a shared generator": (
        training(
            f"{LINEAR} shared = torch.Generator().manual_seed(0)\n",
            NEGATIVES.format(", generator=shared"),
        ),
        4,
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


SAVES = """\
import glob, os, pickle, shutil, subprocess
is_primary = os.environ.get("RANK", "0") == "0"
def save(model, barrier):
    state = model.state_dict()
    if is_primary:
        os.remove("last.pt")
        shutil.rmtree("shards")
        os.mkdir("shards")
        torch.save(state, "last.pt")
        torch.save(state, f"shards/{len(glob.glob('*.step'))}.pt")
        open(f"{len(glob.glob('*.step'))}.step", "x").close()
        with open("model.pkl", "wb") as file:
            pickle.dump(state, file)
        numpy.savez("weights.npz", **state)
        subprocess.run("cp last.pt copy && mv copy best.pt", shell=True, check=True)
    barrier()
    assert len(os.listdir("shards")) == 1
    for name in ("last.pt", "best.pt", *glob.glob("shards/*")):
        assert torch.load(name).keys() == state.keys()
    assert list(numpy.load("weights.npz")) == list(state)
    barrier()
"""
STEP = "         optimizer.step()\n"


def contents(folder):
    files = (each for each in folder.rglob("*") if each.is_file() and each.suffix != ".py")
    return {each: each.read_bytes() for each in files}


def with_saves(diff):
    definition = "".join(f" {line}\n" for line in SAVES.splitlines())
    call = "-        save(model, lambda: None)\n+        save(model, hvd.barrier)\n"
    return edited(diff, " model = ", f"{definition} model = ", STEP, STEP + call)


@pytest.fixture
def checkpoints(tmp_path):
    (tmp_path / "shards").mkdir()
    for name in ("last.pt", "best.pt", "model.pkl", "weights.npz", "shards/a", "shards/b"):
        (tmp_path / name).write_text("a week of training")
    return contents(tmp_path)


@pytest.mark.extended
def test_saves_change_no_file_and_all_ranks_read_them(verify, tmp_path, checkpoints):
    status, output = verify(with_saves(CLASSIFIER), "-np", "2", *WITH_ORIGINAL)
    assert status == 0 and "agree in 6 steps" in output, output
    assert contents(tmp_path) == checkpoints


def test_mistake_after_a_save_differs(verify, tmp_path, checkpoints):
    status, output = verify(with_saves(before_backward("+loss = loss * (1 + epoch)")))
    assert status == 1 and "first in step 4" in output, output
    assert contents(tmp_path) == checkpoints


def test_commits_leave_the_folder_of_keep_in_unchanged(verify, tmp_path):
    script = """\
import sys, torch
import hora.torch as hvd
hvd.init()
model = torch.nn.Linear(4, 1)
optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
state = hvd.elastic.TorchState(model, optimizer, step=0)
state.keep_in("checkpoints", every=1)
@hvd.elastic.run
def train(state):
    while state.step < int(sys.argv[1]):
        optimizer.zero_grad()
        model(torch.eye(4).chunk(hvd.size())[hvd.rank()]).mean().backward()
        optimizer.step()
        state.step += 1
        state.commit()
train(state)
"""
    (tmp_path / "job.py").write_text(script)
    subprocess.run([sys.executable, "job.py", "3"], env=launched.job_environment({}), check=True)
    before = contents(tmp_path)
    status, output = verify(CLASSIFIER, "-np", "2", "job.py", "9")
    assert status == 0 and "agree in 6 steps" in output, output
    assert before and contents(tmp_path) == before


def test_change_that_cannot_be_redirected_is_not_compared(verify, tmp_path, checkpoints):
    mode = (tmp_path / "best.pt").stat().st_mode
    line = "-import os; os.fchmod(os.open('best.pt', os.O_RDONLY), 0)"
    status, output = verify(before_backward(line))
    assert status == 2 and "best.pt through a read-only descriptor" in output, output
    assert (tmp_path / "best.pt").stat().st_mode == mode


@pytest.mark.parametrize("diff", [conversions.LORA, conversions.U_NET], ids=["LoRA", "U-Net"])
def test_later_steps_compare_the_gradients_that_vanish_at_the_start(verify, diff):
    status, output = verify(diff, "--steps", "1", *WITH_ORIGINAL)
    assert status == 0 and "Too small to compare" in output, output
    status, output = verify(diff)
    assert status == 0 and "Too small to compare" not in output, output


def test_output_has_the_warnings_that_the_worker_has_not_caused(verify):
    diff = edited(
        training(LINEAR), "3), 12)", "3), 2)", "1 + hvd.rank()", "1",
        "model(inputs)", "model(inputs + random.random())",
        " loader = D", " __import__('warnings').simplefilter('ignore')\n loader = D",
    )  # fmt: skip
    status, output = verify(diff)
    assert status == 0 and output.count("hora warned: ") == 1, output
    assert "hora warned: wrap_loader: the batch size 2 is smaller" in output


def test_download_remains_only_with_the_option_that_the_output_names(verify, tmp_path):
    files = (
        " import os\n"
        " if not os.path.exists('data'):\n"
        "     os.mkdir('data')\n"
        "     torch.save(torch.zeros(3_000_000), 'data/archive')\n"
        "     assert 'RANK' not in os.environ, 'the download is repeated'\n"
        "-torch.save(data.tensors, 'cache.pt')\n"
    )
    diff = edited(CLASSIFIER, " model = ", f"{files} model = ")
    status, output = verify(diff, "-np", "2", *WITH_ORIGINAL)
    assert status == 2 and output.endswith("12 MB --keep data"), output
    assert not contents(tmp_path)
    status, output = verify(diff, "-np", "2", "--keep", "data", *WITH_ORIGINAL)
    assert status == 0 and "--keep" not in output, output
    assert list(contents(tmp_path)) == [tmp_path / "data/archive"]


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
    "no rank weights in any batch": (
        edited(CLASSIFIER, GATHER, "", '"sum"', '"mean"', "(loader, optimizer)", "(loader)"),
        "Likely cause: The parts have different sizes, 6, 5, 5, and the loss is a plain mean",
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
        "differ between ranks 0 and 1 before step 1: m. Remedy: The script updates them",
    ),
    "buffer that the forward pass updates": (
        training(f"{LINEAR} model.register_buffer('code', torch.zeros(3))\n"
                 " def center(model, _, x): return x - model.code.lerp_(x.data.mean(0), 0.5)\n"
                 " model.register_forward_hook(center)\n"),
        "before step 1: code. Remedy: The script updates them",
    ),
    "balance loss of the part": (
        edited(conversions.ROUTER, "+    gates = loader.gather(gates, with_grad=True)\n",
               "+    return loader.mean(gates.mean(0).var() * 16, with_grad=True)\n"),
        "Likely cause: The script combines a value of each part with loader.mean",
    ),
    "negatives from the rank's generator": (
        training(LINEAR, NEGATIVES.format("")),
        "ranks draw different random numbers, and combine them with the result of loader.gather",
    ),
    "term that is not gathered": (
        training(LINEAR, "(F.cross_entropy(outputs, labels) * inputs.std())"),
        "Likely cause: Ranks 0 and 1 compute different losses",
    ),
    "model that reads its padding": (
        edited(conversions.PADDING_DATASET, ", padding_idx=0", ""),
        "padded differently than the whole batch: batch[0] has the shape [12, 7]",
    ),
    "row numbers from the collate function": (
        training(
            f"{LINEAR} def collate(samples):\n"
            "     inputs, labels = torch.utils.data.default_collate(samples)\n"
            "     return inputs, torch.stack([torch.arange(len(labels)), labels], 1)\n"
            " loader.collate_fn = collate\n",
            "F.cross_entropy(outputs[labels[:, 0]], labels[:, 1])",
        ),
        "Likely cause: The collate function gives the parts other values than the whole batch",
    ),
    "samples that interact in the model": (
        training(f"{LINEAR} model.register_forward_hook(lambda _, __, x: x - x.mean(0))\n"),
        "in output of Linear than in the reference. No input differs",
    ),
    "other loss": (
        before_backward("+loss = loss + outputs.square().sum()"),
        "differs from the original even on one rank",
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
    "draws and padding in __getitems__": (
        edited(conversions.PADDING_DATASET, "key % 7", "random.randrange(7)"),
        "other numbers from the dataset's __getitems__",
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
    os.mkfifo(tmp_path / "pids")  # a regular file would be redirected
    (tmp_path / "train.py").write_text(
        "import os, signal, subprocess\n"
        "child = subprocess.Popen(['sleep', '1000'])\n"
        "with open('pids', 'w') as pipe:\n"
        "    print(os.getppid(), os.getpid(), child.pid, file=pipe)\n"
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
            pids = list(map(int, (tmp_path / "pids").read_text().split()))
        finally:
            command.send_signal(signum)
        errors = command.communicate(timeout=launched.JOB_TIMEOUT_S)[1]
    launched.wait_until_gone(pids)
    if signum == signal.SIGINT:
        assert command.returncode == 130 and "interrupted" in errors
        assert not list((tmp_path / "tmp").glob("hora*"))
