// The tree over a group's ranks that all network algorithms follow.
#pragma once

#include <array>
#include <vector>

#include "hora/tensor/host_layout.h"

namespace hora {

// Consecutive ranks, or consecutive nodes of one height.
struct IndexRange {
  int begin = 0;
  int end = 0;

  int size() const { return end - begin; }
  bool Contains(int index) const { return begin <= index && index < end; }
};

// A function of the layout alone. The nodes of height 0 are the ranks. Their parents are the hosts,
// unless every host has one rank. Each higher node has at most kMaxFanOut children. Level k joins
// the nodes of height k into their parents. An immutable value.
class RankTree {
 public:
  static constexpr int kMaxFanOut = 16;
  static constexpr int kMaxLevels = 9;
  // At each level, the position of a rank's ancestor among its siblings.
  using Path = std::array<int, kMaxLevels>;

  explicit RankTree(const HostLayout& layout);

  int levels() const { return static_cast<int>(heights_.size()) - 1; }
  int size() const { return nodes(0); }
  int hosts() const { return nodes(host_height_); }
  // Returns the height of the hosts, which is also the first level that uses the network.
  int host_height() const { return host_height_; }
  // Returns the most children of a node above the hosts. With one host, returns its rank count.
  int fan_out() const { return fan_out_; }

  int nodes(int height) const { return static_cast<int>(At(height).first_rank.size()) - 1; }
  int NodeOf(int height, int rank) const;
  IndexRange RanksOf(int height, int node) const;
  IndexRange ChildrenOf(int height, int node) const;
  // Returns the ranks below the ancestor of `rank`.
  IndexRange SubtreeOf(int height, int rank) const { return RanksOf(height, NodeOf(height, rank)); }
  // Returns the number of hosts that a node spans.
  int HostsOf(int height, int node) const;

  Path PathOf(int rank) const;
  // Returns the rank that `path` leads to from a node, with each position taken modulo the number
  // of children. A rank is its own counterpart in all of its ancestors.
  int Counterpart(int height, int node, const Path& path) const;

 private:
  struct Height {  // both lists end with the total
    std::vector<int> first_rank;
    std::vector<int> first_child;
  };

  const Height& At(int height) const { return heights_[static_cast<std::size_t>(height)]; }
  void AddHeight(std::vector<int> first_rank);

  std::vector<Height> heights_;
  int host_height_ = 0;
  int fan_out_ = 0;
};

}  // namespace hora
