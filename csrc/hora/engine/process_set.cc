#include "hora/engine/process_set.h"

#include <algorithm>
#include <exception>
#include <functional>
#include <span>
#include <string>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/service_thread.h"
#include "hora/engine/bounded_shutdown.h"
#include "hora/engine/lanes/validate_submission.h"
#include "hora/engine/process_set_factory.h"
#include "hora/negotiation/error_format.h"
#include "hora/net/transport/thread_polling.h"
#include "hora/shm/core_spreading.h"

namespace hora {
namespace {

constexpr Duration kMaxSleep = std::chrono::minutes(1);
// Asynchronous submissions do not wake the background thread one by one. They accumulate for
// `time`, or until they reach `bytes` or a thread waits. The delay is longer without spare cores,
// because starting early would then take a core from a rank that is computing.
struct BatchingDelay {
  std::size_t bytes;
  Duration time;
};
constexpr BatchingDelay BatchingDelayFor(bool spare_cores, const Transport* transport) {
  if (spare_cores) return {256u << 10, std::chrono::microseconds(500)};
  return {transport == nullptr ? 32u << 20 : kNetworkBatchBytes, std::chrono::milliseconds(5)};
}

// The polling interval for conditions that wake no thread.
constexpr Duration kPollInterval = std::chrono::milliseconds(10);

WaitPolicy PolicyOf(const ProcessSetOptions& options) {
  WaitPolicy policy = WaitPolicy::For(options.resources.ranks_sharing_cores, UsableCores());
  if (options.network != nullptr) policy.yield_for = WaitPolicy::kLongYield;
  policy.awaits_network = options.network != nullptr && options.network->transport() != nullptr;
  return policy;
}

}  // namespace

ProcessSet::ProcessSet(ProcessSetOptions options)
    : options_(std::move(options)),
      size_(options_.layout.size()),
      local_(options_.layout.local_of(options_.rank)),
      board_(options_.board),
      has_spare_cores_(UsableCores() > options_.resources.ranks_sharing_cores),
      wait_policy_(PolicyOf(options_)),
      transport_(options_.network == nullptr ? nullptr : options_.network->transport()),
      account_(options_.rank, size_),
      loop_(options_, wait_policy_, error_feedback_,
            {queue_, account_, calls_, bulk_, p2p_, [this] { return labels(); }}),
      bulk_(MakeExecutor(options_, Lane::kBulk, wait_policy_, queue_, error_feedback_,
                         {.requested = [this] { return HasWork() || urgent_waiters_ != 0; },
                          .yield = [this] { return YieldToUrgent(); }}),
            /*timed=*/options_.autotune != nullptr),
      p2p_(options_, account_) {
  if (options_.on_lazy_start && options_.network != nullptr) {
    options_.network->OnFirstMessage([this] { Start(); });
  }
  if (!options_.on_lazy_start || HasWork()) Start();
}

void ProcessSet::StartOnce() {
  {
    const MutexLock lock(start_mutex_);
    if (is_started_.load() || state_.load() == State::kLeft) return;
    background_ = StartServiceThread(
        "hora-progress", [this](std::stop_token stop) { RunInBackground(std::move(stop)); });
    is_started_.store(true);
  }
  if (options_.network != nullptr) options_.network->Start();
  if (options_.on_lazy_start) options_.on_lazy_start();
}

std::shared_ptr<ProcessSet> ProcessSet::Make(ProcessSetOptions options) {
  return {new ProcessSet(std::move(options)), [](ProcessSet* set) {
            const auto leave = [set] { return set->Leave(); };
            const std::string what = fmt::format("process set {}", set->id());
            if (ShutdownWithTimeout(leave, set->global_rank(), what)) delete set;
          }};
}

// Destroying the set would free memory that a stuck thread still uses.
ProcessSet::~ProcessSet() {
  if (!Leave().ok()) std::terminate();
}

GroupLabels ProcessSet::labels() const {
  const MutexLock lock(labels_mutex_);
  return labels_;
}

void ProcessSet::SetLabels(GroupLabels labels) {
  const MutexLock lock(labels_mutex_);
  labels_ = std::move(labels);
}

Status ProcessSet::Submit(TensorEntry&& entry, bool will_wait) {
  Start();
  Status status = CheckSubmission(entry, options_.rank, size(), options_.global_ranks);
  const Request& request = entry.request;
  if (status.ok() && IsOnDevice(request.params)) {
    status = SelectDevice(request, *options_.resources.device);
  }
  if (!status.ok()) return InProcessSet(options_.id, std::move(status));
  if (IsOnDevice(request.params)) AddLaunchNeeds(entry);
  const std::uint64_t bytes = entry.input_bytes();
  options_.observer->OnSubmit({options_.id, request.params.kind, request.name}, bytes);
  const bool is_direct = entry.handle->times().is_direct = loop_.IsDirect(entry);
  entry.handle->set_bulk(!is_direct && WillBeBulk(request.params, bytes, options_.tunables.tuning));
  status = queue_.Push(std::move(entry));
  // NOLINTNEXTLINE(bugprone-use-after-move): Push leaves a rejected entry alone.
  if (!status.ok()) entry.handle->set_reservation(nullptr);
  // The error of a closed queue already names its process set.
  if (status.code() == StatusCode::kInvalidArgument) return InProcessSet(options_.id, status);
  // NOLINTNEXTLINE(bugprone-use-after-move): Push leaves a rejected entry alone.
  if (!status.ok()) return is_direct && ReceiveAfterFailure(entry) ? Status::Ok() : status;
  if (!will_wait && !WillSeeSubmissions()) bell().Ring(/*urgent=*/true);
  return Status::Ok();
}

// Returns true if a thread takes the fresh submissions in time without being woken.
bool ProcessSet::WillSeeSubmissions() const {
  if (loop_.DefersSubmissions()) return true;
  if (loop_.AwaitsMoreSubmissions()) return background_wakes_at_.load() <= loop_.next_step();
  return collecting_.load() &&
         queue_.fresh_bytes() < BatchingDelayFor(has_spare_cores_, transport_).bytes;
}

// A torch.distributed group cannot know the other groups of the program, so it reserves nothing.
void ProcessSet::AddLaunchNeeds(TensorEntry& entry) {
  LaunchNeeds& needs = entry.request.needs;
  needs.Add({options_.config.device.is_deterministic, options_.config.group.is_torch_group});
  if (needs.order) return;
  std::shared_ptr<void> reservation = bulk_.device().ReserveLaunch();
  needs.order = reservation == nullptr;
  entry.handle->set_reservation(std::move(reservation));
}

Status ProcessSet::Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
                        std::shared_ptr<Handle> handle) {
  return ScheduleP2pProgress(p2p_.Send(to, tag, bytes, std::move(handle)));
}

