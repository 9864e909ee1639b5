#include "hora/collectives/network/network_backend.h"

#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/single_rank.h"

namespace hora {

bool NetworkBackend::Supports(const OpParams& params) const { return SupportedOnCpu(params); }

Status NetworkBackend::Execute(CollectiveCall& call) {
  if (!failure_.ok()) return failure_;
  const OpKind kind = call.params.kind;
  if (kind == OpKind::kBarrier || kind == OpKind::kJoin) return Status::Ok();  // already negotiated
  if (kind != OpKind::kAlltoall) CheckCall(call, options_.rank, layout_.size());
  if (call.size > 1) return failure_ = Run(call);
  RunSingleRank(call);
  return Status::Ok();
}

Status NetworkBackend::Run(const CollectiveCall& call) {
  if (!runner_) {
    runner_.emplace(*options_.transport, options_.context,
                    NetworkGroup{options_.rank, layout_, options_.peers, racks_},
                    WakeCallback(options_));
  }
  finished_.clear();
  runner_->Start({.operation = ++calls_, .call = call});
  TimePoint seen_transfer = runner_->last_transfer();
  const auto has_work = [this] { return runner_->NeedsAttention(); };
  Status status = AwaitEndpoint(options_, has_work, [this, &seen_transfer] {
    using enum WaitStep;
    const TimePoint transfer = runner_->last_transfer();
    const bool has_advanced = std::exchange(seen_transfer, transfer) != transfer;
    if (!runner_->NeedsAttention()) return has_advanced ? kProgress : kIdle;
    runner_->Progress(finished_);
    return finished_.empty() ? kProgress : kDone;
  });
  const std::string_view op_name = ToString(call.params.kind);
  if (status.code() == StatusCode::kTimeout) {
    status = TransferTimeoutError(options_, op_name, runner_->AwaitedRanks(calls_));
  }
  if (!status.ok()) {
    runner_->Cancel(calls_);
    return status;
  }
  const FinishedCall& result = finished_.front();
  Check(result.status.code() != StatusCode::kMismatch, "the ranks have agreed on all sizes");
  return result.status.ok() ? status
                            : ConnectionError(options_, op_name, result.peer, result.status);
}

}  // namespace hora
