"""A commit restores values with their exact types, or rejects them at once."""

from __future__ import annotations

import dataclasses
import enum
import random
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path
from typing import NamedTuple

import pytest
from hora.errors import HoraError, UsageError

torch = pytest.importorskip("torch")
np = pytest.importorskip("numpy")

from hora.data import DistributedDataLoader  # noqa: E402
from torch.nn.utils import prune  # noqa: E402


class Best(NamedTuple):
    step: int
    loss: float


class Phase(enum.IntEnum):
    WARMUP = 1


@dataclasses.dataclass
class Meter:
    total: float = 0.0


STORABLE = [
    np.float32(0.1), np.float64(0.1), np.int64(-3), np.bool_(True), np.str_("é"), np.zeros((0, 2)),
    np.arange(6, dtype=">i2").reshape(2, 3).T, np.zeros(2, dtype=[("a", "f4"), ("b", "u1", (2,))]),
    Best(1, 0.5), Phase.WARMUP, deque([1, (2,)], maxlen=4), OrderedDict(b=1, a=2), Counter("aab"),
    defaultdict(list, a=[1]), {(1, 2): "key", np.int8(1): None}, b"\0\xff", b"", 1 - 2j,
    Path("a/b"), torch.Size([2, 3]), torch.bfloat16, torch.device("cpu"), 2**80, -0.0,
    torch.eye(2).to_sparse(), [torch.nn.Parameter(torch.ones(1))], range(1, 9, 2),
]  # fmt: skip
PICKLED = [{1, 2}, Meter(2.0), defaultdict(Meter), np.array([None, 1])]


def describe(values):
    return [(type(value), repr(value)) for value in values]


def test_restore_preserves_types(hvd):
    state = hvd.elastic.TorchState(values=None)
    state.values = [*STORABLE, *PICKLED]
    state.commit()
    state.values = None
    state.restore()
    assert describe(state.values) == describe([*STORABLE, *PICKLED])


def test_checkpoint_preserves_types(hvd, tmp_path):
    def train(state):
        state.values = state.values or STORABLE
        state.commit()

    for _ in range(2):
        state = hvd.elastic.TorchState(values=None)
        state.keep_in(tmp_path, every=1)
        hvd.elastic.run(train)(state)
    assert state.values is not STORABLE
    assert describe(state.values) == describe(STORABLE)


def test_stored_value_loads_after_its_class_has_moved(hvd):
    from hora.torch.elastic.state.value_encoding import ValueEncoding

    encoding = ValueEncoding({}, "", set())
    stored = encoding.encode(hvd.Sum, "op") | {"parts": ["hora.ops:ReduceOp", int(hvd.Sum)]}
    assert encoding.decode(stored) is hvd.Sum


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


class WriteOnly(torch.nn.Module):
    def get_extra_state(self):
        return 1


@pytest.mark.parametrize("value", [threading.Lock(), Unloadable()], ids=["lock", "unloadable"])
def test_commit_rejects_a_value_that_cannot_be_restored(hvd, value):
    state = hvd.elastic.TorchState(items={})
    state.items["x"] = value
    with pytest.raises(UsageError, match=r"\['items'\]\['x'\] is of type .* cannot be restored"):
        state.commit()


def test_extra_state_without_a_setter_is_rejected(hvd):
    with pytest.raises(UsageError, match="WriteOnly has get_extra_state but no set_extra_state"):
        hvd.elastic.TorchState(WriteOnly())


def test_no_pickle_is_honored(hvd, monkeypatch):
    monkeypatch.setenv("HORA_NO_PICKLE", "1")
    with pytest.raises(UsageError, match="of type Meter, which needs pickle: HORA_NO_PICKLE"):
        hvd.elastic.TorchState(meter=Meter())


