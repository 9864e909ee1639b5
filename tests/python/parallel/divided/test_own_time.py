"""The clock of a rank's own work.

The sleeps are the measured work. The bounds come from other clocks, so they hold on a busy machine.
"""

from __future__ import annotations

import threading
import time

import pytest
import torch
from hora import _core
from hora.diagnosis.report import own_report
from hora.torch.divided.balancing.own_time import OwnTime, lag_of

pytestmark = [pytest.mark.ranks(2), pytest.mark.once]
CPU = torch.device("cpu")
WORK_S = 0.03


def test_first_lap_has_no_result_and_later_ones_have_no_lag():
    clock = OwnTime()
    assert clock.lap(CPU) is None
    time.sleep(WORK_S)
    assert clock.lap(CPU) >= WORK_S
    assert lag_of(CPU) == 0


@pytest.mark.parametrize("kind", ["blocking", "handle", "training step"])
def test_lap_excludes_all_time_in_which_the_rank_is_blocked(hvd, kind):
    def blocked_s():
        report = own_report()
        return report["waiting_s"] + report["transferring_s"]

    def train():
        model(torch.ones(4)).sum().backward()
        optimizer.step()

    model = torch.nn.Linear(4, 4)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    communicate = {
        "blocking": lambda: hvd.allgather(torch.ones(1)),
        "handle": lambda: hvd.allreduce_async(torch.ones(1)).wait(),
        "training step": train,
    }[kind]
    communicate()
    clock = OwnTime()
    start = time.perf_counter()
    clock.lap(CPU)
    before_s = blocked_s()
    work_s = WORK_S * (4 if hvd.rank() == 0 else 1)
    time.sleep(work_s)
    communicate()
    waited_s = blocked_s() - before_s
    assert work_s <= clock.lap(CPU) <= time.perf_counter() - start - waited_s + 1e-3


def test_lap_ignores_the_waits_of_another_thread(hvd):
    thread = threading.Thread(target=hvd.barrier)
    clock = OwnTime()
    clock.lap(CPU)
    start = time.perf_counter()
    time.sleep(WORK_S * (hvd.rank() == 0))
    thread.start()
    thread.join()
    assert time.perf_counter() - start <= clock.lap(CPU)


def test_report_states_fixed_shares():
    _core.report_fixed_shares()
    assert own_report()["has_fixed_shares"] is True
