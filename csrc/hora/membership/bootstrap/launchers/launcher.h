// The interface between a rank and the program that started it.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/membership/bootstrap/bootstrap.h"

namespace hora::bootstrap {

// A rank's view of its launcher. Owns the listener of the bootstrap and, on rank 0, the store
// server, so it must outlive the group. A process keeps one launcher for all of its groups:
//
//   Connect, then form the group, then OnRendezvousComplete, ..., OnGroupLeft, Connect, ...
//
// If the group fails to form, the process calls OnGroupLeft too. Not thread-safe.
class Launcher {
 public:
  virtual ~Launcher() = default;

  // Returns the bootstrap for the next group, and raises the limit on file descriptors for it.
  // Blocks for at most `timeout`; a CancellationScope ends the wait. An invalid variable is
  // kInvalidArgument, and is reported to the peers that can be reached.
  virtual Result<Bootstrap> Connect(Duration timeout);

  // Records that all ranks have connected, and removes the data of the rendezvous.
  virtual void OnRendezvousComplete();

  // Records that this rank has left its group or failed to join it.
  void OnGroupLeft() { has_left_ = true; }

  // Reports to the reachable peers why this rank will not join, before or after Connect. Blocks for
  // a few seconds at most.
  virtual void ReportInitFailure(std::string_view cause);

  // Removes the data of an incomplete rendezvous. The destructor does so too. Idempotent.
  virtual void FinishRendezvous() {}

  const std::optional<Bootstrap>& bootstrap() const { return bootstrap_; }
  bool has_joined() const { return has_joined_; }
  bool has_left() const { return has_left_; }

 protected:
  // Returns the first bootstrap.
  virtual Result<Bootstrap> FirstBootstrap(Duration timeout) = 0;
  // Publishes `message` in the bootstrap store, in place of the first bootstrap.
  virtual void PublishError(const std::string& /*message*/) {}

  std::optional<Bootstrap> bootstrap_;
  bool has_joined_ = false;  // all ranks of the current generation have connected
  bool has_left_ = false;    // this rank has left that generation or failed to join it
};

}  // namespace hora::bootstrap
