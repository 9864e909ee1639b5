// One rank's links in the control tree. Serializes and deserializes the negotiator's messages.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/control/link.h"
#include "hora/negotiation/negotiator.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Owns the links to the parent and the children. Never blocks. Requires the progress lock unless
// noted.
class ControlPlane {
 public:
  struct Edge {
    int neighbor = -1;
    std::unique_ptr<Link> link;
    bool to_child = true;
  };

  // `global_ranks` translates neighbors to global ranks for error messages.
  explicit ControlPlane(std::vector<Edge> edges, RankMap global_ranks = {})
      : edges_(std::move(edges)), global_ranks_(std::move(global_ranks)) {}

  // Returns true if Receive or Flush has work to do. Thread-safe.
  bool NeedsAttention() const;

  // Passes all received messages to the negotiator. Fails on an invalid message or a broken link.
  Status Receive(Negotiator& negotiator, TimePoint now);
  Status Send(std::span<const NegotiatorActions::Outgoing> outgoing);
  bool Flush();      // returns true if nothing is left to send
  bool IsDrained();  // see Link
  bool FlushToChildren() { return BlockedChildren().empty(); }
  RankSet BlockedChildren();  // global ranks of the children whose links are full

 private:
  std::vector<Edge> edges_;
  RankMap global_ranks_;
  std::vector<std::byte> frame_;  // reused, so that the steady state does not allocate
};

}  // namespace hora
