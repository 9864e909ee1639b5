#include "hora/engine/process_set.h"

#include <algorithm>
#include <exception>
#include <functional>
#include <iterator>
#include <span>
#include <string>
#include <string_view>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/rank_loss.h"
#include "hora/base/service_thread.h"
#include "hora/base/stop_detection.h"
#include "hora/engine/bounded_shutdown.h"
#include "hora/engine/lanes/validate_submission.h"
#include "hora/engine/process_set_factory.h"
#include "hora/engine/stall_log.h"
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
// Between hosts, a batch of this size is worth its negotiation and the steps that start and end it.
constexpr std::size_t kNetworkBatchBytes = 1u << 20;
constexpr BatchingDelay BatchingDelayFor(bool spare_cores, const Transport* transport) {
  if (spare_cores) return {256u << 10, std::chrono::microseconds(500)};
  return {transport == nullptr ? 32u << 20 : kNetworkBatchBytes, std::chrono::milliseconds(5)};
}
// Peers must not take a deferred submission for a stall.
constexpr Duration kMaxDeferral = std::chrono::milliseconds(200);

// The polling interval for conditions that wake no thread.
constexpr Duration kPollInterval = std::chrono::milliseconds(10);

constexpr Duration kAbortGracePeriod = std::chrono::milliseconds(200);

// Reserved for PrepareSymmetricMemory.
constexpr std::string_view kSymmetricMemoryName = "hora.symmetric_memory";

WaitPolicy PolicyOf(const ProcessSetOptions& options) {
  WaitPolicy policy = WaitPolicy::For(options.resources.ranks_sharing_cores, UsableCores());
  if (options.network != nullptr) policy.yield_for = WaitPolicy::kLongYield;
  policy.awaits_network = options.network != nullptr && options.network->transport() != nullptr;
  return policy;
}

std::unique_ptr<Executor> MakeExecutor(const ProcessSetOptions& options, Lane lane,
                                       const WaitPolicy& wait, const PreemptionHooks& preemption,
                                       TensorQueue& queue,
                                       std::shared_ptr<ErrorFeedbackStore> error_feedback) {
  std::unique_ptr<CollectiveBackend> host = MakeBackend(options, lane, wait, preemption);
  std::unique_ptr<DeviceLane> device = MakeDeviceLane(options, lane, *host, preemption);
  return std::make_unique<Executor>(MakeExecutorOptions(options, lane, std::move(error_feedback)),
                                    std::move(host), std::move(device), queue, *options.observer);
}

static_assert(env::kCacheCapacity.high <= FastAgreement::kMaxSlots);

