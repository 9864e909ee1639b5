// The replies to a completed rendezvous, which must stay small although all ranks need all
// payloads.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "hora/base/result.h"
#include "hora/membership/store/message.h"
#include "hora/membership/store/rendezvous_state.h"

namespace hora {

// The tree along which the ranks of a large job relay the payloads. The first `fan_out` ranks get
// them from the store, and every rank passes them on to at most `fan_out` children.
struct RelayTree {
  int size = 1;
  int fan_out = 0;  // 0 if all ranks get the payloads from the store

  std::optional<int> ParentOf(int rank) const;
  std::vector<int> ChildrenOf(int rank) const;
};

// Returns the replies for `completed`, which holds a RendezvousReply and its members in rank order.
// With a nonzero `send_limit`, the fan-out is the largest with which neither the store nor a rank
// sends more than that many bytes of payloads, but at least 2.
std::vector<RendezvousState::Outcome> PlanReplies(RendezvousState::Outcome completed,
                                                  std::uint64_t send_limit);

// Returns the result that `reply` describes for `rank`, or kInternal if it does not fit the job.
Result<RendezvousResult> ReadReply(RendezvousReply reply, int rank, int size);

}  // namespace hora
