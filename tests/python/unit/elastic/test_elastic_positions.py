"""A data loader resumes from every commit with the samples and random numbers of one full run."""

from __future__ import annotations

import contextlib
import pickle
import warnings
from functools import partial
from unittest import mock

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torchdata")

from hora.torch.elastic.state import loader_passes, unfinished_passes  # noqa: E402
from torch.utils.data import DataLoader, Dataset, IterableDataset  # noqa: E402
from torchdata.stateful_dataloader import StatefulDataLoader  # noqa: E402
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital'", "ignore:.*use of fork")
DATA = range(4)
PERSISTENT = {"persistent_workers": True, "prefetch_factor": 1}
WORKER_WARNING = "cannot restore the random number generators of DataLoader workers"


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


class Augmented(Dataset):
    def __len__(self):
        return len(DATA)

    def __getitem__(self, index):
        return index + torch.rand(())


def sharded(kind=StatefulDataLoader, batch_size=2, **options):
    return kind(DATA, batch_size, sampler=StatefulDistributedSampler(DATA, 1, 0), **options)


def elastic(hvd, kind, dataset=DATA, num_workers=1, **options):
    sampler = hvd.elastic.ElasticSampler(DATA)
    return kind(dataset, 2, sampler=sampler, num_workers=num_workers, **options)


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


_loaders = []  # of all trainings since the last call of stop_workers


def stop_workers():
    """Stops the workers of all trainings. The garbage collector would wait 5 s for each."""
    while _loaders:
        _loaders.pop()._iterator = None


@pytest.fixture
def hvd(hvd):
    yield hvd
    stop_workers()


class FailureError(Exception):
    pass


class Training:
    """Two epochs that record each batch and a random number, and commit wherever they can."""

    def __init__(self, hvd, make_loader, *, breaks=False):
        torch.manual_seed(1)
        self.arguments = {"make_loader": make_loader, "breaks": breaks}
        self.loader = make_loader(hvd)
        _loaders.append(self.loader)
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
                    if self.arguments["breaks"]:
                        break
                    state.commit()
                state.epoch += 1
                if hasattr(self.sampler, "set_epoch"):
                    self.sampler.set_epoch(state.epoch)
                state.commit()
        return state.seen


def recover(hvd, training, *, is_replaced):
    """Returns the training of the same process in a new group, or that of a replacement."""
    training.state.restore()
    hvd.shutdown()
    hvd.init()
    if is_replaced:
        memory, training = training.state._snapshot, Training(hvd, **training.arguments)
        training.state._snapshot = memory
    else:
        training.state.on_reset()
    training.state.sync()
    return training


def assert_exact_after_repeated_failures(hvd, make_loader, **options):
    expected = Training(hvd, make_loader, **options).run()
    training = Training(hvd, make_loader, **options)
    training.state.sync()
    for batches in range(len(expected)):
        for is_replaced in (False, True):
            assert training.run(batches) == expected[:batches]
            training = recover(hvd, training, is_replaced=is_replaced)
    assert training.run() == expected


@pytest.mark.parametrize("kind", LOADERS)
def test_repeated_failures_do_not_change_samples_or_random_numbers(hvd, kind):
    assert_exact_after_repeated_failures(hvd, LOADERS[kind])


@pytest.mark.parametrize("kind", ["sharded", "subclass", "shuffled", "stream", "persistent"])
def test_pass_that_was_left_with_break_is_not_resumed(hvd, kind):
    assert_exact_after_repeated_failures(hvd, LOADERS[kind], breaks=True)


def test_commit_after_break_does_not_change_the_loader(hvd):
    results = []
    for is_in_state in (False, True):
        loader = sharded()
        state = hvd.elastic.TorchState(loader=loader if is_in_state else None)
        next(iter(loader))
        state.commit()
        results.append((loader.state_dict(), torch.cat(list(loader)).tolist()))
    assert results[0] == results[1]


def test_pass_that_was_left_for_a_joining_rank_is_resumed(hvd):
    """The state is saved after the exception has ended the loop."""
    loader = StatefulDataLoader(DATA)
    seen = []

    @hvd.elastic.run
    def train(state):
        for batch in loader:
            seen.append(batch.item())
            if len(seen) == 2:
                raise hvd.HostsUpdatedInterrupt

    train(hvd.elastic.TorchState(loader=loader))
    assert seen == list(DATA)


@pytest.mark.parametrize(
    ("kind", "options", "batches", "breaks", "is_replaced"),
    [
        (DataLoader, {"num_workers": 0}, 1, False, False),
        (DataLoader, {}, 1, False, True),
        (DataLoader, {}, 2, False, False),  # the commit is between two passes
        (DataLoader, PERSISTENT, 0, False, False),  # the workers start after the commit
        (DataLoader, PERSISTENT, 2, False, True),
        (StatefulDataLoader, {}, 1, False, False),
        (StatefulDataLoader, {}, 1, True, False),
        (StatefulDataLoader, {}, 2, False, True),
        (StatefulDataLoader, PERSISTENT, 0, False, False),
        (StatefulDataLoader, PERSISTENT, 2, False, False),
    ],
)
def test_recovery_warns_if_and_only_if_the_random_numbers_of_workers_change(
    hvd, kind, options, batches, breaks, is_replaced
):
    make_loader = partial(elastic, kind=kind, dataset=Augmented(), **options)
    expected = Training(hvd, make_loader, breaks=breaks).run()
    stop_workers()
    training = Training(hvd, make_loader, breaks=breaks)
    training.state.sync()
    training.run(batches)
    if is_replaced:
        stop_workers()  # they end with their process
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        is_exact = recover(hvd, training, is_replaced=is_replaced).run() == expected
    assert sum(WORKER_WARNING in str(item.message) for item in caught) == (0 if is_exact else 1)


