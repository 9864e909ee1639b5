"""A training script for one process, which runs unchanged or converted.

The conversion is "data_parallel", as in the README, or "wrap_loader". None leaves it unchanged.

As a program, it runs an elastic job with wrap_loader that loses rank 0 and later gains a rank.
Usage: converted_script.py FOLDER
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import hora.torch as hvd
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 4
STEPS_PER_EPOCH = 5  # the last batch has two samples


class Script:
    """The objects of the script. No number of ranks above 1 divides its batches."""

    def __init__(self, conversion, device="cpu"):
        torch.manual_seed(0)
        inputs = torch.randn(30, 4, dtype=torch.double)
        self.loader = DataLoader(TensorDataset(inputs, inputs.argmax(1)), 7, shuffle=True)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
        self.model.to(device, torch.double)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.05)
        self.device = device
        if conversion:
            self.optimizer = hvd.wrap_optimizer(self.optimizer, self.model)
        if conversion == "data_parallel":
            self.model = hvd.data_parallel(self.model)
        elif conversion == "wrap_loader":
            self.loader = hvd.wrap_loader(self.loader, self.optimizer)

    def step(self, inputs, labels):
        self.optimizer.zero_grad()
        scores = self.model(inputs.to(self.device))
        nn.functional.cross_entropy(scores, labels.to(self.device)).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.optimizer.step()

    def stateful(self):
        return {"model": self.model, "optimizer": self.optimizer, "loader": self.loader}

    def weights(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).tolist()


def train(conversion, device="cpu", path=None, last_step=None):
    """Returns the last weights. The script resumes from ``path``, or saves it at ``last_step``."""
    script = Script(conversion, device)
    epoch = step = 0
    if path and not last_step:
        saved = torch.load(path, map_location="cpu", weights_only=True)
        for name, each in script.stateful().items():
            each.load_state_dict(saved[name])
        epoch, step = saved["epoch"], saved["step"]
        if hvd.rank() == 0:
            torch.set_rng_state(saved["random"])
    while epoch < EPOCHS:
        for batch in script.loader:
            script.step(*batch)
            step += 1
            if step == last_step:
                states = {name: each.state_dict() for name, each in script.stateful().items()}
                progress = {"epoch": epoch, "step": step, "random": torch.get_rng_state()}
                hvd.save_on_primary(states | progress, path)
                return script.weights()
        epoch += 1
    return script.weights()


@hvd.elastic.run
def train_elastically(state, script, folder):
    """The replacement of rank 0 starts only after the two survivors have finished an epoch."""
    while state.epoch < EPOCHS:
        for batch in script.loader:
            if (hvd.rank(), state.step) == (0, 2) and not (folder / "died").exists():
                (folder / "died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            script.step(*batch)
            state.step += 1
            state.sizes.append(hvd.size())
            state.commit()
            if state.step == 2 * STEPS_PER_EPOCH + 1:
                (folder / "may join").touch()
                while hvd.size() < 3:
                    state.check_host_updates()
        state.epoch += 1
        state.commit()


def main(folder):
    from support.jobs.waiting import wait_until

    expected = train(None)
    generator = torch.get_rng_state()
    if (folder / "died").exists():
        wait_until((folder / "may join").exists, "the survivors' second epoch", 60)
    hvd.init()
    script = Script("wrap_loader")
    state = hvd.elastic.TorchState(**script.stateful(), epoch=0, step=0, sizes=[])
    train_elastically(state, script, folder)
    torch.testing.assert_close(script.weights(), expected, rtol=0, atol=1e-7)
    assert torch.equal(torch.get_rng_state(), generator), "the generator is not the original's"
    print(f"the weights are the original's, with the sizes {''.join(map(str, state.sizes))}")


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2]))
    main(Path(sys.argv[1]))