Status ProcessSet::Receive(int from, std::int32_t tag, std::span<std::byte> into,
                           std::shared_ptr<Handle> handle, Mailbox::Fit fit) {
  return ScheduleP2pProgress(p2p_.Receive(from, tag, into, std::move(handle), fit));
}

// Leaves an unfinished transfer to the next waiter or to the background thread. A transfer does not
// wake a thread in Sleep::kIdle, so wake the background thread to make it sleep in Sleep::kBackup.
Status ProcessSet::ScheduleP2pProgress(Status submitted) {
  if (!submitted.ok()) return InProcessSet(options_.id, std::move(submitted));
  Start();
  WakeWaiters();  // the call may have completed other threads' transfers
  if (p2p_.is_pending() && bell().sleepers(Sleep::kIdle) != 0) bell().Wake();
  return Status::Ok();
}

bool ProcessSet::DetachCollective(const Handle& handle) {
  const MutexLock lock(loop_.mutex());  // excludes agreements
  return !handle.times().is_agreed.load() && queue_.Detach(handle);
}

void ProcessSet::Flush() {
  if (!queue_.has_fresh() || (!has_spare_cores_ && transport_ == nullptr)) return;
  loop_.EndDeferral();
  flushed_.store(true);
  bell().Wake();
}

WakeReason ProcessSet::Wait(const Handle& handle, TimePoint deadline, TimePoint now) {
  if (handle.done()) return WakeReason::kWoken;
  OperationTimes& times = handle.times();
  times.awaited.Set(now);
  BlockedTime& blocked = ProcessAccount::Instance().blocked;
  blocked.Begin(now);
  const WakeReason reason = handoffs_.Run(&handle, deadline, now, [this, &handle, deadline] {
    const std::shared_ptr<const Handle> owner = handle.shared_from_this();  // outlives a handoff
    return WorkUntilDone(handle, deadline);
  });
  const TimePoint end = Now();
  blocked.End(end);
  ProcessAccount::Instance().SampleIfDue();
  // DirectCalls divides the time of a call later, when the verdict arrives.
  if (times.started.is_set() && !times.is_direct) {
    account_.AddTransfer(end - std::max(now, times.started.get()));
  }
  return handle.done() ? WakeReason::kWoken : reason;
}

