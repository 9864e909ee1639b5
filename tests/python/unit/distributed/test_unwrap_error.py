"""An uncaught RuntimeError stands for the error of a future only if it quotes that error."""

from collections import deque

import pytest
from hora.errors import ErrorReason, PeerFailedError
from hora.membership import root_cause

pytestmark = pytest.mark.torch_version

torch = pytest.importorskip("torch")


@pytest.fixture
def dist_errors(monkeypatch):
    from hora.torch.distributed import dist_errors

    monkeypatch.setattr(root_cause, "_wrapped_errors", deque())
    return dist_errors


def fail_future(dist_errors, call, rank):
    """Fails a future as a process group does, and returns the error that PyTorch raises."""
    message = f"rank {rank} has exited [in all_reduce #{call}]"
    error = PeerFailedError(message, reason=ErrorReason.PEER_EXITED, ranks=[rank])
    promise = torch.futures.Future()
    future = promise.then(lambda done: done.value())
    root_cause.record_wrapped_error(dist_errors.add_dist_class(error))
    promise.set_exception(error)
    with pytest.raises(RuntimeError) as raised:
        future.wait()
    assert raised.type is RuntimeError
    return raised.value


def test_error_of_any_failed_future_is_unwrapped(dist_errors):
    wrapped = {rank: fail_future(dist_errors, 10 + rank, rank) for rank in (1, 2, 3)}
    for rank, error in wrapped.items():
        cause = root_cause.unwrap_error(error)
        assert isinstance(cause, PeerFailedError)
        assert (cause.reason, cause.ranks) == (ErrorReason.PEER_EXITED, (rank,))


def test_own_error_after_a_caught_failure_is_not_unwrapped(dist_errors):
    caught = fail_future(dist_errors, 1, rank=1)
    for own in (RuntimeError("the loss is NaN"), ValueError(str(caught))):
        assert root_cause.unwrap_error(own) is own


def test_elastic_job_recovers_if_a_handler_replaces_the_wrapped_error(dist_errors):
    own = RuntimeError("the step has failed")
    own.__context__ = fail_future(dist_errors, 1, rank=1)
    assert root_cause.find_rank_loss(own).ranks == (1,)
    assert root_cause.find_rank_loss(RuntimeError("the loss is NaN")) is None


def test_error_that_is_raised_from_a_wrapped_one_is_secondary(dist_errors):
    error = RuntimeError("the pipeline stage has failed")
    error.__cause__ = fail_future(dist_errors, 1, rank=2)
    failure = root_cause.classify_error(error, rank=0)
    assert (failure.is_secondary, failure.ranks) == (True, (2,))


def test_error_that_is_its_own_cause_is_classified():
    error = RuntimeError("the loss is NaN")
    error.__cause__ = error
    assert not root_cause.classify_error(error, rank=0).is_secondary
