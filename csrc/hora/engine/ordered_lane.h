// Collectives in program order, which need no negotiation: every rank makes the same calls.
#pragma once

#include <memory>
#include <mutex>

#include "hora/base/status.h"
#include "hora/collectives/collective_backend.h"
#include "hora/engine/lanes/device_context.h"
#include "hora/engine/lanes/device_lane.h"

namespace hora {

// Owns the backends of this lane: `host` for host memory, `device` for memory of the rank's GPU.
// One thread at a time runs a call, and holds the lock meanwhile.
class OrderedLane {
 public:
  struct Outcome {
    Status status;
    // Nothing was done, and the set goes on. Otherwise a status that is not OK is the set's end.
    bool is_refused = false;
  };

  OrderedLane(std::unique_ptr<CollectiveBackend> host, std::unique_ptr<DeviceLane> device,
              std::shared_ptr<DeviceContext> rank_device);

  std::unique_lock<std::mutex> Lock() { return std::unique_lock(mutex_); }
  std::unique_lock<std::mutex> TryLock() { return std::unique_lock(mutex_, std::try_to_lock); }

  // With the lock held. Blocks until the call is done; memory of a GPU: until it is on call.stream.
  Outcome Run(CollectiveCall& call);

  DeviceLane& device() const { return *device_; }

 private:
  Outcome RunOnDevice(CollectiveCall& call);

  std::mutex mutex_;
  const std::unique_ptr<CollectiveBackend> host_;
  const std::unique_ptr<DeviceLane> device_;  // uses host_
  const std::shared_ptr<DeviceContext> rank_device_;
};

}  // namespace hora