WakeReason ProcessSet::WorkUntilDone(const Handle& handle, TimePoint deadline) {
  std::atomic<int>& waiters = handle.is_bulk() ? bulk_.waiters() : urgent_waiters_;
  const auto can_proceed = [&] {
    return handle.done() || (HasWork() && !progressing_.load()) ||
           (handle.is_bulk() && bulk_.needs_runner() && is_running());
  };
  const auto poll = [&] { return PollNetwork() || can_proceed(); };
  const Waiter waiter{handle, deadline};
  const ThreadPool::IdleScope idle(options_.resources.threads.get());
  waiters.fetch_add(1);
  WakeReason reason = WakeReason::kWoken;
  while (!handle.done()) {
    if (wait_policy_.spins > 0) SpreadAcrossCores(*board_, local_);
    bell().BeginPolling();
    for (const ThreadPolling polling(transport_);
         !handle.done() && SpinUntil(wait_policy_, poll, deadline);) {
      if (!handle.done()) Work(waiter);
      if (!handle.done() && Now() >= deadline) break;  // new work may never stop arriving
    }
    bell().EndPolling();
    if (handle.done()) break;
    const TimePoint tick = loop_.next_step();
    reason = bell().SleepUnless(can_proceed, Sleep::kWaiting, std::min(deadline, tick));
    if (reason == WakeReason::kInterrupted) break;
    if (Now() >= tick) Work(waiter);
    if (Now() < deadline) continue;
    reason = WakeReason::kDeadline;
    break;
  }
  waiters.fetch_sub(1);
  WakeBackgroundThread();
  return reason;
}

// Does one step of work on a waiting thread.
void ProcessSet::Work(const Waiter& waiter) {
  TryProgress(&waiter);
  if (waiter.handle.is_bulk()) {
    RunBulk([&] { return waiter.handle.done(); });
  } else if (NeedsBulkRunner()) {
    bell().Wake();  // wakes the background thread
  }
  CloseIfFailed();
}

// Hands the remaining work to the background thread when a waiter leaves.
void ProcessSet::WakeBackgroundThread() {
  const bool is_pending = queue_.pending() != 0 || p2p_.is_pending();
  // With NCCL, a peer that leaves waits until this rank has read its message.
  if (!is_pending && transport_ == nullptr && !bulk_.device().has_active_nccl()) return;
  const bool has_work = HasWork() || loop_.next_step() < background_wakes_at_.load() ||
                        (is_pending && bell().sleepers(Sleep::kIdle) != 0);
  // A thread that polls for an urgent operation does not run the bulk lane.
  if (NeedsBulkRunner() || (has_work && !bell().is_polled())) bell().Wake();
}

bool ProcessSet::HasWork() const {
  return has_open_handles() ? loop_.HasWork() : p2p_.NeedsAttention();
}

// Returns true if the bulk lane has work that no waiting thread will run.
bool ProcessSet::NeedsBulkRunner() const {
  return bulk_.needs_runner() && bulk_.waiters().load() == 0 && is_running();
}

bool ProcessSet::TryProgress(const Waiter* waiter) {
  if (!loop_.mutex().try_lock()) return false;
  progressing_.store(true);
  try {
    const Status status = is_running() ? loop_.Step(waiter) : Status::Ok();
    if (!status.ok()) Fail(status);
    if (!has_open_handles()) {  // transfers may outlive a failure
      if (Status transfers = p2p_.Progress(); !transfers.ok()) p2p_.Close(transfers);
    }
  } catch (const std::exception& failure) {
    Fail(Error(StatusCode::kInternal, "rank {}: {}", global_rank(), failure.what()));
  }
  progressing_.store(false);
  loop_.mutex().unlock();
  WakeWaiters();
  return true;
}

// Other threads may be sleeping on a handle that is now done, or on a lock.
void ProcessSet::WakeWaiters() const {
  if (bell().sleepers(Sleep::kWaiting) != 0) bell().Wake();
}

void ProcessSet::RunBulk(const std::function<bool()>& should_stop) {
  if (!bulk_.needs_runner() || !is_running()) return;
  const ThreadPolling::Pause pause;
  try {
    const Status status = bulk_.Run(should_stop, [this] { WakeWaiters(); });
    if (!status.ok()) Fail(status);
  } catch (const std::exception& failure) {
    Fail(Error(StatusCode::kInternal, "rank {}: {}", global_rank(), failure.what()));
  }
  const bool sleeps = bell().sleepers(Sleep::kIdle) + bell().sleepers(Sleep::kBackup) != 0;
  if (sleeps && NeedsDeviceWatch()) bell().Wake();
}

// Keeps a large collective from delaying negotiation or taking CPU time from small collectives.
Status ProcessSet::YieldToUrgent() {
  if (HasWork()) TryProgress();
  if (urgent_waiters_.load() != 0) YieldCore();
  // Leave may hold the progress lock, so no thread may have noticed an abort yet.
  return is_running() && !board_->aborted() ? Status::Ok() : board_->abort_status();
}

