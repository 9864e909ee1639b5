// GPU collectives over NCCL.
#pragma once

#include <memory>
#include <optional>
#include <string_view>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/nccl/nccl_communicator.h"
#include "hora/collectives/nccl/nccl_ops.h"
#include "hora/cuda/device_memory.h"

namespace hora {

struct NcclBackendOptions {
  // Call NCCL even in a group of one rank, where a copy would suffice. For diagnostics and tests,
  // because a single GPU cannot exercise NCCL in any other way.
  bool call_for_single_rank = false;
  ReclaimMemory reclaim_memory;    // called before reporting out of memory; may be empty
  bool registers_buffers = false;  // see NcclFusionMemory; equal on all ranks
};

// Owns a communicator and a fusion buffer on its device. A fused batch is packed by one kernel,
// reduced in place and unpacked by another. A single tensor is copied only if it is scaled or not
// contiguous. Execute returns once the work is enqueued on call.stream; a caller that waits for the
// stream must poll Check. Destroy the backend only after the streams have finished, or after Abort.
//
// Reduces float16, bfloat16, float32 and float64 (scaled only in sums and averages); 8-, 32- and
// 64-bit integers (neither scaled nor averaged); bool; complex64/128 (sum and average); and 8-bit
// floats (sum) if NCCL and the device support them. Transfers any dtype. Does not run Adasum.
// Absent ranks contribute the identity element. NCCL determines how min and max treat NaN.
class NcclBackend final : public CollectiveBackend {
 public:
  NcclBackend(std::shared_ptr<DeviceRuntime> runtime, int device,
              std::unique_ptr<NcclCommunicator> communicator,
              const NcclBackendOptions& options = {});

  std::string_view name() const override { return "nccl"; }
  bool Supports(const OpParams& params) const override;
  void Retune(const Tuning&) override {}  // NCCL tunes itself
  Status Execute(CollectiveCall& call) override;

  // Both are thread-safe. Abort, or a non-OK Check, fails the group and unblocks its streams.
  Status Check() { return communicator_->Check(); }
  void Abort(const Status& cause) { communicator_->Abort(cause); }
  // See NcclCommunicator. If Shutdown returns false, NCCL hangs and the backend must be leaked.
  void BeginShutdown() { communicator_->BeginShutdown(); }
  void AwaitShutdown(TimePoint until) { communicator_->AwaitShutdown(until); }
  bool Shutdown(TimePoint deadline) { return communicator_->Shutdown(deadline); }

 private:
  std::optional<NcclReduction> ReductionOf(const OpParams& params) const;
  Status Enqueue(CollectiveCall& call);

  const std::shared_ptr<DeviceRuntime> runtime_;
  const int device_;
  const bool call_for_single_rank_;
  NcclFusionMemory memory_;
  // Destroyed before memory_, so that no work that uses the memory remains on a stream.
  const std::unique_ptr<NcclCommunicator> communicator_;
  int compute_major_ = 0;
};

}  // namespace hora
