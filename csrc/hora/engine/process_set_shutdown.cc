// The failure and shutdown paths of ProcessSet.
#include <algorithm>

#include "hora/base/cancellation.h"
#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/mutex.h"
#include "hora/base/rank_loss.h"
#include "hora/engine/process_set.h"
#include "hora/engine/stall_log.h"
#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

// The polling interval for conditions that wake no thread.
constexpr Duration kShutdownPollInterval = std::chrono::milliseconds(10);
// The time that threads get to leave the lanes after an abort.
constexpr Duration kLaneExitTimeout = std::chrono::seconds(5);

}  // namespace

// Aborts the set on all ranks and unblocks every waiter.
void ProcessSet::Fail(const Status& cause) {
  if (!is_running()) return;
  // The first abort wins.
  board_->Abort(global_rank(), InProcessSet(options_.id, calls_.Describe(cause)));
  State expected = State::kRunning;
  // A thread that sees the new state reads the cause from the board.
  if (!state_.compare_exchange_strong(expected, State::kFailing)) return;
  loop_.CancelTick();
  if (options_.network != nullptr) options_.network->Abort();
  bulk_.device().Abort(cause);  // its stream would wait for the failed rank
}

// Fails the pending handles once no lane uses their memory; an abort makes threads leave the lanes
// soon. Every thread calls this function after leaving a lane.
void ProcessSet::CloseIfFailed() {
  if (state_.load() != State::kFailing || !loop_.mutex().try_lock()) return;
  const MutexLock progress(loop_.mutex(), std::adopt_lock);
  if (!bulk_.mutex().try_lock()) return;
  const MutexLock bulk(bulk_.mutex(), std::adopt_lock);
  if (state_.load() != State::kFailing) return;
  const Status cause = board_->abort_status();
  const auto before_timeout = StallCallbacks::Instance().before_timeout.load();
  if (cause.code() == StatusCode::kStalled && before_timeout != nullptr) before_timeout(*this);
  p2p_.Fail(cause);
  FailCollectives(cause);
  Log(LogLevel::kDebug, global_rank(),
      fmt::format("process set {} failed: {}", options_.id, cause.message()));
  // PyTorch's backend names no rank, and may wait until its timeout or end the process.
  if (!peer_loss().ok() && !labels().torch_nccl_route.empty()) {
    Log(LogLevel::kWarning, global_rank(),
        fmt::format("{}. The operations of PyTorch's NCCL backend that need {} cannot complete",
                    cause.message(), RanksText(cause.ranks())));
  }
  state_.store(State::kFailed);
  WakeWaiters();
  if (options_.config.group.is_torch_group && cause.code() == StatusCode::kStalled) {
    if (const auto callback = StallCallbacks::Instance().on_group_timeout.load()) callback();
  }
  if (options_.on_failure) options_.on_failure(cause);
}

Status ProcessSet::peer_loss() const {
  const Status cause = status();
  const bool is_failure = cause.code() == StatusCode::kPeerFailed;
  return is_failure && IsLossOfOtherRanks(cause, global_rank()) ? cause : Status::Ok();
}

// Part of a failed operation may already be enqueued on the device, so each handle gets an event.
void ProcessSet::FailCollectives(const Status& cause) {
  bulk_.Drop(cause);
  loop_.call_path().Drop();
  const EventPool::Lease event = bulk_.device().MarkPending();
  for (const auto& handle : queue_.Close(cause)) handle->Complete(cause, {.on_device = event});
}

// The root of a broadcast may also exit before this rank has made the call.
bool ProcessSet::ReceiveAfterFailure(const TensorEntry& entry) {
  if (!IsLossOfOtherRanks(status(), global_rank())) return false;
  const MutexLock lock(loop_.mutex());
  if (state_.load() != State::kFailed || !loop_.call_path().ReceiveAfterFailure(entry))
    return false;
  options_.observer->OnComplete({options_.id, entry.request.params.kind, entry.request.name}, {});
  entry.handle->Complete(Status::Ok());
  return true;
}

void ProcessSet::FailTransfersWith(int peer, const Status& cause) {
  p2p_.FailPeer(peer, cause);
  WakeWaiters();
}

void ProcessSet::FailTransfers(const Status& cause) {
  p2p_.Close(cause);
  WakeWaiters();
}

void ProcessSet::Abort(int origin, const Status& cause) {
  board_->Abort(origin, cause);
  if (options_.network != nullptr) options_.network->Abort();
  bulk_.device().Abort(cause);
  Start();
  bell().Wake();
}

Status ProcessSet::WaitUntilIdle(TimePoint deadline) {
  if (board_->aborted() || !IsBusy()) return Status::Ok();
  FinishWork(deadline);
  if (board_->aborted()) return board_->abort_status();
  return IsBusy() ? Status(StatusCode::kTimeout, "") : Status::Ok();
}

bool ProcessSet::WaitForDevice(TimePoint deadline) {
  DeviceLane& device = bulk_.device();
  while (device.is_busy() && !board_->aborted()) {
    if (Now() >= deadline) return false;
    device.AwaitLastMark(std::min(deadline, Now() + kShutdownPollInterval));
    if (Status status = device.Check(); !status.ok()) Fail(status);
  }
  if (board_->aborted()) {
    device.Abort(board_->abort_status());  // the aborting thread may not have come that far
    CloseIfFailed();
  }
  return true;
}

