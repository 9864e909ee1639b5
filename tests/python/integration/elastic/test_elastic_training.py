"""Elastic training with killed ranks is bit-identical to training without failures."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from fork_server import forked_python

pytest.importorskip("torch")

pytestmark = pytest.mark.cpu_bound

DEADLINE_S = 300

PREAMBLE = """
import os, signal, sys, time
import torch
import hora.torch as hvd
from torch import nn

me, folder = os.environ["RANK"], sys.argv[1]

def reach(step):
    moment = f"{folder}/{me}.{step}"
    if os.path.exists(moment):
        os.remove(moment)
        os.kill(os.getpid(), signal.SIGKILL)

def differing(first, second):
    return [name for name in first if not torch.equal(first[name], second[name])]
"""

# Two ranks train a model with each algorithm, first with kills and then without.
ALGORITHMS = f"""{PREAMBLE}
samples = torch.randn(64, 8, generator=torch.Generator().manual_seed(1))

def outer(parameters):
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)

def train():
    options = dict(
        gradients=dict(),
        topk=dict(compression=hvd.TopK(share=0.1, inside_hosts=True, min_numel=1)),
        adasum=dict(op=hvd.Adasum),
        power=dict(algorithm=hvd.PowerSGD(rank=1, min_rate=1)),
        local=dict(algorithm=hvd.LocalSGD(every=5, outer=outer)),
        gossip=dict(algorithm=hvd.Gossip()),
    )
    torch.manual_seed(1)
    models = {{name: nn.Linear(8, 3) for name in options}}
    optimizers = {{
        name: hvd.DistributedOptimizer(
            torch.optim.Adam(model.parameters()), model.named_parameters(), **options[name]
        )
        for name, model in models.items()
    }}
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers["gradients"], 3)
    sampler = hvd.elastic.ElasticSampler(samples, seed=2)
    state = hvd.elastic.TorchState(
        scheduler=scheduler, sampler=sampler, epoch=0, steps=[], **models,
        **{{f"{{name}} optimizer": optimizer for name, optimizer in optimizers.items()}},
    )

    @hvd.elastic.run
    def run(state):
        while state.epoch < 4:
            for batch in torch.utils.data.DataLoader(samples, 4, sampler=sampler):
                reach(len(state.steps))
                for name, model in models.items():
                    optimizers[name].zero_grad()
                    model(batch).square().sum().backward()
                    optimizers[name].step()
                sampler.record_batch(0, len(batch))
                state.steps = [*state.steps, len(batch)]
                state.commit()
            state.epoch += 1
            scheduler.step()
            sampler.set_epoch(state.epoch)
            state.commit()

    run(state)
    assert state.steps == [4] * 32, state.steps
    rate = torch.tensor(optimizers["gradients"].param_groups[0]["lr"])
    return {{name: model.weight.detach() for name, model in models.items()}} | {{"rate": rate}}

disturbed = train()
hvd.shutdown()
hvd.init()
os.write(1, f"differing: {{differing(disturbed, train())}}\\n".encode())
"""

# Two ranks train with Adam and are killed during a commit: before they copy their part of the state
# ("SharedSnapshot"), or between that and the rest ("Snapshot").
COMMITS = f"""{PREAMBLE}
from hora.torch.elastic.storage.shared_snapshot import SharedSnapshot
from hora.torch.elastic.storage.snapshot import Snapshot

def kill_before_write(owner):
    write = owner.write
    def changed(self, *args):
        reach(f"{{owner.__name__}}.{{steps[-1]}}")
        write(self, *args)
    owner.write = changed

def train():
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(8, 300), nn.Linear(300, 50))
    adam = torch.optim.Adam(model.parameters())
    optimizer = hvd.DistributedOptimizer(adam, model.named_parameters())
    head = nn.Linear(50, 30)
    sharded = torch.optim.Adam(head.parameters())
    sharded = hvd.DistributedOptimizer(sharded, algorithm=hvd.ShardedUpdate())
    state = hvd.elastic.TorchState(model, optimizer, head=head, sharded=sharded, step=0)

    @hvd.elastic.run
    def run(state):
        while state.step < 20:
            data = torch.Generator().manual_seed(100 * state.step + hvd.rank())
            optimizer.zero_grad()
            sharded.zero_grad()
            head(model(torch.randn(4, 8, generator=data))).square().sum().backward()
            optimizer.step()
            sharded.step()
            state.step += 1
            steps.append(state.step)
            state.commit()

    run(state)
    moments = {{f"{{index}}.{{name}}": value for index, one in adam.state_dict()["state"].items()
               for name, value in one.items()}}
    return model.state_dict() | head.state_dict() | moments

