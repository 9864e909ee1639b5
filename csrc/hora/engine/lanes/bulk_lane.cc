#include "hora/engine/lanes/bulk_lane.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include "hora/base/clock.h"

namespace hora {
namespace {

// The longest time for which a wait for the GPU delays the negotiation of later operations.
constexpr Duration kDeviceWaitSlice = std::chrono::microseconds(500);

// Sums over a group's tensors, so that the whole group takes one lane.
std::uint64_t BytesOf(const Response& response, int size) {
  const OpParams& params = response.params;
  std::uint64_t bytes = 0;
  for (std::size_t tensor = 0; tensor < params.tensor_count(); ++tensor) {
    const Shape& shape = params.shape_of(tensor);
    auto elements = static_cast<std::uint64_t>(shape.num_elements());
    if (TraitsOf(params.kind).rows == OpTraits::Rows::kPerTensor) {
      std::uint64_t rows = 0;
      for (std::size_t i = tensor; i < response.first_dims.size(); i += params.tensor_count()) {
        rows += static_cast<std::uint64_t>(response.first_dims[i]);
      }
      elements = rows * static_cast<std::uint64_t>(shape.elements_per_row()) /
                 static_cast<std::uint64_t>(size);
    }
    bytes += elements * SizeOf(params.dtype_of(tensor));
  }
  return bytes;
}

}  // namespace

bool WillBeBulk(const OpParams& params, std::uint64_t bytes, const Tuning& tuning) {
  if (!TraitsOf(params.kind).has_tensors) return false;
  if (IsOnDevice(params)) return true;
  if (params.priority != 0) return params.priority < 0;
  // The ranks have not agreed on the size of an operation with splits.
  return TraitsOf(params.kind).rows == OpTraits::Rows::kSplits || bytes > tuning.urgent_bytes;
}

bool IsBulk(const Response& response, int size, const Tuning& tuning) {
  if (!response.error.ok()) return false;
  return WillBeBulk(response.params, BytesOf(response, size), tuning);
}

bool BulkLane::needs_runner() const {
  if (running_.load()) return false;
  if (pending_.load() != 0 || is_transferring()) return true;
  return awaits_device() && (waiters_.load() != 0 || Now() >= next_device_poll_.load());
}

void BulkLane::Add(Work work) {
  const MutexLock lock(backlog_mutex_);
  backlog_.push_back(std::move(work));
  pending_.fetch_add(1);
}

std::optional<BulkLane::Work> BulkLane::Next() {
  const MutexLock lock(backlog_mutex_);
  if (backlog_.empty()) return std::nullopt;
  std::optional<Work> work = std::move(backlog_.front());
  backlog_.pop_front();
  return work;
}

Status BulkLane::Run(const std::function<bool()>& should_stop,
                     const std::function<void()>& notify) {
  // Recheck after unlocking: adding work wakes no thread while another thread runs the lane.
  while (needs_runner() && !should_stop()) {
    if (!running_mutex_.try_lock()) break;
    const MutexLock lock(running_mutex_, std::adopt_lock);
    running_.store(true);
    Status status;
    while (status.ok() && !should_stop()) {
      std::optional<Work> work = Next();
      if (!work && !is_transferring()) break;
      status = work ? Execute(*work) : CompleteOldest();
      is_transferring_.store(executor_->has_started_batches());
      awaits_device_.store(executor_->awaits_device());
      if (work) pending_.fetch_sub(1);
      if (status.ok() && !is_transferring()) EndTiming();
      if (status.ok() && awaits_device_.load()) status = CompleteFinished(Duration{});
      notify();
    }
    const bool waits = status.ok() && awaits_device_.load() && !should_stop();
    if (waits) {
      status = CompleteFinished(waiters_.load() != 0 ? kDeviceWaitSlice : Duration{});
      notify();
    }
    running_.store(false);
    if (!status.ok()) return status;
    if (waits && pending_.load() == 0) break;
  }
  // A waiter for the remaining work may have seen the lane busy and gone to sleep.
  if (needs_runner()) notify();
  return Status::Ok();
}

Status BulkLane::CompleteFinished(Duration wait) {
  Status status = executor_->CompleteFinished(Now() + wait);
  next_device_poll_.store(Now() + kUnawaitedPollInterval);
  awaits_device_.store(executor_->awaits_device());
  return status;
}

// New work ends the wait, so that its batches start at once.
Status BulkLane::CompleteOldest() {
  return executor_->CompleteOldest([this] { return pending_.load() != 0; });
}

void BulkLane::Drop(const Status& cause) {
  executor_->CancelStarted(cause);
  is_transferring_.store(false);
  awaits_device_.store(false);
  const MutexLock lock(backlog_mutex_);
  pending_.fetch_sub(backlog_.size());
  backlog_.clear();
}

Status BulkLane::Execute(Work& work) {
  if (work.tuning) executor_->Retune(*work.tuning);
  if (work.symmetric != nullptr) executor_->EnableSymmetricMemory(work.symmetric);
  if (work.agreed.empty()) return Status::Ok();
  // GPU operations are not timed, because the timer would measure only the time to enqueue them.
  const auto is_on_device = [](const ReadyOp& each) { return IsOnDevice(each->params); };
  const bool timed = timed_ && std::ranges::none_of(work.agreed, is_on_device);
  if (!timed) {
    open_timing_.reset();
    return executor_->Execute(work.agreed);
  }
  if (!open_timing_) open_timing_ = Timing{.began = Now()};
  const std::uint64_t before = executor_->moved_bytes();
  Status status = executor_->Execute(work.agreed);
  open_timing_->bytes += executor_->moved_bytes() - before;
  return status;
}

void BulkLane::EndTiming() {
  if (!open_timing_) return;
  open_timing_->ended = Now();
  const MutexLock lock(backlog_mutex_);
  timings_.push_back(*open_timing_);
  open_timing_.reset();
}

std::vector<BulkLane::Timing> BulkLane::TakeTimings() {
  const MutexLock lock(backlog_mutex_);
  return std::exchange(timings_, {});
}

}  // namespace hora
