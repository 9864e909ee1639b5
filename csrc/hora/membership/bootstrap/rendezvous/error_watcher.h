// Forwards errors from the bootstrap store to the ranks that wait at the endpoint.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "hora/membership/bootstrap/bootstrap.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"

namespace hora::bootstrap {

// Waits for a published error until its destruction, and broadcasts the first one.
//
// Each source has a thread. After an error, the watcher calls `unpublish` so that no more ranks
// find the endpoint, then repeats the broadcast for a few seconds. A late rank either receives the
// broadcast, or is disconnected and reads the error from the store.
class ErrorWatcher {
 public:
  // The listener of `bootstrap`, if it has one, is non-blocking and outlives the watcher.
  ErrorWatcher(const Bootstrap& bootstrap, const std::vector<std::shared_ptr<ErrorSource>>& sources,
               std::function<void()> unpublish);
  // Stops the threads, and abandons one that does not stop within two seconds. After a broadcast,
  // rank 0 first gives late ranks up to a second to read it. Safe in a forked child.
  ~ErrorWatcher();
  ErrorWatcher(const ErrorWatcher&) = delete;
  ErrorWatcher& operator=(const ErrorWatcher&) = delete;

 private:
  struct Broadcaster;
  struct Watch;

  const int owner_pid_;
  const std::shared_ptr<Broadcaster> broadcaster_;
  std::unique_ptr<std::vector<Watch>> watches_;
};

}  // namespace hora::bootstrap
