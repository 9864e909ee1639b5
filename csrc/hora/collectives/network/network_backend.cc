#include "hora/collectives/network/network_backend.h"

#include "hora/base/check.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/single_rank.h"

namespace hora {

bool NetworkBackend::Supports(const OpParams& params) const { return SupportedOnCpu(params); }

Status NetworkBackend::Execute(CollectiveCall& call) {
  if (!failure_.ok()) return failure_;
  const OpKind kind = call.params.kind;
  if (kind == OpKind::kBarrier || kind == OpKind::kJoin) return Status::Ok();  // already negotiated
  if (kind != OpKind::kAlltoall) CheckCall(call, waiter_.options().rank, layout_.size());
  if (call.size > 1) return failure_ = Run(call);
  RunSingleRank(call);
  return Status::Ok();
}

Status NetworkBackend::Run(const CollectiveCall& call) {
  const EndpointWaiterOptions& options = waiter_.options();
  if (!runner_) {
    runner_.emplace(waiter_.endpoint(), NetworkGroup{options.rank, layout_, options.peers, racks_});
  }
  finished_.clear();
  runner_->Start({.operation = ++calls_, .call = call});
  Status status = waiter_.Await([this] {
    using enum EndpointWaiter::Step;
    if (!runner_->NeedsAttention()) return kIdle;
    runner_->Progress(finished_);
    return finished_.empty() ? kProgress : kDone;
  });
  const std::string_view op_name = ToString(call.params.kind);
  if (status.code() == StatusCode::kTimeout) {
    status = TransferTimeoutError(options, op_name, runner_->AwaitedRanks(calls_));
  }
  if (!status.ok()) {
    runner_->Cancel(calls_);
    return status;
  }
  const FinishedCall& result = finished_.front();
  Check(result.status.code() != StatusCode::kMismatch, "the ranks have agreed on all sizes");
  return result.status.ok() ? status
                            : ConnectionError(options, op_name, result.peer, result.status);
}

}  // namespace hora