steps = [0]
kill_before_write(SharedSnapshot)
kill_before_write(Snapshot)
disturbed = train()
hvd.shutdown()
hvd.init()
os.write(1, f"differing: {{differing(disturbed, train())}}\\n".encode())
"""

# The group goes from four ranks to three, two and four. Then each rank repeats the training alone.
SHARDS = f"""{PREAMBLE}
from hora.torch.elastic.state import shards as module

# A replacement joins only after both kills.
while os.path.exists(f"{{folder}}/started.{{me}}") and not os.path.exists(f"{{folder}}/size.2"):
    time.sleep(0.01)
open(f"{{folder}}/started.{{me}}", "w").close()

samples = torch.randn(96, 8, generator=torch.Generator().manual_seed(1))

def train(ranks):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 3))
    optimizer = torch.optim.Adam(model.parameters())
    shards = hvd.elastic.Shards(model, samples, 4, batch_size=2)
    loader = torch.utils.data.DataLoader(samples, batch_sampler=shards)
    state = hvd.elastic.TorchState(model, optimizer, shards=shards, epoch=0, steps=0, sizes=[])

    def run(state):
        state.sizes = [*state.sizes, hvd.size()]
        open(f"{{folder}}/size.{{hvd.size()}}", "w").close()
        while state.epoch < 2:
            for batch in loader:
                reach(state.steps)
                while state.steps == 9 and hvd.size() < ranks:
                    time.sleep(0.01)
                    state.check_host_updates()
                model(batch).square().sum().backward()
                if shards.complete():
                    optimizer.step()
                    optimizer.zero_grad()
                    state.steps += 1
                    state.commit()
            state.epoch += 1
            shards.set_epoch(state.epoch)
            state.commit()

    hvd.elastic.run(run)(state) if ranks > 1 else run(state)
    assert state.steps == 24, state.steps
    return model.state_dict(), state.sizes

together, sizes = train(4)
module.size_and_rank = lambda: (1, 0)
hvd.elastic.TorchState.commit = lambda state: None
alone, _ = train(1)
os.write(1, f"{{sizes[:3]}} {{sizes[-1]}} differing: {{differing(together, alone)}}\\n".encode())
"""

# Rank 1 has one batch less in each epoch, after which the momenta differ. Each rank also trains a
# model of its own. All initial values depend on the rank.
UNEVEN = f"""{PREAMBLE}
def train():
    sets = [hvd.add_process_set([rank]) for rank in range(2)]
    own_set = sets[hvd.rank()]
    open(f"{{folder}}/ready.{{me}}", "w").close()
    while not os.path.exists(f"{{folder}}/ready.1"):  # a failure in the calls above would be fatal
        time.sleep(0.01)
    reach("start")
    torch.manual_seed(hvd.rank())
    shared, own = nn.Sequential(nn.Linear(8, 300), nn.Dropout(0.1)), nn.Linear(8, 1 + hvd.rank())
    optimizers = [
        hvd.DistributedOptimizer(torch.optim.Adam(shared.parameters())),
        hvd.DistributedOptimizer(torch.optim.Adam(own.parameters()), process_set=own_set),
    ]
    state = hvd.elastic.TorchState(shared=shared, own=own, optimizers=optimizers, epoch=0, batch=0)

    @hvd.elastic.run
    def run(state):
        while state.epoch < 3:
            while state.batch < 4 - hvd.rank():
                reach(f"{{state.epoch}}.{{state.batch}}")
                for model, optimizer in zip((shared, own), optimizers):
                    model(torch.randn(4, 8)).square().sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                state.batch += 1
                state.commit()
            hvd.join()
            hvd.broadcast_parameters(shared, 0)
            state.epoch, state.batch = state.epoch + 1, 0
            state.commit()

    run(state)
    return dict(shared=shared[0].weight, own=own.weight)

