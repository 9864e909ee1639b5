// The GPU calls that run at the same time, so that the link is busy between two of them.
#pragma once

#include <functional>
#include <vector>

#include "hora/base/result.h"
#include "hora/collectives/collective_backend.h"
#include "hora/cuda/device_memory.h"

namespace hora {

// As CallPipeline, for device memory. All ranks must start the same calls in the same order, but
// each rank may await them whenever it likes. While calls are in flight, nothing else may use the
// backends of the pipeline. Not thread-safe. Fails like CollectiveBackend::Execute.
class DevicePipeline {
 public:
  // The conditions of a call's start.
  struct Prerequisites {
    std::vector<EventPool::Lease> ready;  // the call also follows the work already on its stream
    bool is_reserved = false;             // all ranks hold a reservation of their LaunchLock
  };

  virtual ~DevicePipeline() = default;

  // Returns whether Start accepts the call. Ignores its streams. The same on all ranks.
  virtual bool CanStart(const CollectiveCall& call) const = 0;
  virtual Status Start(CollectiveCall call, Prerequisites prerequisites) = 0;
  // Advances all calls until the oldest is enqueued on its stream, removes that call and returns
  // true. Returns false earlier as CallPipeline::AwaitOldest does.
  virtual Result<bool> AwaitOldest(const std::function<bool()>& should_return) = 0;
  // Removes all calls, and makes their streams wait for the copies in flight. If there were any,
  // the ranks are out of sync.
  virtual void Cancel() = 0;
};

}  // namespace hora