void ProcessSet::RunInBackground(std::stop_token stop) {
  MarkBackgroundThread();
  const std::stop_callback wake_to_stop(stop, [this] { bell().Wake(); });
  Sleep depth = Sleep::kIdle;
  const auto must_wake = [&] {
    if (stop.stop_requested() || NeedsBulkRunner() || NeedsDeviceWatch()) return true;
    if (depth == Sleep::kIdle && p2p_.is_pending()) return true;
    return !bell().is_polled() &&
           ((HasWork() && !progressing_.load()) || loop_.next_step() < background_wakes_at_.load());
  };
  const auto should_stop = [&] { return bulk_.waiters().load() != 0; };
  bool runs = false;
  while (!stop.stop_requested()) {
    // Leave the work to a waiting thread if one is polling.
    const TimePoint tick = loop_.next_step();
    const bool has_collected = runs && transport_ != nullptr;  // during the last batch
    if (!bell().is_polled() && queue_.has_fresh() && !has_collected && !NeedsBulkRunner())
      CollectSubmissions(stop);
    const bool due = HasWork() || Now() >= tick;
    const bool worked = !bell().is_polled() && due && TryProgress();
    runs = NeedsBulkRunner();
    if (runs) RunBulk(should_stop);
    CloseIfFailed();
    WatchDevice();
    if (worked || runs) continue;
    const bool is_pending = queue_.pending() != 0 || p2p_.is_pending();
    depth = is_pending ? Sleep::kBackup : Sleep::kIdle;
    Duration longest = watching_ ? kDevicePollInterval : kMaxSleep;
    if (bulk_.awaits_device()) longest = BulkLane::kUnawaitedPollInterval;
    if (loop_.is_backed_up()) longest = std::min(longest, kPollInterval);
    // A tick that has passed belongs to the polling thread, which wakes this one when it leaves.
    const TimePoint now = Now();
    const TimePoint until = std::min(tick > now ? tick : now + kPollInterval, now + longest);
    background_wakes_at_.store(until);
    bell().SleepUnless(must_wake, depth, until);
  }
}

// Sleeps for the batching delay. Submissions do not wake this thread meanwhile, because a wakeup
// for each gradient would take CPU time from the backward pass.
void ProcessSet::CollectSubmissions(const std::stop_token& stop) {
  if (loop_.AwaitsMoreSubmissions()) return;
  const BatchingDelay delay = BatchingDelayFor(has_spare_cores_, transport_);
  // Gradients that have waited for more need no further delay, so all ranks end a batch alike.
  const bool has_waited = transport_ != nullptr && queue_.fresh_expects_more();
  const TimePoint began = has_waited ? queue_.fresh_since() : Now();
  const auto should_stop = [&] {
    return stop.stop_requested() || bell().is_polled() || board_->aborted() || flushed_.load() ||
           queue_.fresh_bytes() >= delay.bytes;
  };
  collecting_.store(true);
  bell().SleepUnless(should_stop, Sleep::kIdle, began + delay.time);
  collecting_.store(false);
  flushed_.store(false);
}

// A rank that leaves waits inside NCCL until the other ranks of its host finalize the communicator.
// They can start no further collective, so they finalize it without waiting for their own shutdown.
bool ProcessSet::NeedsNcclFinalization() const {
  return loop_.has_peer_left() && bulk_.device().has_active_nccl();
}

bool ProcessSet::HasDeviceWork() const {
  return (bulk_.device().is_busy() || NeedsNcclFinalization()) && is_running();
}

bool ProcessSet::NeedsDeviceWatch() const { return HasDeviceWork() && !watching_.load(); }

// Handles complete before the device finishes, so only this poll detects asynchronous GPU errors.
void ProcessSet::WatchDevice() {
  watching_.store(HasDeviceWork());
  if (!watching_.load()) return;
  const bool finalizes = NeedsNcclFinalization() && bulk_.idle();
  if (!finalizes && Now() < next_device_poll_) return;
  next_device_poll_ = Now() + kDevicePollInterval;
  DeviceLane& device = bulk_.device();
  if (Status status = device.Check(); !status.ok()) return Fail(status);
  // All ranks have agreed on the operation, so the negotiation does not notice such a stall.
  if (device.DetectStall(options_.config.stall_warning)) {
    LogStall(GpuStallWarning(options_.id, global_rank(), options_.config, labels()));
  }
  if (finalizes && !device.is_busy()) device.FinalizeNccl();
}

}  // namespace hora
