#include "hora/collectives/nccl/nccl_backend.h"

#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/check_call.h"
#include "hora/cuda/device_guard.h"

namespace hora {

NcclBackend::NcclBackend(std::shared_ptr<DeviceRuntime> runtime, int device,
                         std::unique_ptr<NcclCommunicator> communicator,
                         const NcclBackendOptions& options)
    : runtime_(std::move(runtime)),
      device_(device),
      call_for_single_rank_(options.call_for_single_rank),
      memory_(runtime_, device, *communicator, options.reclaim_memory, options.registers_buffers),
      communicator_(std::move(communicator)) {
  const Result<DeviceProperties> properties = runtime_->GetProperties(device);
  if (properties) compute_major_ = properties->compute_major;
}

std::optional<NcclReduction> NcclBackend::ReductionOf(const OpParams& params) const {
  const DType component = ComponentOf(params.dtype);
  const bool averages = params.reduce_op == ReduceOp::kAverage;
  const bool adds = averages || params.reduce_op == ReduceOp::kSum;
  const bool scales = params.prescale != 1.0 || params.postscale != 1.0;
  // Averaging or scaling integers needs exact sums, which would overflow in NCCL. A scaled min,
  // max or product must be rounded once, but would be rounded twice here.
  if (IsInteger(component) && (averages || scales)) return std::nullopt;
  if (scales && !adds && component != DType::kBool) return std::nullopt;
  return NcclReductionOf(params.dtype, params.reduce_op, communicator_->library().version(),
                         compute_major_);
}

Status NcclBackend::Enqueue(CollectiveCall& call) {
  const NcclCommunicatorOptions& options = communicator_->options();
  CheckCall(call, options.rank, options.size);
  const DeviceGuard guard(*runtime_, device_);  // NCCL uses the thread's current device
  if (!guard.status().ok()) return guard.status();
  NcclOps ops(*runtime_, communicator_.get(), memory_, call);
  if (options.size == 1 && !call_for_single_rank_) return ops.RunSingleRank();
  switch (call.params.kind) {
    case OpKind::kAllreduce:
    case OpKind::kReducescatter: {
      const std::optional<NcclReduction> reduction = ReductionOf(call.params);
      hora::Check(reduction.has_value(), "NCCL supports the reduction");
      return call.params.kind == OpKind::kAllreduce ? ops.Allreduce(*reduction)
                                                    : ops.Reducescatter(*reduction);
    }
    case OpKind::kAllgather:
      return ops.Allgather();
    case OpKind::kBroadcast:
      return ops.Broadcast();
    case OpKind::kAlltoall:
      return ops.Alltoall();
    case OpKind::kBarrier:
    case OpKind::kJoin:
      return Status::Ok();  // negotiation has already synchronized the ranks
  }
  return Status::Ok();
}

bool NcclBackend::Supports(const OpParams& params) const {
  if (params.device.type != DeviceType::kCuda) return false;
  return !TraitsOf(params.kind).reduces || ReductionOf(params).has_value();
}

Status NcclBackend::Execute(CollectiveCall& call) {
  const Status status = Enqueue(call);
  if (status.ok()) return status;
  // Abort, or the peers would wait for an operation that this rank never enqueued.
  Abort(status);
  // hora has validated the arguments, so an invalid-argument error from NCCL is an internal error.
  if (status.code() != StatusCode::kInvalidArgument) return status;
  return Status(StatusCode::kInternal, status.message());
}

}  // namespace hora
