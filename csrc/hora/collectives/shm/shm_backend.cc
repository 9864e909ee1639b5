#include "hora/collectives/shm/shm_backend.h"

#include "hora/collectives/check_call.h"

namespace hora {
namespace {

Status Run(StagingWindows& windows, ReduceState& reduce, CollectiveCall& call) {
  switch (call.params.kind) {
    case OpKind::kAllreduce:
      return call.in_place == nullptr ? ShmAllreduce(windows, reduce, call)
                                      : ShmAllreduceInPlace(windows, reduce, call);
    case OpKind::kReducescatter:
      return ShmReducescatter(windows, reduce, call);
    case OpKind::kAllgather:
      return ShmAllgather(windows, call);
    case OpKind::kAlltoall:
      return ShmAlltoall(windows, call);
    case OpKind::kBroadcast:
      return ShmBroadcast(windows, call);
    case OpKind::kBarrier:
    case OpKind::kJoin:
      return Status::Ok();  // negotiation has already synchronized the ranks
  }
  return Status::Ok();
}

}  // namespace

ShmBackend::ShmBackend(std::shared_ptr<Board> board, ShmLaneOptions options)
    : windows_(std::move(board), std::move(options)),
      reduce_(windows_.size(), windows_.ranges().max_threads()) {}

bool ShmBackend::Supports(const OpParams& params) const { return SupportedOnCpu(params); }

void ShmBackend::Retune(const Tuning& tuning) {
  windows_.set_chunk_bytes(tuning.chunk_bytes);
  reduce_.small_bytes = tuning.small_allreduce_bytes;
}

Status ShmBackend::Execute(CollectiveCall& call) {
  if (!failure_.ok()) return failure_;
  CheckCall(call, windows_.self(), windows_.size());
  windows_.ranges().Begin(call);
  failure_ = Run(windows_, reduce_, call);
  return failure_;
}

}  // namespace hora
