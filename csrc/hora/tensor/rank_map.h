// The mapping between the group ranks of a process set and global ranks.
#pragma once

#include <utility>
#include <vector>

#include "hora/base/rank_set.h"

namespace hora {

// The engine numbers the ranks of a process set from 0, but messages to users must show global
// ranks. A default-constructed map is the identity, for the global set. A value type.
class RankMap {
 public:
  RankMap() = default;
  explicit RankMap(std::vector<int> global_ranks) : global_(std::move(global_ranks)) {}

  // Converts group ranks to global ranks.
  int Of(int rank) const {
    return global_.empty() ? rank : global_[static_cast<std::size_t>(rank)];
  }
  RankSet Of(const RankSet& ranks) const;
  // Returns the map of a subgroup that consists of `group_ranks`, in that order.
  RankMap Subset(const std::vector<int>& group_ranks) const;
  // Returns -1 if the rank is not in the set. The identity map does not check the range.
  int GroupRankOf(int global_rank) const;
  bool is_global() const { return global_.empty(); }
  const std::vector<int>& ranks() const { return global_; }

 private:
  std::vector<int> global_;
};

}  // namespace hora
