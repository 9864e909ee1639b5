"""A script with the least trainer that ``hora.recovery`` can serve. It trains one model per fold.

Usage: stage_training.py ACTION ...

Attempt n follows the nth ACTION, a list of words: "kill=FOLD:STEP" kills rank 1 after that step,
"host=FOLD:STEP" kills the agent of rank 0, and "torn=FOLD:STEP" kills rank 1 just before it
stores that commit. "skip" omits fold 0, "rate" doubles the rate, and "full" makes saving fail.
"random" adds an unseeded bias, and "loaded" adds another constant in each attempt.
The variable SLOPE multiplies the rate, which hora cannot see.
"""

import os
import signal
import sys

import torch
import torch.distributed as dist
from hora.recovery import commit_store
from hora.recovery.fingerprints import data_digest
from hora.recovery.script_position import position_of
from hora.recovery.training_call import TrainingCall

STEPS = 4
ATTEMPT = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
RANK = int(os.environ["RANK"])
WORDS = [*sys.argv[1:], "", ""][ATTEMPT].split()


def kill(pid):
    os.kill(pid, signal.SIGKILL)
    signal.pause()


def train(fold):
    model = torch.nn.Linear(1, 1, bias="random" in WORDS)
    model.weight.data.zero_()
    model.register_buffer("constant", torch.tensor(ATTEMPT * ("loaded" in WORDS)))
    data = [float(fold + 1)] * 3
    rate = 2 if "rate" in WORDS else 1
    start = 0
    call = TrainingCall({"rate": str(rate)}, position_of(None), model)
    call.data = data_digest([data])
    if call.checkpoint:
        start, weight = torch.load(call.checkpoint / "model")  # only rank 0 has written it
        model.weight.data.fill_(weight)
        assert (call.checkpoint / f"ranks/{1 - RANK}").read_text() == "x" * (1 - RANK) * start
    call.begin(start)
    for step in range(start, STEPS):

        def save(directory, step=step):
            if "full" in WORDS and RANK == 1:
                raise OSError("No space left on device")
            if RANK == 0:
                torch.save((step, model.weight.item()), directory / "model")
            (directory / "ranks").mkdir(exist_ok=True)
            (directory / f"ranks/{RANK}").write_text("x" * RANK * step)

        if f"torn={fold}:{step}" in WORDS and RANK == 1:
            commit_store._write_record = lambda *_: kill(os.getpid())
        call.on_step_boundary(step, save)
        dist.barrier()
        model.weight.data += rate * data[0] * int(os.environ.get("SLOPE", "1"))
        if f"kill={fold}:{step + 1}" in WORDS and RANK == 1:
            kill(os.getpid())
        if f"host={fold}:{step + 1}" in WORDS and RANK == 0:
            kill(os.getppid())
        dist.barrier()
    call.finish(model)
    if RANK == 0:
        print(f"attempt {ATTEMPT} fold {fold} from {start} weight {model.weight.item():g}")


dist.init_process_group("hora")
for each in range("skip" in WORDS, 2):
    train(each)
dist.destroy_process_group()
