"""The start of the scripts of test_trainer_identity.py, which append their trainings.

Each of 3 steps adds a sample to the weight. ``found`` gets the first step and the final weight.
The test defines ``found`` and ``failure``, and a script defines ``SAMPLE``.
"""

import torch
from hora.recovery.fingerprints import data_digest
from hora.recovery.script_position import position_of
from hora.recovery.training_call import TrainingCall


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, value=None):
        self.value = value

    def __iter__(self):
        return iter([self.value or SAMPLE] * 3)  # noqa: F821


class Samples(list):  # a map-style dataset
    def __init__(self):
        super().__init__([1] * 3)
        self.hora_fingerprint = "ones"  # saves the worker that would read the samples


def reach(point):
    if point == failure:  # noqa: F821
        raise KeyboardInterrupt


def train(data, weight=0.0, name="a", seed=None):
    torch.seed() if seed is None else torch.manual_seed(seed)
    model = torch.nn.Linear(1, 1)  # with a random bias
    model.weight.data.fill_(weight)
    call = TrainingCall({}, position_of(None), model)
    start = 0
    call.data = data_digest([data])
    if call.checkpoint:
        start, model.weight.data = torch.load(call.checkpoint / "model")
    call.begin(start)
    for step, sample in list(enumerate(data))[start:]:
        call.on_step_boundary(
            step, lambda path, step=step: torch.save((step, model.weight), path / "model")
        )
        reach(f"{name}{step}")
        model.weight.data += sample
    call.finish(model)
    found.append((start, model.weight.item()))  # noqa: F821
    reach(f"{name} done")