std::optional<FastAgreement> FastAgreementOf(const ProcessSetOptions& options) {
  const int size = options.layout.size();
  if (options.layout.hosts() > 1 || size == 1 || size > FastAgreement::kMaxRanks) {
    return std::nullopt;
  }
  return FastAgreement(options.board->agreement_word(), size);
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
      control_(Connect(options_)),
      negotiator_(MakeNegotiatorOptions(options_)),
      urgent_(MakeExecutorOptions(options_, Lane::kUrgent, error_feedback_),
              MakeBackend(options_, Lane::kUrgent, wait_policy_), nullptr, queue_,
              *options_.observer),
      call_path_(MakeCallPath(options_, queue_, account_)),
      fast_agreement_(FastAgreementOf(options_)),
      bulk_(MakeExecutor(options_, Lane::kBulk, wait_policy_,
                         {.requested = [this] { return HasWork() || urgent_waiters_ != 0; },
                          .yield = [this] { return YieldToUrgent(); }},
                         queue_, error_feedback_),
            /*timed=*/options_.autotune != nullptr),
      p2p_(options_, account_),
      tuning_(options_.tunables.tuning),
      next_tick_(TimePoint::max().time_since_epoch().count()) {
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

Tuning ProcessSet::tuning() const {
  const MutexLock lock(tuning_mutex_);
  return tuning_;
}

GroupLabels ProcessSet::labels() const {
  const MutexLock lock(labels_mutex_);
  return labels_;
}

void ProcessSet::SetLabels(GroupLabels labels) {
  const MutexLock lock(labels_mutex_);
  labels_ = std::move(labels);
}

Status ProcessSet::Submit(TensorEntry&& entry, bool will_wait, bool in_bucket) {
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
  const bool is_direct = entry.handle->times().is_direct = call_path_->Executes(entry);
  entry.handle->set_bulk(!is_direct && WillBeBulk(request.params, bytes, options_.tunables.tuning));
  status = queue_.Push(std::move(entry), in_bucket);
  // NOLINTNEXTLINE(bugprone-use-after-move): Push leaves a rejected entry alone.
  if (!status.ok()) entry.handle->set_reservation(nullptr);
  // The error of a closed queue already names its process set.
  if (status.code() == StatusCode::kInvalidArgument) return InProcessSet(options_.id, status);
  // NOLINTNEXTLINE(bugprone-use-after-move): Push leaves a rejected entry alone.
  if (!status.ok()) return is_direct && ReceiveAfterFailure(entry) ? Status::Ok() : status;
  const bool will_be_seen =
      will_wait || (in_bucket && !queue_.has_fresh()) || DefersSubmissions() ||
      (collecting_.load() &&
       queue_.fresh_bytes() < BatchingDelayFor(has_spare_cores_, transport_).bytes);
  if (!will_be_seen) bell().Ring(/*urgent=*/true);
  return Status::Ok();
}

void ProcessSet::ReleaseBucket() {
  if (queue_.ReleaseBucket()) bell().Ring(/*urgent=*/true);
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
  const MutexLock lock(progress_mutex_);  // excludes agreements
  return !handle.times().is_agreed.load() && queue_.Detach(handle);
}

void ProcessSet::Flush() {
  if (!has_spare_cores_ || !queue_.has_fresh() || DefersSubmissions()) return;
  flushed_.store(true);
  bell().Wake();
}

WakeReason ProcessSet::Wait(const Handle& handle, TimePoint deadline, TimePoint now) {
  if (handle.done()) return WakeReason::kWoken;
  queue_.ReleaseBucket(&handle);
  OperationTimes& times = handle.times();
  times.awaited.Set(now);
  BlockedTime& blocked = ProcessAccount::Instance().blocked;
  blocked.Begin(now);
  const WakeReason reason = WorkUntilDone(handle, deadline);
  const TimePoint end = Now();
  blocked.End(end);
  ProcessAccount::Instance().SampleIfDue();
  // DirectCalls divides the time of a call later, when the verdict arrives.
  if (times.started.is_set() && !times.is_direct) {
    account_.AddTransfer(end - std::max(now, times.started.get()));
  }
  return reason;
}

WakeReason ProcessSet::WorkUntilDone(const Handle& handle, TimePoint deadline) {
  std::atomic<int>& waiters = handle.is_bulk() ? bulk_waiters_ : urgent_waiters_;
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
    const TimePoint tick{Duration(next_tick_.load())};
    reason = bell().SleepUnless(can_proceed, Sleep::kWaiting, std::min(deadline, tick));
    if (reason == WakeReason::kInterrupted) break;
    if (Now() >= tick) Work(waiter);
    if (Now() < deadline) continue;
    reason = WakeReason::kDeadline;
    break;
  }
  waiters.fetch_sub(1);
  WakeBackgroundThread();
  return handle.done() ? WakeReason::kWoken : reason;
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
  if (queue_.pending() == 0 && !p2p_.is_pending() && transport_ == nullptr) return;
  const bool is_pending = queue_.pending() != 0 || p2p_.is_pending();
  const bool has_work = HasWork() || next_tick_.load() < background_wakes_at_.load() ||
                        (is_pending && bell().sleepers(Sleep::kIdle) != 0);
  // A thread that polls for an urgent operation does not run the bulk lane.
  if (NeedsBulkRunner() || (has_work && !bell().is_polled())) bell().Wake();
}

bool ProcessSet::HasWork() const {
  if (!has_open_handles()) return p2p_.NeedsAttention();
  return (queue_.has_fresh() && !DefersSubmissions()) || control_.NeedsAttention() ||
         p2p_.NeedsAttention() || board_->aborted() || call_path_->NeedsAttention();
}

// While the bulk lane sends a batch between hosts, new bulk operations could not start anyway. They
// accumulate, and are negotiated as one batch as soon as that batch is large and would be the next.
// The link then stays busy, and a backward pass needs few negotiations. The lane's thread checks
// this condition after each batch, and at least at every timeout of its sleep.
bool ProcessSet::DefersSubmissions() const {
  if (transport_ == nullptr || queue_.has_fresh_urgent() || bulk_waiters_.load() != 0) return false;
  const std::size_t batches = bulk_.pending();
  const bool is_needed =
      batches == 0 || (batches == 1 && queue_.fresh_bytes() >= kNetworkBatchBytes);
  return !is_needed && Now() < last_progress_.load(std::memory_order_relaxed) + kMaxDeferral;
}

// Returns true if the bulk lane has work that no waiting thread will run.
bool ProcessSet::NeedsBulkRunner() const {
  return bulk_.needs_runner() && bulk_waiters_.load() == 0 && is_running();
}

bool ProcessSet::TryProgress(const Waiter* waiter) {
  if (!progress_mutex_.try_lock()) return false;
  progressing_.store(true);
  try {
    const Status status = is_running() ? Progress(waiter) : Status::Ok();
    if (!status.ok()) Fail(status);
    if (!has_open_handles()) ProgressAfterFailure();
  } catch (const std::exception& failure) {
    Fail(Error(StatusCode::kInternal, "rank {}: {}", global_rank(), failure.what()));
  }
  progressing_.store(false);
  progress_mutex_.unlock();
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
  return is_running() ? Status::Ok() : board_->abort_status();
}

// docs/architecture.md describes these steps. An error is fatal for the set.
Status ProcessSet::Progress(const Waiter* waiter) {
  if (board_->aborted()) {
    FinishLastCalls();
    return board_->abort_status();
  }
  if (Status status = p2p_.Progress(); !status.ok()) return status;
  queue_.Drain(fresh_);
  if (auto agreed = TryFastAgreement(waiter)) return ExecuteLanes({&*agreed, 1});
  const TimePoint now = Now();
  last_progress_.store(now, std::memory_order_relaxed);
  const bool is_tick = now.time_since_epoch().count() >= next_tick_.load();
  if (Status status = Negotiate(now, is_tick); !status.ok()) return status;
  if (Status status = Execute(now); !status.ok()) return status;
  ReportProblems();
  RunTimers(now, is_tick);
  return actions_.failure;
}

// Takes the only fresh entry if all ranks wait for that cached operation and have nothing else to
// negotiate. Otherwise returns nullopt, at the latest when the waiter would sleep: the negotiator
// handles late ranks, mismatches and failures.
std::optional<ReadyOp> ProcessSet::TryFastAgreement(const Waiter* waiter) {
  using enum FastAgreement::Outcome;
  if (!fast_agreement_ || waiter == nullptr || fresh_.size() != 1) return std::nullopt;
  TensorEntry* const entry = fresh_.front();
  if (entry->handle.get() != &waiter->handle || call_path_->Executes(*entry)) return std::nullopt;
  // Tunings and the start of symmetric memory take effect with the negotiator's agreements.
  if (options_.autotune != nullptr || symmetric_is_new_.load()) return std::nullopt;
  const int slot = negotiator_.FindSlotIfIdle(entry->request);
  if (slot < 0) return std::nullopt;

  FastAgreement::Outcome outcome = fast_agreement_->Join(round(), slot, rank());
  const bool is_last = outcome == kAgreed;
  const auto should_stop = [&] {
    return (outcome = fast_agreement_->Poll(round())) != kOpen || HasWork();
  };
  if (outcome == kOpen) SpinUntil(wait_policy_, should_stop, waiter->deadline);
  if (outcome == kOpen) outcome = fast_agreement_->Close(round());
  if (outcome != kAgreed) return std::nullopt;

  // The last rank does not read the clock, because all ranks wait for it.
  OperationTimes& times = waiter->handle.times();
  const TimePoint now = is_last ? times.awaited.get() : Now();
  times.Agree(now);
  account_.AddCollectives(is_last ? rank() : fast_agreement_->LastRankOf(round()), 1,
                          times.AwaitedUntil(now), now);
  ++fast_agreements_;
  fresh_.clear();
  return ReadyOp{negotiator_.cache().shared(slot), entry};
}

// A rank with a pending operation joins no round, so its peers must not wait for it there.
void ProcessSet::CloseFastAgreement() {
  if (!fast_agreement_ || negotiator_.pending_count() == 0 || closed_round_ == round()) return;
  closed_round_ = round();
  fast_agreement_->Close(closed_round_);
}

// Leaves the messages to send and the agreed operations in actions_.
Status ProcessSet::Negotiate(TimePoint now, bool is_tick) {
  if (WasStopped(TimePoint(Duration(next_tick_.load())), now)) negotiator_.SkipTimeUntil(now);
  const Status admitted = call_path_->Admit(fresh_, negotiator_, now);
  fresh_.clear();
  if (!admitted.ok()) return admitted;
  negotiator_.RestartCallTimers([this](TimePoint began) { return StartOfTimeout(began); });
  if (Status status = control_.Receive(negotiator_, now); !status.ok()) return status;
  if (is_tick && negotiator_.NextDeadline() <= now) negotiator_.Tick(now);
  negotiator_.Take(actions_);
  CloseFastAgreement();
  ScheduleTick();
  const bool is_first_shutdown = PeerShutDown() && shut_down_peer() < 0;
  return is_first_shutdown && AbortArrivesSoon() ? board_->abort_status() : Status::Ok();
}

// Warns about stalls, and fails the operations that can never be agreed.
void ProcessSet::ReportProblems() {
  if (!actions_.stalled.empty()) {
    for (const StallSummary& stall : actions_.stalled) queue_.SetMissing(stall.name, stall.missing);
    for (StallWarning& warning : StallWarningsOf(id(), global_rank(), global_ranks(), config(),
                                                 labels(), actions_.stalled, calls_)) {
      LogStall(std::move(warning));
    }
  }
  for (const auto& [name, status, entry] : actions_.reject) {
    if (entry == nullptr) continue;
    const bool is_direct = call_path_->Executes(*entry);
    if (is_direct) LogLateError(*entry, status);
    call_path_->Reject(*entry, status);
    if (!is_direct) urgent_.Reject(entry, JobFailureOr(status));
  }
  if (PeerShutDown()) shut_down_peer_.store(global_ranks().Of(negotiator_.closed_by()));
  if (negotiator_.closed() && negotiator_.closed_by() != rank()) {
    p2p_.Leave(negotiator_.closed_by());
    ScheduleTick();
  }
}

void ProcessSet::RunTimers(TimePoint now, bool is_tick) {
  if (is_tick) {
    call_path_->Tick(now);
    p2p_.Tick(now);
    ScheduleTick();
  }
  for (const auto& [bytes, began, ended] : bulk_.TakeTimings()) FeedAutotune(bytes, began, ended);
}

void ProcessSet::ScheduleTick() {
  const TimePoint next =
      std::min({negotiator_.NextDeadline(), call_path_->NextDeadline(), p2p_.NextDeadline()});
  next_tick_.store(next.time_since_epoch().count());
}

// See CallPath::FinishLastCalls. On one host, the message on its way is the agreement.
void ProcessSet::FinishLastCalls() {
  if (!options_.config.group.is_torch_group || queue_.pending() == 0 ||
      !IsLossOfOtherRanks(board_->abort_status(), global_rank())) {
    return;
  }
  if (transport_ != nullptr) return call_path_->FinishLastCalls(negotiator_);
  if (!control_.Receive(negotiator_, Now()).ok()) return;
  negotiator_.Take(actions_);
  (void)Execute(Now());  // the abort is the root cause of any error
}

// The root of a broadcast may also exit before this rank has made the call.
bool ProcessSet::ReceiveAfterFailure(const TensorEntry& entry) {
  if (!IsLossOfOtherRanks(status(), global_rank())) return false;
  const MutexLock lock(progress_mutex_);
  if (state_.load() != State::kFailed || !call_path_->ReceiveAfterFailure(entry)) return false;
  options_.observer->OnComplete({options_.id, entry.request.params.kind, entry.request.name}, {});
  entry.handle->Complete(Status::Ok());
  return true;
}

// The program may make no later call that could raise the error.
void ProcessSet::LogLateError(const TensorEntry& entry, const Status& error) const {
  if (!entry.call.is_early || error.ok()) return;
  Log(LogLevel::kWarning, global_rank(),
      "a call has failed after it returned on this rank: " + calls_.Describe(error.message()));
}

// Threads that wait for several negotiated operations wait at the same time. Direct calls are
// agreed in batches, after a thread has waited for one after the other.
void ProcessSet::RecordArrivals(std::span<const ReadyOp> agreed, const LastArrival& last,
                                TimePoint now) {
  Duration waited{};
  for (const ReadyOp& each : agreed) {
    if (each.entry == nullptr) continue;
    if (call_path_->Executes(*each.entry)) {
      waited += call_path_->RecordArrival(*each.entry, last, now);
    } else {
      OperationTimes& times = each.entry->handle->times();
      times.Agree(now);
      waited = std::max(waited, times.AwaitedUntil(now));
    }
  }
  account_.AddCollectives(last.rank, agreed.size(), waited, now);
}

// Returns the operations that remain for the lanes.
std::span<ReadyOp> ProcessSet::ConfirmCalls(std::span<ReadyOp> agreed) {
  std::size_t kept = 0;
  for (ReadyOp& each : agreed) {
    const bool is_direct = each.entry != nullptr && call_path_->Executes(*each.entry);
    if (each.entry != nullptr) {
      LogLateError(*each.entry, each->error);
      call_path_->Confirm(*each.entry, *each.response);  // may destroy a direct call's entry
    }
    if (!is_direct) std::swap(agreed[kept++], each);
  }
  return agreed.first(kept);
}

// Returns true if another rank has left while this rank waits for it.
bool ProcessSet::PeerShutDown() const {
  return !actions_.reject.empty() && negotiator_.closed() && negotiator_.closed_by() != rank();
}

// A peer may have left because it learned of a third rank's failure slightly before this rank.
// Waits briefly for that abort, which is the root cause.
bool ProcessSet::AbortArrivesSoon() const {
  const ThreadPolling::Pause pause;
  const Status status =
      board_->Await(local_, wait_policy_, Now() + kAbortGracePeriod, [] { return false; });
  return status.code() != StatusCode::kTimeout;
}

// Handles one agreement at a time, so that all ranks form the same batches with the same tuning,
// however many agreements each receives per Progress call. Messages that follow an agreement are
// sent after its operations have run, because children read no messages until then.
Status ProcessSet::Execute(TimePoint now) {
  const auto& ends = actions_.agreement_ends;
  std::span<const NegotiatorActions::Outgoing> unsent = actions_.send;
  const auto send = [&](std::size_t count) {
    Status status = control_.Send(unsent.first(count));
    unsent = unsent.subspan(count);
    backed_up_.store(!control_.Flush());
    return status;
  };
  if (ends.empty()) return send(unsent.size());
  std::size_t begin = 0;
  auto next = actions_.tunings.begin();
  const auto apply_up_to = [&](std::size_t first) {
    for (; next != actions_.tunings.end() && next->first <= first; ++next)
      ApplyTuning(next->tuning);
  };
  for (const auto& end : ends) {
    const std::size_t sent = actions_.send.size() - unsent.size();
    const bool is_last = &end == &ends.back();
    if (Status status = send(is_last ? unsent.size() : end.send - sent); !status.ok()) {
      return status;
    }
    if (Status status = FlushResponsesToChildren(); !status.ok()) return status;
    apply_up_to(begin);
    const auto all = std::span(actions_.execute).subspan(begin, end.execute - begin);
    RecordArrivals(all, end.last, now);
    const auto agreed = ConfirmCalls(all);
    if (symmetric_is_new_.load()) AnnounceSymmetricMemory(agreed);
    if (Status status = ExecuteLanes(agreed); !status.ok()) return status;
    begin = end.execute;
  }
  apply_up_to(begin);
  return Status::Ok();
}

// The barrier with this name is at the same position in every rank's order of operations.
void ProcessSet::AnnounceSymmetricMemory(std::span<const ReadyOp> agreed) {
  const auto announces = [](const ReadyOp& each) {
    return each->params.kind == OpKind::kBarrier && each->name == kSymmetricMemoryName &&
           each->error.ok();
  };
  if (std::ranges::none_of(agreed, announces)) return;
  urgent_.EnableSymmetricMemory(symmetric_);
  bulk_.Add({.symmetric = symmetric_});
  symmetric_is_new_.store(false);
}

// Runs the urgent operations and queues the others on the bulk lane.
Status ProcessSet::ExecuteLanes(std::span<ReadyOp> agreed) {
  for (const ReadyOp& each : agreed) {
    options_.observer->OnAgreed({options_.id, each->params.kind, each->name});
  }
  const auto priority = [](const ReadyOp& each) { return each->params.priority; };
  if (!std::ranges::is_sorted(agreed, std::greater<>(), priority)) {
    std::ranges::stable_sort(agreed, std::greater<>(), priority);
  }
  const auto is_urgent = [&](const ReadyOp& each) { return !IsBulk(*each, size(), tuning_); };
  if (!std::ranges::all_of(agreed, is_urgent)) {
    const auto bulk = std::ranges::stable_partition(agreed, is_urgent);
    bulk_.Add({.agreed = {std::move_iterator(bulk.begin()), std::move_iterator(bulk.end())}});
    agreed = agreed.first(agreed.size() - bulk.size());
  }
  if (agreed.empty()) return Status::Ok();
  // Only the transport's own backend polls the network while it blocks.
  const auto is_compressed = [](const ReadyOp& each) { return each->params.compression.is_on(); };
  std::optional<ThreadPolling::Pause> pause;
  if (transport_ != nullptr &&
      (!options_.network->runs_collectives() || std::ranges::any_of(agreed, is_compressed))) {
    pause.emplace();
  }
  const bool timed = options_.autotune != nullptr;
  const TimePoint began = timed ? Now() : TimePoint{};
  const std::uint64_t before = urgent_.moved_bytes();
  Status status = urgent_.Execute(agreed);
  if (timed && status.ok()) FeedAutotune(urgent_.moved_bytes() - before, began, Now());
  return status;
}

// Sends the whole agreement to the children before its collectives start. Otherwise a collective
// would wait for a child whose copy of the agreement is still queued here. Blocking cannot
// deadlock, because every rank has already been sent the agreement that a child is executing.
// Messages to the parent may stay queued.
Status ProcessSet::FlushResponsesToChildren() {
  if (control_.FlushToChildren()) return Status::Ok();
  const ThreadPolling::Pause pause;
  const TimePoint began = Now();
  const auto format_message = [&](std::string_view advice) {
    return fmt::format("rank {} has tried for {:.3g} s to send responses to {}: {}", global_rank(),
                       Seconds(Now() - began), RanksText(control_.BlockedChildren()), advice);
  };
  TimePoint warning = began + options_.config.stall_warning;
  const TimePoint deadline = began + Duration(options_.config.stall_abort);
  while (Now() < deadline) {
    Status status = board_->Await(local_, wait_policy_, std::min(deadline, Now() + kPollInterval),
                                  [&] { return control_.FlushToChildren(); });
    if (status.code() != StatusCode::kTimeout) return status;
    if (Now() < warning) continue;
    Log(LogLevel::kWarning, global_rank(), format_message("are they stopped or busy?"));
    warning = TimePoint::max();
  }
  return Status(StatusCode::kStalled,
                format_message("timed out; check whether they are stopped or stuck"));
}

void ProcessSet::ApplyTuning(const Tuning& tuning) {
  urgent_.Retune(tuning);
  bulk_.Add({.agreed = {}, .tuning = tuning});
  const MutexLock lock(tuning_mutex_);
  tuning_ = tuning;
}

void ProcessSet::FeedAutotune(std::uint64_t bytes, TimePoint began, TimePoint ended) {
  const auto tuning = options_.autotune->Step(bytes, began, ended);
  if (tuning) negotiator_.Retune(*tuning);
}

TensorEntry ProcessSet::PrepareSymmetricMemory(std::shared_ptr<const SymmetricHeap> heap) {
  symmetric_ = std::move(heap);
  symmetric_is_new_.store(true);
  return {
      .request = {.name = std::string(kSymmetricMemoryName), .params = {.kind = OpKind::kBarrier}}};
}

void ProcessSet::RunInBackground(std::stop_token stop) {
  MarkBackgroundThread();
  const std::stop_callback wake_to_stop(stop, [this] { bell().Wake(); });
  Sleep depth = Sleep::kIdle;
  const auto must_wake = [&] {
    if (stop.stop_requested() || NeedsBulkRunner() || NeedsDeviceWatch()) return true;
    if (depth == Sleep::kIdle && p2p_.is_pending()) return true;
    return !bell().is_polled() &&
           ((HasWork() && !progressing_.load()) || next_tick_.load() < background_wakes_at_.load());
  };
  const auto should_stop = [&] { return bulk_waiters_.load() != 0; };
  bool runs = false;
  while (!stop.stop_requested()) {
    // Leave the work to a waiting thread if one is polling.
    const TimePoint tick{Duration(next_tick_.load())};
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
    const Duration longest = backed_up_  ? kPollInterval
                             : watching_ ? kDevicePollInterval
                                         : kMaxSleep;
    // A tick that has passed belongs to the polling thread, which wakes this one when it leaves.
    const TimePoint now = Now();
    const TimePoint until = std::min(tick > now ? tick : now + kPollInterval, now + longest);
    background_wakes_at_.store(until.time_since_epoch().count());
    bell().SleepUnless(must_wake, depth, until);
  }
}

// Sleeps for the batching delay. Submissions do not wake this thread meanwhile, because a wakeup
// for each gradient would take CPU time from the backward pass.
void ProcessSet::CollectSubmissions(const std::stop_token& stop) {
  const BatchingDelay delay = BatchingDelayFor(has_spare_cores_, transport_);
  const auto should_stop = [&] {
    return stop.stop_requested() || bell().is_polled() || board_->aborted() || flushed_.load() ||
           queue_.fresh_bytes() >= delay.bytes;
  };
  collecting_.store(true);
  bell().SleepUnless(should_stop, Sleep::kIdle, Now() + delay.time);
  collecting_.store(false);
  flushed_.store(false);
}

bool ProcessSet::NeedsDeviceWatch() const {
  return bulk_.device().is_busy() && !watching_.load() && is_running();
}

// Handles complete before the device finishes, so only this poll detects asynchronous GPU errors.
void ProcessSet::WatchDevice() {
  watching_.store(bulk_.device().is_busy() && is_running());
  if (!watching_.load() || Now() < next_device_poll_) return;
  next_device_poll_ = Now() + kDevicePollInterval;
  if (Status status = bulk_.device().Check(); !status.ok()) Fail(status);
}

}  // namespace hora
