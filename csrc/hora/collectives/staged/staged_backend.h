// Collectives of device tensors, staged through pinned host memory.
#pragma once

#include <functional>
#include <memory>
#include <string_view>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/staged/chunk_pipeline.h"
#include "hora/collectives/staged/device_pipeline.h"
#include "hora/collectives/staged/staging_options.h"
#include "hora/collectives/staged/transfers.h"
#include "hora/cuda/device_memory.h"

namespace hora {

// Used between hosts, and where NCCL is missing or unusable. The host backend `inner` runs the
// collective, including scaling and averaging. The caller owns and tunes `inner`, may use it while
// no call is in flight, and must keep it alive. Supports Adasum and all that `inner` supports.
// Allreduce and broadcast run in a ChunkPipeline. Other operations are staged whole.
//
// Not thread-safe. Copies run on two internal streams, ordered within call.stream. A call has
// finished once its last copy to the device is enqueued. Execute and AwaitOldest wait for the
// device to copy this rank's operand and to finish with the memory of earlier operations; Start
// never waits. Waits check `abort_reason` every millisecond, yield to urgent work, and time out
// with kStalled. kInternal means that the device is lost. Every failure is permanent.
class StagedBackend final : public CollectiveBackend, public DevicePipeline {
 public:
  // The destructor waits for the device up to the timeout, and leaks the pinned memory if the
  // device is still busy.
  StagedBackend(std::shared_ptr<DeviceRuntime> runtime, int device,
                std::shared_ptr<PinnedPool> pinned, CollectiveBackend& inner,
                StagingOptions options);

  std::string_view name() const override { return "staged"; }
  bool Supports(const OpParams& params) const override;
  void Retune(const Tuning& /*tuning*/) override {}  // the owner tunes the inner backend
  Status Execute(CollectiveCall& call) override;

  bool CanStart(const CollectiveCall& call) const override;
  Status Start(CollectiveCall call, Prerequisites prerequisites) override;
  Result<bool> AwaitOldest(const std::function<bool()>& should_return) override;
  void Cancel() override { chunks_.Cancel(); }

  // One step of AwaitOldest, for a thread that serves several backends. See ChunkPipeline.
  Status Advance(const std::function<bool()>& should_return);
  bool is_oldest_finished() const { return chunks_.is_oldest_finished(); }

 private:
  // Runs `step` unless the backend has failed, and records its failure.
  template <class Step>
  Status RunStep(const Step& step);

  const StagingOptions options_;
  CollectiveBackend& inner_;
  StagingTransfers transfers_;
  ChunkPipeline chunks_;
  Status failure_;
  bool is_in_step_ = false;  // stays set after an exception
};

}  // namespace hora
