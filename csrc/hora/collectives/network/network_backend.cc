#include "hora/collectives/network/network_backend.h"

#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/single_rank.h"
#include "hora/net/transport/thread_polling.h"

namespace hora {

bool NetworkBackend::Supports(const OpParams& params) const { return SupportedOnCpu(params); }

Status NetworkBackend::Execute(CollectiveCall& call) {
  if (!failure_.ok()) return failure_;
  Check(chains_.empty(), "the pipeline is empty during a blocking call");
  const OpKind kind = call.params.kind;
  if (!TraitsOf(kind).has_tensors) return Status::Ok();  // already negotiated
  if (kind != OpKind::kAlltoall) CheckCall(call, options_.rank, layout_.size());
  if (call.size == 1) {
    RunSingleRank(call);
    return Status::Ok();
  }
  Start(call, nullptr);
  const Result<bool> is_finished = AwaitOldest([] { return false; }, Duration::max());
  return is_finished ? Status::Ok() : is_finished.error();
}

bool NetworkBackend::TryStart(const CollectiveCall& call) {
  if (call.size == 1) return false;
  Start(call, nullptr);
  return true;
}

void NetworkBackend::Start(CollectiveCall first, NextCall next) {
  if (!failure_.ok()) return;  // AwaitOldest reports it
  if (!runner_) {
    runner_.emplace(*options_.transport, options_.context,
                    NetworkGroup{options_.rank, layout_, options_.peers, racks_},
                    WakeCallback(options_));
  }
  chains_.push_back({.operation = ++last_operation_, .next = std::move(next)});
  StartCall(chains_.back(), std::move(first));
}

void NetworkBackend::StartCall(Chain& chain, CollectiveCall call) {
  chain.kind = call.params.kind;
  runner_->Start(
      {.operation = chain.operation, .signature = chain.started_calls++, .call = std::move(call)});
}

Result<bool> NetworkBackend::AwaitOldest(const std::function<bool()>& should_return,
                                         Duration poll_interval) {
  if (!failure_.ok()) return Fail(failure_);
  Check(!chains_.empty(), "a chain has started");
  if (Status status = AdvanceUntil(should_return, poll_interval); failure_.ok())
    failure_ = std::move(status);
  if (!failure_.ok()) {
    Cancel();
    return Fail(failure_);
  }
  if (!chains_.front().is_finished) return false;
  chains_.erase(chains_.begin());
  return true;
}

// Also returns once the oldest chain has finished, or Advance has set failure_.
Status NetworkBackend::AdvanceUntil(const std::function<bool()>& should_return,
                                    Duration poll_interval) {
  const Chain& oldest = chains_.front();
  if (oldest.is_finished) return Status::Ok();
  TimePoint seen_transfer = runner_->last_transfer();
  const auto has_work = [&] { return runner_->NeedsAttention() || should_return(); };
  const auto step = [&] {
    using enum WaitStep;
    const TimePoint transfer = runner_->last_transfer();
    const bool has_advanced = std::exchange(seen_transfer, transfer) != transfer;
    const bool needs_attention = runner_->NeedsAttention();
    if (needs_attention) Advance();
    if (oldest.is_finished || !failure_.ok() || should_return()) return kDone;
    return needs_attention || has_advanced ? kProgress : kIdle;
  };
  Status status = AwaitEndpoint(options_, has_work, std::cref(step), poll_interval);
  if (status.code() != StatusCode::kTimeout) return status;
  return TransferTimeoutError(options_, ToString(oldest.kind),
                              runner_->AwaitedRanks(oldest.operation));
}

void NetworkBackend::Advance() {
  finished_.clear();
  runner_->Progress(finished_);
  for (const FinishedCall& call : finished_) {
    Chain& chain = chains_[call.operation - chains_.front().operation];
    Check(call.status.code() != StatusCode::kMismatch, "the ranks have agreed on all sizes");
    if (!call.status.ok()) {
      failure_ = ConnectionError(options_, ToString(chain.kind), call.peer, call.status);
      return;
    }
    std::optional<CollectiveCall> next;
    if (chain.next) {
      const ThreadPolling::Pause pause;  // the other chains' data moves while a codec computes
      next = chain.next();
    }
    chain.is_finished = !next;
    if (next) StartCall(chain, std::move(*next));
  }
}

void NetworkBackend::Cancel() {
  for (const Chain& chain : chains_) runner_->Cancel(chain.operation);
  chains_.clear();
}

}  // namespace hora
