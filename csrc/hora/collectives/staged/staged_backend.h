// Collectives of device tensors, staged through pinned host memory.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <string_view>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/preemption.h"
#include "hora/cuda/device_memory.h"
#include "hora/tensor/rank_map.h"

namespace hora {

struct StagingOptions {
  int rank = 0;                                  // rank in the inner backend
  RankMap global_ranks;                          // for errors
  std::size_t chunk_bytes = 4u << 20;            // a codec may use more; equal on all ranks
  Duration timeout = std::chrono::seconds(300);  // for copying one chunk
  std::function<Status()> abort_reason;          // non-OK once the group is aborted; may be empty
  PreemptionHooks preemption;                    // may be empty
};

// Used where NCCL is missing or unusable, for example if ranks share a GPU. The host backend
// `inner` runs the collective, including scaling and averaging. The caller owns and tunes `inner`,
// may use it between calls, and must keep it alive. Supports Adasum and all that `inner` supports.
//
// Allreduce and broadcast are pipelined: chunk i + 1 is copied to the host while chunk i is
// processed and chunk i - 1 is copied back. Each chunk is one call of the inner backend, so the
// boundaries depend only on sizes that are equal on all ranks. Other operations are staged whole.
//
// Not thread-safe. Copies run on two internal streams, ordered within call.stream. Execute returns
// once the last copy to the device is enqueued. It waits for the device to copy this rank's operand
// and to finish with the memory of earlier operations. Waits check `abort_reason` every
// millisecond, yield to urgent work, and time out with kStalled. kInternal means that the device is
// lost. Every failure is permanent.
class StagedBackend final : public CollectiveBackend {
 public:
  StagedBackend(std::shared_ptr<DeviceRuntime> runtime, int device,
                std::shared_ptr<PinnedPool> pinned, CollectiveBackend& inner,
                StagingOptions options);
  // Waits for the device up to the timeout. Leaks the pinned memory if the device is still busy.
  ~StagedBackend() override;

  std::string_view name() const override { return "staged"; }
  bool Supports(const OpParams& params) const override;
  void Retune(const Tuning& tuning) override;  // no-op: the owner tunes the inner backend
  Status Execute(CollectiveCall& call) override;

 private:
  class State;
  std::unique_ptr<State> state_;
};

}  // namespace hora
