// TreePosition: a rank's parent, children and subtree in the control tree.
#pragma once

#include <vector>

#include "hora/base/rank_set.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// Ranks [first, end).
struct RankRange {
  int first = 0;
  int end = 0;

  bool Contains(int rank) const { return rank >= first && rank < end; }
  int count() const { return end - first; }
  RankSet ToSet() const;  // uses one bit for every rank below `end`

  friend bool operator==(const RankRange&, const RankRange&) = default;
};

// Ranks are numbered in preorder, so every subtree is a range, and adjacent ranks, such as those of
// one host, are close in the tree. The subtrees of a node differ in size by at most one, so the
// tree is as shallow as the fan-out allows.
struct TreePosition {
  int rank = 0;
  int size = 1;
  int parent = -1;            // -1 for the root
  std::vector<int> children;  // ascending
  RankRange subtree{0, 1};    // this rank and its descendants

  std::vector<int> neighbors() const {  // the children and the parent
    std::vector<int> all = children;
    if (!is_root()) all.push_back(parent);
    return all;
  }
  bool is_root() const { return parent < 0; }
  RankRange SubtreeOf(int child) const;  // `child` must be in `children`
  static TreePosition Of(int rank, int size, int fan_out);
  // For several hosts: the first ranks of the hosts form a tree, and each is the root of its own
  // host's tree. One message per host crosses the network, and subtrees are still ranges. A first
  // rank can have up to twice `fan_out` children.
  static TreePosition Of(int rank, const HostLayout& layout, int fan_out);
};

}  // namespace hora
