"""Trains one state in three calls with ``keep_in``, and prints what each call has returned.

Usage: horarun -np N python stages.py DIRECTORY STEPS

Commit bc7f92bf has written "keep_in" with 2 ranks and 5 steps, so that the third call is
unfinished. Do not regenerate that directory with a later version.
"""

from __future__ import annotations

import sys

import hora.torch as hvd
import torch


@hvd.elastic.run
def train(state, end, *, name):
    print(f"{name} starts at step {state.step}")
    while state.step < end:
        if state.step == int(sys.argv[2]):
            sys.exit(0)
        state.optimizer.zero_grad()
        (-state.model.weight).sum().backward()
        state.optimizer.step()
        state.step += 1
        state.commit()
    return name, state.model.weight.detach().clone()


def main():
    hvd.init()
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
    state = hvd.elastic.TorchState(model, optimizer, step=0)
    state.keep_in(sys.argv[1], every=1)
    for phase, (name, end) in enumerate([("warmup", 2), ("main", 4), ("decay", 6)]):
        returned, weight = train(state, end, name=name)
        print(f"{phase}: {returned} gives {weight.item():g} and leaves {model.weight.item():g}")


if __name__ == "__main__":
    main()