void ProcessSet::WaitForReturnedCalls(TimePoint deadline) {
  while (queue_.unconfirmed() != 0 && has_open_handles() && Now() < deadline &&
         CheckCancelled().ok()) {
    FinishWork(Now() + kShutdownPollInterval);
  }
}

Status ProcessSet::Leave(Duration timeout) {
  if (state_.load() == State::kLeft) return Status::Ok();
  if (Status status = LeaveGroup(timeout); !status.ok()) return status;
  state_.store(State::kLeft);
  handoffs_.Join();
  if (options_.network != nullptr) options_.network->OnFirstMessage(nullptr);
  MutexLock lock(start_mutex_);
  const std::jthread stopped = std::move(background_);
  lock.unlock();  // the thread may call Start before it stops
  return Status::Ok();
}

Status ProcessSet::LeaveGroup(Duration timeout) {
  WaitForReturnedCalls(TimePoint::max());  // they end at the group's timeout at the latest
  FinishWork(Now() + timeout);
  const auto next_check = [] { return NextCancellationCheck(TimePoint::max()); };
  // A transfer that FinishWork has begun may take longer than the timeout.
  while (handoffs_.Await(this, next_check()) != WakeReason::kWoken && CheckCancelled().ok())
    continue;
  // Peers have been told that the operations on the GPU succeeded.
  while (!WaitForDevice(next_check()) && CheckCancelled().ok()) continue;
  if (state_.load() == State::kLeft) return Status::Ok();  // a signal handler has called Leave
  const Status cause = InProcessSet(
      options_.id, Error(StatusCode::kShutDown, "rank {} has {} with {} pending operation(s)",
                         global_rank(), options_.id == 0 ? "shut down" : "left", queue_.pending()));
  if (IsBusy()) {
    const Status loss = cause.WithReason(ErrorReason::kPeerExited, RankSet::Of(global_rank()));
    Abort(global_rank(), options_.resources.JobFailureOr(loss));
  }
  // The abort releases the threads that hold these locks, unless they are stuck in CUDA or NCCL.
  const TimePoint deadline = Now() + kLaneExitTimeout;
  if (!LockBefore(loop_.mutex(), deadline)) return ReportStuckThread(cause);
  const MutexLock progress(loop_.mutex(), std::adopt_lock);
  if (!LockBefore(bulk_.mutex(), deadline)) return ReportStuckThread(cause);
  const MutexLock bulk(bulk_.mutex(), std::adopt_lock);
  if (is_running() && !board_->aborted()) loop_.SendShutdown(kShutdownTimeout);
  p2p_.Close(cause);
  FailCollectives(cause);
  state_.store(State::kLeaving);
  bulk_.CloseDevice();
  return Status::Ok();
}

bool ProcessSet::LockBefore(Mutex& mutex, TimePoint deadline) {
  while (!SpinUntil(wait_policy_, [&] { return mutex.try_lock(); })) {
    if (Now() >= deadline) return false;
    bell().SleepUnless([] { return false; }, Sleep::kWaiting, Now() + kShutdownPollInterval);
  }
  return true;
}

bool ProcessSet::IsBusy() const {
  return queue_.pending() != 0 || p2p_.is_sending() || !bulk_.idle() || bulk_.device().is_busy();
}

// Finishes this rank's submissions, which peers may already be executing.
void ProcessSet::FinishWork(TimePoint deadline) {
  for (TimePoint now = Now(); HasWorkToFinish() && now < deadline; now = Now()) {
    const TimePoint until = NextCancellationCheck(deadline);
    handoffs_.Run(this, until, now, [this, until] { return WorkUntilIdle(until); });
    if (!CheckCancelled().ok()) return;
  }
}

WakeReason ProcessSet::WorkUntilIdle(TimePoint deadline) {
  const auto can_proceed = [&] {
    return !HasWorkToFinish() || (HasWork() && !progressing_.load()) || NeedsBulkRunner();
  };
  while (HasWorkToFinish() && Now() < deadline) {
    if (Status status = bulk_.device().Check(); !status.ok()) Fail(status);
    if (SpinUntil(wait_policy_, can_proceed)) {
      if (!HasWork() || !TryProgress()) YieldCore();
      RunBulk([] { return false; });
      CloseIfFailed();
    } else {
      bell().SleepUnless(can_proceed, Sleep::kWaiting,
                         std::min(deadline, Now() + kShutdownPollInterval));
    }
  }
  return HasWorkToFinish() ? WakeReason::kDeadline : WakeReason::kWoken;
}

// Shutdown cannot continue, because it would free memory that the stuck thread uses.
Status ProcessSet::ReportStuckThread(const Status& cause) {
  Fail(cause);
  queue_.RejectNew(cause);
  const Status stuck = InProcessSet(
      options_.id,
      Error(StatusCode::kStalled,
            "rank {} cannot shut down: {} s after the abort, a thread is still blocked in the GPU "
            "driver, NCCL or an allocator. The memory that it uses is not freed",
            global_rank(), Seconds(kLaneExitTimeout)));
  Log(LogLevel::kError, global_rank(), stuck.message());
  return stuck;
}

}  // namespace hora