hvd.init()
disturbed = train()
hvd.shutdown()
hvd.init()
os.write(1, f"differing: {{differing(disturbed, train())}}\\n".encode())
"""

# The learning rate follows the number of ranks. Each run adds two steps to the checkpoint.
RESIZED = f"""{PREAMBLE}
hvd.init()
model = nn.Linear(1, 1, bias=False)
nn.init.zeros_(model.weight)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=hvd.size()))
state = hvd.elastic.TorchState(model, optimizer)
state.keep_in(f"{{folder}}/checkpoints", every=2)
state.register_reset_callbacks([lambda: optimizer.param_groups[0].update(lr=hvd.size())])

@hvd.elastic.run
def run(state):
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        state.commit()

run(state)
os.write(1, f"{{model.weight.item()}}\\n".encode())
"""

# The commits of an ObjectState do not survive its process. No later stage may start over either.
UNRECOVERABLE = f"""{PREAMBLE}
@hvd.elastic.run
def run(state):
    print("starts at", state.step, flush=True)
    state.step = 1
    state.commit()
    reach(1)

unused = hvd.elastic.TorchState()
for kind in (hvd.elastic.ObjectState, hvd.elastic.TorchState):
    try:
        run(kind(step=0))
    except hvd.UsageError as error:
        print(str(error).partition(",")[0])
"""


def run(folder, text: str, *options: str, killed: tuple[str, ...], has_spares=False) -> list[str]:
    """Runs the script and returns its output lines. ``killed`` holds "SLOT.STEP" kill points."""
    python = sys.executable if has_spares else forked_python()
    script = folder / "train.py"
    script.write_text(text)
    for point in killed:
        (folder / point).touch()
    result = subprocess.run(
        [python, "-m", "hora.launch", "--no-prefix", *options,
         sys.executable, str(script), str(folder)],
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        capture_output=True, text=True, timeout=DEADLINE_S, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    assert result.stderr.count("was killed by SIGKILL") == len(killed), result.stderr
    return result.stdout.splitlines()


def test_every_algorithm_is_unaffected_by_kills(tmp_path):
    """Includes killing rank 0, and killing all ranks at once."""
    killed = ("1.9", "0.14", "0.20", "1.20")
    found = run(tmp_path, ALGORITHMS, "-np", "2", "--min-np", "2", killed=killed)
    assert found == ["differing: []"] * 2


def test_training_is_unaffected_by_kills_during_commit(tmp_path):
    """Includes killing both ranks in the same commit."""
    killed = ("1.SharedSnapshot.4", "0.SharedSnapshot.15", "1.Snapshot.15")
    found = run(tmp_path, COMMITS, "-np", "2", "--min-np", "2", killed=killed, has_spares=True)
    assert found == ["differing: []"] * 2


def test_shards_give_same_result_for_any_group_size(tmp_path):
    found = run(tmp_path, SHARDS, "-np", "4", "--min-np", "1", killed=("3.4", "2.6"))
    assert found == ["[4, 3, 2] 4 differing: []"] * 4


def test_uneven_epochs_and_process_sets_are_unaffected_by_kills(tmp_path):
    """Kills rank 0 before the first sync, then while rank 1 has joined, then both ranks."""
    killed = ("0.start", "0.0.3", "0.2.1", "1.2.1")
    found = run(tmp_path, UNEVEN, "-np", "2", "--min-np", "2", killed=killed)
    assert found == ["differing: []"] * 2


def test_reset_callbacks_run_after_a_restart_with_another_size(tmp_path):
    found = [run(tmp_path, RESIZED, "-np", size, killed=()) for size in "121"]
    assert found == [["-2.0"], ["-6.0"] * 2, ["-8.0"]]


def test_job_does_not_start_over_if_all_commits_are_lost(tmp_path):
    found = run(tmp_path, UNRECOVERABLE, "-np", "1", "--min-np", "1", killed=("0.1",))
    assert found == ["starts at 0", *["cannot resume: the job has made commits"] * 2]
