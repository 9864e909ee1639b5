// The calls that a backend runs at the same time, so that their latencies overlap.
#pragma once

#include <functional>
#include <optional>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/collectives/collective_backend.h"

namespace hora {

// Runs *chains* of calls. The calls of one chain run one after another, and different chains
// overlap. All ranks must start the same chains in the same order, but each rank may await them
// whenever it likes. Not thread-safe.
class CallPipeline {
 public:
  // Returns the call that follows the one that has just finished, or nullopt to end the chain.
  using NextCall = std::function<std::optional<CollectiveCall>()>;

  virtual ~CallPipeline() = default;

  // Starts a chain without blocking. `next` may be empty, and runs inside AwaitOldest. No message
  // may leave before the next AwaitOldest. The memory of the calls is in use until the chain is
  // removed.
  virtual void Start(CollectiveCall first, NextCall next) = 0;

  // Advances all chains until the oldest has finished, removes that chain and returns true. Returns
  // false earlier if `should_return` does; unless the thread that makes it true rings the
  // doorbell, that may take `poll_interval`. Fails like CollectiveBackend::Execute, and then
  // removes all chains.
  virtual Result<bool> AwaitOldest(const std::function<bool()>& should_return,
                                   Duration poll_interval) = 0;

  // Removes all chains. If there were any, the ranks are out of sync.
  virtual void Cancel() = 0;
};

}  // namespace hora
