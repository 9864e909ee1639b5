#include "hora/engine/progress_loop.h"

#include <algorithm>
#include <iterator>
#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/base/logging.h"
#include "hora/base/rank_loss.h"
#include "hora/base/stop_detection.h"
#include "hora/engine/process_set_factory.h"
#include "hora/negotiation/error_format.h"
#include "hora/net/transport/thread_polling.h"

namespace hora {
namespace {

// Peers must not take a deferred submission for a stall.
constexpr Duration kMaxDeferral = std::chrono::milliseconds(200);
constexpr Duration kMaxWaitForMore = std::chrono::milliseconds(50);
// A link that has room again may wake no thread.
constexpr Duration kFlushPollInterval = std::chrono::milliseconds(10);
constexpr Duration kAbortGracePeriod = std::chrono::milliseconds(200);

// Reserved for PrepareSymmetricMemory.
constexpr std::string_view kSymmetricMemoryName = "hora.symmetric_memory";

static_assert(env::kCacheCapacity.high <= FastAgreement::kMaxSlots);

std::optional<FastAgreement> FastAgreementOf(const ProcessSetOptions& options) {
  const int size = options.layout.size();
  if (options.layout.hosts() > 1 || size == 1 || size > FastAgreement::kMaxRanks) {
    return std::nullopt;
  }
  return FastAgreement(options.board->agreement_word(), size);
}

// Makes each priority an item of work, so that its operations are not fused with less urgent ones,
// and their waiter returns before those have finished. `agreed` is sorted by priority.
void AddByPriority(std::span<ReadyOp> agreed, BulkLane& lane) {
  for (auto begin = agreed.begin(); begin != agreed.end();) {
    const auto end = std::find_if(begin, agreed.end(), [&](const ReadyOp& each) {
      return each->params.priority != (*begin)->params.priority;
    });
    lane.Add({.agreed = {std::move_iterator(begin), std::move_iterator(end)}});
    begin = end;
  }
}

}  // namespace

ProgressLoop::ProgressLoop(const ProcessSetOptions& options, const WaitPolicy& wait_policy,
                           const std::shared_ptr<ErrorFeedbackStore>& error_feedback, Shared shared)
    : options_(options),
      size_(options.layout.size()),
      local_(options.layout.local_of(options.rank)),
      board_(options.board.get()),
      wait_policy_(wait_policy),
      has_transport_(options.network != nullptr && options.network->transport() != nullptr),
      shared_(std::move(shared)),
      control_(Connect(options)),
      negotiator_(MakeNegotiatorOptions(options)),
      urgent_(MakeExecutor(options, Lane::kUrgent, wait_policy_, shared_.queue, error_feedback)),
      call_path_(MakeCallPath(options, shared_.queue, shared_.account)),
      fast_agreement_(FastAgreementOf(options)),
      tuning_(options.tunables.tuning) {}

Tuning ProgressLoop::tuning() const {
  const MutexLock lock(tuning_mutex_);
  return tuning_;
}

// Needs no lock, because ControlPlane::NeedsAttention is thread-safe.
bool ProgressLoop::HasWork() const HORA_NO_THREAD_SAFETY_ANALYSIS {
  return (shared_.queue.has_fresh() && !DefersSubmissions() && !AwaitsMoreSubmissions()) ||
         control_.NeedsAttention() || shared_.p2p.NeedsAttention() || board_->aborted() ||
         call_path_->NeedsAttention();
}

// While the bulk lane sends batches between hosts, new bulk operations accumulate. They are
// negotiated as one batch as soon as that batch is large and would be the next to start. The link
// then stays busy, and a backward pass needs few negotiations. The lane's thread checks this
// condition after each batch, and at least at every timeout of its sleep.
bool ProgressLoop::DefersSubmissions() const {
  if (!has_transport_ || shared_.queue.has_fresh_urgent() || shared_.bulk.waiters().load() != 0)
    return false;
  if (is_deferral_ended_.load()) return false;
  const std::size_t pending = shared_.bulk.pending();
  const bool is_needed = (pending == 0 && !shared_.bulk.is_transferring()) ||
                         (pending <= 1 && shared_.queue.fresh_bytes() >= kNetworkBatchBytes);
  return !is_needed && Now() < last_progress_.load(std::memory_order_relaxed) + kMaxDeferral;
}

// Small gradients accumulate even if the link is idle. A control message does not end this wait:
// the ranks would answer each other's messages with ever smaller batches.
bool ProgressLoop::AwaitsMoreSubmissions() const {
  const TensorQueue& queue = shared_.queue;
  return has_transport_ && queue.has_fresh() && queue.fresh_expects_more() &&
         !queue.has_fresh_urgent() && queue.fresh_bytes() < kMinBatchBytes &&
         shared_.bulk.waiters().load() == 0 && !is_deferral_ended_.load() &&
         Now() < queue.fresh_since() + kMaxWaitForMore;
}

TimePoint ProgressLoop::next_step() const {
  if (!AwaitsMoreSubmissions()) return next_tick();
  return std::min(next_tick(), shared_.queue.fresh_since() + kMaxWaitForMore);
}

// docs/architecture.md describes these steps.
Status ProgressLoop::Step(const Waiter* waiter) {
  if (board_->aborted()) {
    FinishLastCalls();
    return board_->abort_status();
  }
  if (Status status = shared_.p2p.Progress(); !status.ok()) return status;
  if (!AwaitsMoreSubmissions()) {
    if (is_deferral_ended_.load()) is_deferral_ended_.store(false);
    shared_.queue.Drain(fresh_);
  }
  if (auto agreed = TryFastAgreement(waiter)) return ExecuteLanes({&*agreed, 1});
  const TimePoint now = Now();
  last_progress_.store(now, std::memory_order_relaxed);
  const bool is_tick = now >= next_tick();
  if (Status status = Negotiate(now, is_tick); !status.ok()) return status;
  if (Status status = Execute(now); !status.ok()) return status;
  ReportProblems();
  RunTimers(now, is_tick);
  return actions_.failure;
}

// Takes the only fresh entry if all ranks wait for that cached operation and have nothing else to
// negotiate. Otherwise returns nullopt, at the latest when the waiter would sleep: the negotiator
// handles late ranks, mismatches and failures.
std::optional<ReadyOp> ProgressLoop::TryFastAgreement(const Waiter* waiter) {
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
  const auto should_stop = [&, &agreement = *fast_agreement_, current = round()] {
    return (outcome = agreement.Poll(current)) != kOpen || HasWork();
  };
  if (outcome == kOpen) SpinUntil(wait_policy_, should_stop, waiter->deadline);
  if (outcome == kOpen) outcome = fast_agreement_->Close(round());
  if (outcome != kAgreed) return std::nullopt;

  // The last rank does not read the clock, because all ranks wait for it.
  OperationTimes& times = waiter->handle.times();
  const TimePoint now = is_last ? times.awaited.get() : Now();
  times.Agree(now);
  shared_.account.AddCollectives(is_last ? rank() : fast_agreement_->LastRankOf(round()), 1,
                                 times.AwaitedUntil(now), now);
  ++fast_agreements_;
  fresh_.clear();
  return ReadyOp{negotiator_.cache().shared(slot), entry};
}

// A rank with a pending operation joins no round, so its peers must not wait for it there.
void ProgressLoop::CloseFastAgreement() {
  if (!fast_agreement_ || negotiator_.pending_count() == 0 || closed_round_ == round()) return;
  closed_round_ = round();
  fast_agreement_->Close(closed_round_);
}

// Leaves the messages to send and the agreed operations in actions_.
Status ProgressLoop::Negotiate(TimePoint now, bool is_tick) {
  if (WasStopped(next_tick(), now)) negotiator_.SkipTimeUntil(now);
  const Status admitted = call_path_->Admit(fresh_, negotiator_, now);
  fresh_.clear();
  if (!admitted.ok()) return admitted;
  negotiator_.RestartCallTimers(
      [this](TimePoint began) { return options_.resources.StartOfTimeout(began); });
  if (Status status = control_.Receive(negotiator_, now); !status.ok()) return status;
  if (is_tick && negotiator_.NextDeadline() <= now) negotiator_.Tick(now);
  negotiator_.Take(actions_);
  CloseFastAgreement();
  ScheduleTick();
  const bool is_first_shutdown = PeerShutDown() && shut_down_peer() < 0;
  return is_first_shutdown && AbortArrivesSoon() ? board_->abort_status() : Status::Ok();
}

// Warns about stalls, and fails the operations that can never be agreed.
void ProgressLoop::ReportProblems() {
  if (!actions_.stalled.empty()) {
    for (const StallSummary& stall : actions_.stalled)
      shared_.queue.SetMissing(stall.name, stall.missing);
    for (StallWarning& warning :
         StallWarningsOf(options_.id, global_rank(), options_.global_ranks, options_.config,
                         shared_.labels(), actions_.stalled, shared_.calls)) {
      LogStall(std::move(warning));
    }
  }
  for (const auto& [name, status, entry] : actions_.reject) {
    if (entry == nullptr) continue;
    const bool is_direct = call_path_->Executes(*entry);
    if (is_direct) LogLateError(*entry, status);
    call_path_->Reject(*entry, status);
    if (!is_direct) urgent_->Reject(entry, options_.resources.JobFailureOr(status));
  }
  if (PeerShutDown()) shut_down_peer_.store(options_.global_ranks.Of(negotiator_.closed_by()));
  if (negotiator_.closed() && negotiator_.closed_by() != rank()) {
    shared_.p2p.Leave(negotiator_.closed_by());
    ScheduleTick();
    // The background thread finalizes NCCL.
    if (!has_peer_left_.exchange(true)) board_->flags(local_).doorbell.Wake();
  }
}

void ProgressLoop::RunTimers(TimePoint now, bool is_tick) {
  if (is_tick) {
    call_path_->Tick(now);
    shared_.p2p.Tick(now);
    ScheduleTick();
  }
  for (const auto& [bytes, began, ended] : shared_.bulk.TakeTimings())
    FeedAutotune(bytes, began, ended);
}

void ProgressLoop::ScheduleTick() {
  const TimePoint next = std::min(
      {negotiator_.NextDeadline(), call_path_->NextDeadline(), shared_.p2p.NextDeadline()});
  next_tick_.store(next);
}

// See CallPath::FinishLastCalls. On one host, the message on its way is the agreement.
void ProgressLoop::FinishLastCalls() {
  if (!options_.config.group.is_torch_group || shared_.queue.pending() == 0 ||
      !IsLossOfOtherRanks(board_->abort_status(), global_rank())) {
    return;
  }
  if (has_transport_) return call_path_->FinishLastCalls(negotiator_);
  if (!control_.Receive(negotiator_, Now()).ok()) return;
  negotiator_.Take(actions_);
  (void)Execute(Now());  // the abort is the root cause of any error
}

// The program may make no later call that could raise the error.
void ProgressLoop::LogLateError(const TensorEntry& entry, const Status& error) const {
  if (!entry.call.is_early || error.ok()) return;
  Log(LogLevel::kWarning, global_rank(),
      "a call has failed after it returned on this rank: " +
          shared_.calls.Describe(error.message()));
}

// Threads that wait for several negotiated operations wait at the same time. Direct calls are
// agreed in batches, after a thread has waited for one after the other.
void ProgressLoop::RecordArrivals(std::span<const ReadyOp> agreed, const LastArrival& last,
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
  shared_.account.AddCollectives(last.rank, agreed.size(), waited, now);
}

// Returns the operations that remain for the lanes.
std::span<ReadyOp> ProgressLoop::ConfirmCalls(std::span<ReadyOp> agreed) {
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
bool ProgressLoop::PeerShutDown() const {
  return !actions_.reject.empty() && negotiator_.closed() && negotiator_.closed_by() != rank();
}

// A peer may have left because it learned of a third rank's failure slightly before this rank.
// Waits briefly for that abort, which is the root cause.
bool ProgressLoop::AbortArrivesSoon() const {
  const ThreadPolling::Pause pause;
  const Status status =
      board_->Await(local_, wait_policy_, Now() + kAbortGracePeriod, [] { return false; });
  return status.code() != StatusCode::kTimeout;
}

// Handles one agreement at a time, so that all ranks form the same batches with the same tuning,
// however many agreements each receives per Step call. Messages that follow an agreement are
// sent after its operations have run, because children read no messages until then.
Status ProgressLoop::Execute(TimePoint now) {
  const auto& ends = actions_.agreement_ends;
  std::span<const NegotiatorActions::Outgoing> unsent = actions_.send;
  const auto send = [&](std::size_t count) HORA_REQUIRES(mutex_) {
    Status status = control_.Send(unsent.first(count));
    unsent = unsent.subspan(count);
    backed_up_.store(!control_.Flush());
    return status;
  };
  if (ends.empty()) return send(unsent.size());
  std::size_t begin = 0;
  auto next = actions_.tunings.begin();
  const auto apply_up_to = [&](std::size_t first) HORA_REQUIRES(mutex_) {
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
void ProgressLoop::AnnounceSymmetricMemory(std::span<const ReadyOp> agreed) {
  const auto announces = [](const ReadyOp& each) {
    return each->params.kind == OpKind::kBarrier && each->name == kSymmetricMemoryName &&
           each->error.ok();
  };
  if (std::ranges::none_of(agreed, announces)) return;
  urgent_->EnableSymmetricMemory(symmetric_);
  shared_.bulk.Add({.symmetric = symmetric_});
  symmetric_is_new_.store(false);
}

// Runs the urgent operations and queues the others on the bulk lane.
Status ProgressLoop::ExecuteLanes(std::span<ReadyOp> agreed) {
  for (const ReadyOp& each : agreed) {
    options_.observer->OnAgreed({options_.id, each->params.kind, each->name});
  }
  const auto priority = [](const ReadyOp& each) { return each->params.priority; };
  if (!std::ranges::is_sorted(agreed, std::greater<>(), priority)) {
    std::ranges::stable_sort(agreed, std::greater<>(), priority);
  }
  const auto is_urgent = [&](const ReadyOp& each) { return !IsBulk(*each, size_, tuning_); };
  if (!std::ranges::all_of(agreed, is_urgent)) {
    const auto bulk = std::ranges::stable_partition(agreed, is_urgent);
    AddByPriority(bulk, shared_.bulk);
    agreed = agreed.first(agreed.size() - bulk.size());
  }
  if (agreed.empty()) return Status::Ok();
  // Only the transport's own backend polls the network while it blocks.
  const auto is_compressed = [](const ReadyOp& each) { return each->params.compression.is_on(); };
  std::optional<ThreadPolling::Pause> pause;
  if (has_transport_ &&
      (!options_.network->runs_collectives() || std::ranges::any_of(agreed, is_compressed))) {
    pause.emplace();
  }
  const bool timed = options_.autotune != nullptr;
  const TimePoint began = timed ? Now() : TimePoint{};
  const std::uint64_t before = urgent_->moved_bytes();
  Status status = urgent_->Execute(agreed);
  if (timed && status.ok()) FeedAutotune(urgent_->moved_bytes() - before, began, Now());
  return status;
}

// Sends the whole agreement to the children before its collectives start. Otherwise a collective
// would wait for a child whose copy of the agreement is still queued here. Blocking cannot
// deadlock, because every rank has already been sent the agreement that a child is executing.
// Messages to the parent may stay queued.
Status ProgressLoop::FlushResponsesToChildren() {
  if (control_.FlushToChildren()) return Status::Ok();
  const ThreadPolling::Pause pause;
  const TimePoint began = Now();
  const auto format_message = [&](std::string_view advice) HORA_REQUIRES(mutex_) {
    return fmt::format("rank {} has tried for {:.3g} s to send responses to {}: {}", global_rank(),
                       Seconds(Now() - began), RanksText(control_.BlockedChildren()), advice);
  };
  const auto flush = std::bind_front(&ControlPlane::FlushToChildren, &control_);
  TimePoint warning = began + options_.config.stall_warning;
  const TimePoint deadline = began + Duration(options_.config.stall_abort);
  while (Now() < deadline) {
    Status status =
        board_->Await(local_, wait_policy_, std::min(deadline, Now() + kFlushPollInterval), flush);
    if (status.code() != StatusCode::kTimeout) return status;
    HandOffIfDue();
    if (Now() < warning) continue;
    Log(LogLevel::kWarning, global_rank(), format_message("are they stopped or busy?"));
    warning = TimePoint::max();
  }
  return Status(StatusCode::kStalled,
                format_message("timed out; check whether they are stopped or stuck"));
}

void ProgressLoop::ApplyTuning(const Tuning& tuning) {
  urgent_->Retune(tuning);
  shared_.bulk.Add({.agreed = {}, .tuning = tuning});
  const MutexLock lock(tuning_mutex_);
  tuning_ = tuning;
}

void ProgressLoop::FeedAutotune(std::uint64_t bytes, TimePoint began, TimePoint ended) {
  const auto tuning = options_.autotune->Step(bytes, began, ended);
  if (tuning) negotiator_.Retune(*tuning);
}

TensorEntry ProgressLoop::PrepareSymmetricMemory(std::shared_ptr<const SymmetricHeap> heap) {
  symmetric_ = std::move(heap);
  symmetric_is_new_.store(true);
  return {
      .request = {.name = std::string(kSymmetricMemoryName), .params = {.kind = OpKind::kBarrier}}};
}

void ProgressLoop::SendShutdown(Duration timeout) {
  negotiator_.Leave();
  actions_.clear();
  negotiator_.Take(actions_);
  const Status sent = control_.Send(actions_.send);
  const TimePoint flushed_by = Now() + timeout;
  while (sent.ok() && !control_.IsDrained() && Now() < flushed_by) YieldCore();
}

}  // namespace hora
