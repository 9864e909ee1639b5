// Numbers the ranks of a group so that the hosts of each rack are consecutive.
#pragma once

#include <vector>

#include "hora/collectives/network/collective_runner.h"

namespace hora {

// The new number of a rank is its *position*. Racks are sorted by their numbers, and the ranks of a
// rack keep their order. An immutable value.
class RackOrder {
 public:
  explicit RackOrder(const NetworkGroup& group);

  const HostLayout& layout() const { return layout_; }  // of the positions
  const std::vector<int>& rack_sizes() const { return rack_sizes_; }
  const RankMap& ranks() const { return ranks_; }  // maps positions to group ranks
  const RankMap& peers() const { return peers_; }  // maps positions to the transport's peers
  int PositionOfRank(int rank) const;

  // Replaces the group ranks in `call` by positions.
  void Renumber(NetworkCall& call) const;

 private:
  template <class T>
  void Reorder(std::vector<T>& by_rank) const;

  HostLayout layout_;
  std::vector<int> rack_sizes_;
  RankMap ranks_;
  RankMap peers_;
  std::vector<int> positions_;  // by rank; empty if they are equal
};

}  // namespace hora
