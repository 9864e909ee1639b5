// Distinguishes the loss of ranks from the failures that end a whole group or job.
#pragma once

#include "hora/base/status.h"

namespace hora {

// Returns whether `cause` reports that cause.ranks() have exited, and that the global rank `self`
// is not one of them. The remaining ranks can then still communicate with each other.
inline bool IsLossOfOtherRanks(const Status& cause, int self) {
  const bool is_end =
      cause.code() == StatusCode::kPeerFailed || cause.code() == StatusCode::kShutDown;
  return is_end && cause.reason() == ErrorReason::kPeerExited && !cause.ranks().empty() &&
         !cause.ranks().Contains(self);
}

}  // namespace hora