def test_objects_that_the_script_refers_to_are_restored_in_place(hvd):
    models = [torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)]
    meter = Meter()
    history = []
    center = np.zeros(2)
    scale = torch.nn.Parameter(torch.ones(1))
    generators = torch.Generator(), random.Random(1), np.random.RandomState(1)
    state = hvd.elastic.TorchState(
        models=models, meter=meter, history=history, center=center, scale=scale, rngs=generators
    )
    second = models[1]

    def step():
        meter.total += torch.rand(1, generator=generators[0]).item()
        history.append(generators[1].random())
        center[0] += generators[2].rand()
        scale.data += 1
        second.bias.data += 1
        return meter.total, list(history), center[0], scale.item(), second.bias.item()

    step()
    state.commit()
    expected = step()
    state.restore()
    assert step() == expected
    assert state.models[1] is second


def test_commit_between_step_and_update_of_a_scaler(hvd):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    state = hvd.elastic.TorchState(model, optimizer, scaler=scaler)
    scaler.scale(model(torch.tensor([float("inf")])).sum()).backward()
    scaler.step(optimizer)
    state.commit()
    for _ in range(2):
        scaler.update()
        assert scaler.get_scale() == 2.0  # the overflow was recorded
        state.restore()


def test_optimizer_state_keeps_the_memory_format_of_its_parameter(hvd):
    model = torch.nn.Conv2d(2, 2, 2).to(memory_format=torch.channels_last)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(1, 2, 3, 3)).sum().backward()
    optimizer.step()
    hvd.elastic.TorchState(model, optimizer).restore()
    assert optimizer.state[model.weight]["exp_avg"].stride() == model.weight.stride()


@pytest.mark.parametrize("kind", ["ObjectState", "TorchState"])
def test_failed_first_sync_keeps_what_the_script_has_loaded(hvd, monkeypatch, kind):
    state = getattr(hvd.elastic, kind)(step=0)
    state.step = 40
    broadcast = state._broadcast_from
    errors = [HoraError("gone")]

    def fail_once(root):
        if errors:
            raise errors.pop()
        broadcast(root)

    monkeypatch.setattr(state, "_broadcast_from", fail_once)
    assert hvd.elastic.run(lambda state: state.step)(state) == 40


def test_interrupt_without_a_commit_keeps_the_progress(hvd):
    seen = []

    @hvd.elastic.run
    def train(state):
        seen.append(state.step)
        state.step += 1
        if len(seen) < 3:
            raise hvd.HostsUpdatedInterrupt

    train(hvd.elastic.TorchState(step=0))
    assert seen == [0, 1, 2]


@pytest.mark.filterwarnings("error")
def test_commit_warns_once_if_a_module_gains_a_parameter(hvd, tmp_path):
    model = torch.nn.Sequential(torch.nn.Linear(1, 1))
    state = hvd.elastic.TorchState(model)
    state.keep_in(tmp_path)
    state.sync()
    prune.identity(model[0], "weight")  # a new process can repeat this
    state.commit()
    model.append(torch.nn.Linear(1, 1, bias=False))
    with pytest.warns(UserWarning, match=r"'model' has gained 1\.weight during") as caught:
        state.commit()
    assert caught[0].filename == __file__
    state.commit()


@pytest.mark.filterwarnings("ignore:.*this pass is empty")  # after a commit in the last step
@pytest.mark.parametrize("has_generator", [False, True])
@pytest.mark.parametrize("failure", [0, 1, 3, 4])
def test_resumed_loader_does_not_shift_the_random_numbers(hvd, has_generator, failure):
    """An epoch has three steps, and the step with the index ``failure`` fails once."""

    def train(failures):
        torch.manual_seed(0)
        generator = torch.Generator() if has_generator else None
        loader = DistributedDataLoader(range(5), batch_size=2, generator=generator)
        state = hvd.elastic.TorchState(loader=loader, generator=generator, drawn=[], epoch=0)

        @hvd.elastic.run
        def run(state):
            while state.epoch < 2:
                for batch in loader:
                    number = torch.rand(1, generator=generator).item()
                    if failures == [len(state.drawn)]:
                        raise HoraError(failures.pop())
                    state.drawn.append((batch.tolist(), number))
                    state.commit()
                state.epoch += 1

        run(state)
        assert not failures
        return state.drawn

    assert train([failure]) == train([])
