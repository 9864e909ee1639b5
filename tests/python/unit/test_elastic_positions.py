"""A data loader resumes from every commit with the samples and random numbers of one full run."""

from __future__ import annotations

import contextlib
import pickle

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torchdata")

from torch.utils.data import DataLoader, IterableDataset  # noqa: E402
from torchdata.stateful_dataloader import StatefulDataLoader  # noqa: E402
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital'", "ignore:.*use of fork")
DATA = range(4)


class Stream(IterableDataset):
    def __init__(self):
        self.position = 0

    def __iter__(self):
        while self.position < len(DATA):
            self.position += 1
            yield self.position
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class LazyStream(Stream):
    """Applies a loaded position in its next pass, as the streams of Hugging Face do."""

    loaded = None

    def __iter__(self):
        if self.loaded is not None:
            self.position, self.loaded = self.loaded, None
        return super().__iter__()

    def load_state_dict(self, state):
        self.loaded = state["position"]


class WrappingLoader(StatefulDataLoader):
    """Wraps its state, as the loader of torchtitan does."""

    def state_dict(self):
        return {"rank 0": pickle.dumps(super().state_dict())}

    def load_state_dict(self, state):
        super().load_state_dict(pickle.loads(state["rank 0"]))


def sharded(kind=StatefulDataLoader, batch_size=2, **options):
    return kind(DATA, batch_size, sampler=StatefulDistributedSampler(DATA, 1, 0), **options)


def elastic(hvd, kind, **options):
    return kind(DATA, 2, sampler=hvd.elastic.ElasticSampler(DATA), num_workers=1, **options)


LOADERS = {
    "sampler": lambda hvd: StatefulDistributedSampler(range(2), 1, 0),
    "lazy stream": lambda hvd: LazyStream(),
    "DataLoader of a stream": lambda hvd: DataLoader(Stream(), 2),
    "DataLoader of a sampler": lambda hvd: sharded(DataLoader),
    "sharded": lambda hvd: sharded(),
    "unbatched": lambda hvd: sharded(batch_size=None),
    "subclass": lambda hvd: sharded(WrappingLoader),
    "shuffled": lambda hvd: StatefulDataLoader(DATA, 2, shuffle=True),
    "generator": lambda hvd: StatefulDataLoader(DATA, 2, True, generator=torch.Generator()),
    "stream": lambda hvd: StatefulDataLoader(Stream(), 2),
    "workers": lambda hvd: sharded(num_workers=1),
    "persistent": lambda hvd: sharded(num_workers=1, persistent_workers=True),
    "ElasticSampler": lambda hvd: elastic(hvd, StatefulDataLoader),
    "persistent DataLoader": lambda hvd: elastic(hvd, DataLoader, persistent_workers=True),
}


@pytest.fixture
def hvd():
    import hora.torch as hvd

    hvd.init()
    yield hvd
    hvd.shutdown()


class FailureError(Exception):
    pass


class Training:
    """Two epochs that record each batch and a random number, and commit wherever they can."""

    def __init__(self, hvd, kind):
        torch.manual_seed(1)
        self.loader = LOADERS[kind](hvd)
        self.sampler = getattr(self.loader, "sampler", self.loader)
        candidates = self.loader, self.sampler, getattr(self.loader, "dataset", None)
        data = next(item for item in candidates if hasattr(item, "state_dict"))
        self.state = hvd.elastic.TorchState(data=data, epoch=0, seen=[])

    def run(self, batches=None):
        """Trains to the end, or fails in the step after ``batches`` batches."""
        state = self.state
        with contextlib.suppress(FailureError):
            while state.epoch < 2:
                for batch in self.loader:
                    value = torch.as_tensor(batch).tolist(), torch.rand(1).item()
                    if len(state.seen) == batches:
                        raise FailureError
                    state.seen.append(value)
                    if hasattr(self.sampler, "record_batch"):
                        self.sampler.record_batch(0, len(batch))
                    state.commit()
                state.epoch += 1
                if hasattr(self.sampler, "set_epoch"):
                    self.sampler.set_epoch(state.epoch)
                state.commit()
        return state.seen


def recover(hvd, training, kind, *, is_replaced):
    """Returns the training of the same process in a new group, or that of a replacement."""
    training.state.restore()
    hvd.shutdown()
    hvd.init()
    if is_replaced:
        memory, training = training.state._snapshot, Training(hvd, kind)
        training.state._snapshot = memory
    else:
        training.state.on_reset()
    training.state.sync()
    return training


@pytest.mark.parametrize("kind", LOADERS)
def test_repeated_failures_do_not_change_samples_or_random_numbers(hvd, kind):
    expected = Training(hvd, kind).run()
    training = Training(hvd, kind)
    training.state.sync()
    for batches in range(len(expected)):
        for is_replaced in (False, True):
            assert training.run(batches) == expected[:batches]
            training = recover(hvd, training, kind, is_replaced=is_replaced)
    assert training.run() == expected


def test_state_does_not_start_the_pass_of_a_loader(hvd):
    """Workers would prefetch the first epoch before the script has selected another."""
    results = []
    for is_in_state in (False, True):
        torch.manual_seed(1)
        loader = sharded(num_workers=1)
        if is_in_state:
            hvd.elastic.TorchState(loader=loader).sync()
        loader.sampler.set_epoch(3)
        results.append((torch.cat(list(loader)).tolist(), torch.rand(1).item()))
    assert results[0] == results[1]


def test_commit_before_the_first_batch_of_a_later_pass_resumes_that_pass(hvd):
    loader = sharded()
    state = hvd.elastic.TorchState(loader=loader)
    expected = torch.cat(list(loader))
    iter(loader)
    state.commit()
    state.restore()
    assert torch.equal(torch.cat(list(loader)), expected)


def test_commit_warns_if_workers_hide_the_position_of_a_stream(hvd):
    state = hvd.elastic.TorchState(stream=Stream())
    for _ in DataLoader(state.stream, len(DATA), num_workers=1):
        with pytest.warns(UserWarning, match="a DataLoader with workers reads 'stream'"):
            state.commit()


def test_keep_per_rank_rejects_an_unknown_name(hvd):
    with pytest.raises(hvd.UsageError, match=r"no attribute 'steps'\. .*arguments: .*step$"):
        hvd.elastic.TorchState(step=0).keep_per_rank("steps")
