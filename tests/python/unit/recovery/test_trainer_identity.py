"""A training resumes from its own commit, and from no other one. A restart is a new ``runpy``."""

from __future__ import annotations

import functools
import os
import re
import runpy
import textwrap
import threading
from pathlib import Path

import numpy
import pytest

torch = pytest.importorskip("torch")

from hora.errors import UsageError  # noqa: E402
from hora.recovery import commit_store  # noqa: E402
from hora.recovery.attributes import attributes_digest, library_attributes  # noqa: E402
from hora.recovery.fingerprints import DataDigest  # noqa: E402
from hora.recovery.script_position import Position  # noqa: E402
from hora.recovery.training_call import TrainingCall  # noqa: E402
from hora.torch.elastic.storage.snapshot import Snapshot  # noqa: E402

PREAMBLE = Path(__file__).with_name("trainer_program.py").read_text()


@pytest.fixture
def restart(tmp_path, monkeypatch):
    """Returns a function that runs a script until ``failure``, and then again to its end."""
    memory = Snapshot()
    monkeypatch.setattr(commit_store, "_memory", lambda: memory)
    variables = {"GROUP_RANK": "0", "HORA_COMMIT_STEPS": "1", "TMPDIR": str(tmp_path)}
    variables |= {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_RESTART_COUNT": "0"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    for name in ("_results", "_settings"):
        monkeypatch.setattr(TrainingCall, name, [])

    def attempt(failure):
        for name, value in {"_results": [], "_settings": [], "is_active": False}.items():
            monkeypatch.setattr(TrainingCall, name, value)
        names = {"found": [], "failure": failure, "skip": not failure}
        return runpy.run_path(str(tmp_path / "train.py"), names, "__main__")["found"]

    def run(text, failure):
        (tmp_path / "train.py").write_text(PREAMBLE + textwrap.dedent(text))
        with pytest.raises(KeyboardInterrupt):
            attempt(failure)
        return attempt("")

    return run


# In each script, the second training must end with a weight of 6. A restart skips the first.
TWO_TRAININGS = {
    "streams in a for loop": "for SAMPLE in (1, 2)[skip:]: train(Stream(), seed=0)",
    "streams in a while loop": """
        queue = [1, 2][skip:]
        while queue:
            SAMPLE = queue.pop(0)
            train(Stream(), seed=0)
    """,
    "streams on two lines": """
        SAMPLE = 1
        skip or train(Stream(), seed=0)
        SAMPLE = 2
        train(Stream(), seed=0)
    """,
    "seeded weights": "list(map(lambda weight: train(Samples(), weight, seed=0), (0, 3)[skip:]))",
    "unseeded weights": "[train(Samples(), weight) for weight in torch.tensor([0, 3])[skip:]]",
}


@pytest.mark.parametrize("failure", ["a2", "a done"])
@pytest.mark.parametrize("script", TWO_TRAININGS)
def test_training_does_not_resume_the_commit_of_a_skipped_one(restart, capsys, script, failure):
    assert restart(TWO_TRAININGS[script], failure) == [(0, 6)]
    assert "discarding the commit of step 2" in capsys.readouterr().err


def test_finished_commit_is_not_resumed_without_a_comparison(restart, capsys):
    script = "list(map(lambda weight: train(Samples(), weight), (0, 3)[skip:]))"
    assert restart(script, "a done") == [(0, 6)]
    assert "has finished, and hora cannot compare unseeded" in capsys.readouterr().err


def test_stream_with_other_attributes_is_an_error(restart):
    with pytest.raises(UsageError, match="the training data differ"):
        restart("train(Stream(1 + skip))", "a2")


@pytest.mark.parametrize(
    ("script", "failure", "expected"),
    [
        ("train(Stream(1))", "a2", [(2, 3)]),
        ("train(Samples(), seed=0)", "a done", [(2, 3)]),
        ("while not found: train(Samples(), seed=0)", "a2", [(2, 3)]),
        ("for name in 'ab'[skip:]: train(Stream(2), name=name)", "b2", [(2, 6)]),
        ("list(map(lambda n: train(Stream(ord(n) - 96), 0, n, 0), 'ab'))", "b2", [(0, 3), (2, 6)]),
    ],
    ids=["unseeded stream", "finished", "while loop", "after a skip", "after a repetition"],
)
def test_training_resumes_its_own_commit(restart, script, failure, expected):
    assert restart(script, failure) == expected


def starts_of(ends, own_step=None):
    """Returns where each restart starts after a commit of step 5. ``ends`` says how each fails."""
    starts = []
    for end in ("commit", *ends, "kill"):
        TrainingCall._results.clear()
        TrainingCall._settings.clear()
        position = Position({}, is_seeded=True, is_ambiguous=False)
        call = TrainingCall({}, position, torch.nn.Identity(), lambda: own_step)
        call.data = DataDigest(is_complete=True)
        call._fixed_interval = 5
        starts.append(5 if call.checkpoint else own_step if end != "commit" else 0)
        call.begin(step := starts[-1] or 0)
        if end == "commit":
            call.on_step_boundary(5, lambda path: (path / "model").write_text("weights"))
        elif end.startswith("step"):
            call.on_step_boundary(step + 1, None)
        call.abandon(ValueError() if end.endswith("raise") else KeyboardInterrupt())
    return starts[1:]


@pytest.mark.usefixtures("restart")
@pytest.mark.parametrize(
    ("own_step", "ends", "expected"),
    [
        (6, [], [6]),
        (6, ["raise"], [6, 5]),
        (5, ["step, kill", "step, kill"], [5, 5, 5]),
        (3, ["kill"], [5, 3]),
        (3, ["step, raise"], [5, 3]),
        (None, ["raise", "raise"], [5, None, 5]),
        (None, ["kill", "kill"], [5, 5, None]),
        (None, ["step, raise"], [5, 5]),
    ],
)
def test_script_decides_where_to_start_if_the_commit_is_older_or_fails(own_step, ends, expected):
    assert starts_of(ends, own_step) == expected


@pytest.mark.usefixtures("restart")
def test_commit_that_cannot_be_unpacked_gives_way_in_the_same_attempt(monkeypatch, capsys):
    monkeypatch.setattr(commit_store, "_write_files", lambda *_: Path("/dev/full").write_text("x"))
    assert starts_of([], 3) == [3]
    assert re.search("cannot unpack it.*No space.*checkpoint of step 3", capsys.readouterr().err)


@pytest.mark.usefixtures("restart")
def test_training_continues_without_a_usable_tmpdir(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    assert starts_of([], 3) == [3]
    assert "cannot commit step 5" in capsys.readouterr().err


class Holder:
    __slots__ = ("value",)

    def __init__(self, value):
        self.value = value


@pytest.mark.parametrize(
    "make",
    [
        lambda n: Holder({"files": [f"part-{n}"]}),
        lambda n: Holder(torch.full((5000,), n)),
        lambda n: Holder(numpy.full((50, 100), n)),
        lambda n: Holder(lambda: n),
        lambda n: Holder(functools.partial(range, n)),
        lambda n: Holder(item + n for item in range(3)),
        lambda n: Holder(iter([n])),
        lambda n: [[list(range(1000))] * 1000, Holder(n)],
    ],
)
def test_digest_depends_on_the_source_of_a_stream(make):
    assert attributes_digest(make(1)) == attributes_digest(make(1)) != attributes_digest(make(2))


def test_digest_reads_no_file_and_ignores_what_differs_between_processes():
    def digest(file):
        volatile = torch.nn.Linear(2, 2), numpy.random.default_rng(), {"_fs_cache": os.urandom(8)}
        return attributes_digest([file, *volatile])

    read_end, write_end = os.pipe()
    os.write(write_end, b"sample")
    os.close(write_end)
    with open(read_end) as file:
        assert digest(file) == digest(file)
        assert file.read() == "sample"


def test_attributes_that_a_library_class_assigns_are_found():
    class Worker(threading.Thread):
        def run(self):
            self.steps = 1

    names = library_attributes(Worker)
    assert {"start", "_target"} <= names
    assert "steps" not in names