def test_recovery_warns_of_workers_that_started_before_the_state(hvd):
    def make_started_loader(hvd):
        loader = elastic(hvd, DataLoader, persistent_workers=True)
        with mock.patch.object(loader_passes, "_loaders", {}):  # as without a TorchState
            next(iter(loader))
        return loader

    training = Training(hvd, make_started_loader)
    training.state.sync()
    with pytest.warns(UserWarning, match=WORKER_WARNING):
        recover(hvd, training, is_replaced=False)


def warnings_of_recovery(hvd, loader, batches, **objects):
    """Commits after some batches, or after the pass, and returns the warnings of a recovery."""
    state = hvd.elastic.TorchState(**objects)
    state.sync()
    for count, _ in enumerate(loader, 1):
        if count == batches:
            state.commit()
    if batches is None:
        state.commit()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        recover(hvd, mock.Mock(state=state), is_replaced=False)
    return [str(item.message) for item in caught]


@pytest.mark.parametrize("batches", [2, None])
def test_recovery_within_a_pass_warns_of_reading_ahead(hvd, batches):
    loader = hvd.DistributedDataLoader(Augmented(), read_ahead=2)
    messages = warnings_of_recovery(hvd, loader, batches, data=loader)
    assert ["read_ahead=0" in message for message in messages] == (
        [True] if batches is not None else []
    )


@pytest.mark.parametrize("batches", [2, len(DATA), None])
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_recovery_within_a_pass_warns_if_the_state_has_no_position(hvd, kind, batches):
    sampler = torch.utils.data.DistributedSampler(DATA, 1, 0)
    messages = warnings_of_recovery(hvd, kind(DATA, sampler=sampler), batches, sampler=sampler)
    expected = [True] if batches is not None else []
    assert ["position is not in the state" in message for message in messages] == expected


def test_recovery_finds_the_position_in_a_wrapped_sampler(hvd):
    sampler = hvd.elastic.ElasticSampler(DATA)
    wrapper = torch.utils.data.BatchSampler(sampler, 1, False)
    loader = DataLoader(torch.arange(4), batch_size=None, sampler=wrapper)
    assert warnings_of_recovery(hvd, loader, 2, sampler=sampler) == []


@pytest.mark.parametrize("commits_in_pass", [False, True])
@pytest.mark.parametrize("ending", ["keeps", "deletes", "does not commit"])
def test_commit_after_a_pass_warns_if_the_script_keeps_the_iterator(hvd, ending, commits_in_pass):
    loader = StatefulDataLoader(DATA)
    state = hvd.elastic.TorchState(loader=loader)
    with (
        mock.patch.object(unfinished_passes, "_known_call_sites", set()),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        for _ in range(3):
            iterator = iter(loader)
            for _ in range(2):
                next(iterator)
                if commits_in_pass:
                    state.commit()
            if ending == "deletes":
                del iterator
            if ending != "does not commit":
                state.commit()
    found = [item for item in caught if "saved the previous pass" in str(item.message)]
    assert [f"commit at {__file__}" in str(item.message) for item in found] == (
        [True] if ending == "keeps" else []
    )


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
    iterator = iter(loader)
    state.commit()
    del iterator
    state.restore()
    assert torch.equal(torch.cat(list(loader)), expected)


def test_commit_warns_if_workers_hide_the_position_of_a_stream(hvd):
    state = hvd.elastic.TorchState(stream=Stream())
    for _ in DataLoader(state.stream, len(DATA), num_workers=1):
        with pytest.warns(UserWarning, match="a DataLoader with workers reads 'stream'"):
            state.commit()


@pytest.mark.parametrize("part", ["sampler", "dataset"])
def test_position_inside_a_plain_loader_is_restored(hvd, part):
    sampler = hvd.elastic.ElasticSampler(range(1, 5), shuffle=False)
    loader = DataLoader(Stream()) if part == "dataset" else DataLoader(range(1, 5), sampler=sampler)
    state = hvd.elastic.TorchState(loader=loader)
    for batch in loader:
        sampler.record_batch(0, 1)
        if batch == 2:
            break
        state.commit()
    state.restore()
    assert getattr(state.loader, part) is getattr(loader, part)
    assert [batch.item() for batch in state.loader] == [2, 3, 4]


ITERATED_LOADERS = {
    "stream": LOADERS["DataLoader of a stream"],
    "StatefulDataLoader": LOADERS["sharded"],
    "DistributedDataLoader": lambda hvd: hvd.DistributedDataLoader(DATA),
    "persistent": LOADERS["persistent DataLoader"],
}


@pytest.mark.parametrize("make", ITERATED_LOADERS.values(), ids=ITERATED_LOADERS)
def test_only_an_iterator_from_before_the_recovery_warns(hvd, make, recwarn):
    def messages():
        return [str(item.message) for item in recwarn if "this iterator" in str(item.message)]

    loader = make(hvd)
    unrelated = iter(DataLoader([1]))
    old = iter(loader)
    state = hvd.elastic.TorchState(data=loader.sampler if loader.persistent_workers else loader)
    state.sync()
    next(old)
    state.restore()
    next(old)
    (message,) = messages()
    assert "data' has returned to a commit, but this iterator" in message
    next(unrelated)
    state.restore()
    assert list(loader)
    assert len(messages()) == 1


def test_keep_per_rank_rejects_an_unknown_name(hvd):
    with pytest.raises(hvd.UsageError, match=r"no attribute 'steps'\. .*arguments: .*step$"):
        hvd.elastic.TorchState(step=0).keep_per_rank("steps")
