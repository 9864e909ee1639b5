// The trees over a group's ranks that the network algorithms follow.
#pragma once

#include <array>
#include <cstdint>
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

// The additions that combine the children of one node.
struct SumOrder {
  int first_level = 0;  // of the binary tree
  // For each level of the binary tree, the sizes of the groups of consecutive operands that it
  // adds.
  std::vector<std::vector<int>> group_sizes;
};

// The nodes of height 0 are the ranks. Their parents are the hosts, unless every host has one rank.
// Level k joins the nodes of height k into their parents. Each rack is a node. An immutable value.
//
// The *binary tree* halves the racks, and then the hosts of each rack, until at most three remain.
// It defines the order of all additions. The other shapes merge adjacent levels of that tree, which
// takes fewer steps and more peers.
class RankTree {
 public:
  enum class Shape : std::uint8_t {
    kBinary,  // except that a few racks share one level
    kHalves,  // as kWide, but the root of a single rack keeps its two halves
    kWide,    // as few levels as about kFanOut children allow
  };
  static constexpr int kFanOut = 16;
  static constexpr int kMaxLevels = 40;
  // At each level, the position of a rank's ancestor among its siblings.
  using Path = std::array<int, kMaxLevels>;

  // `rack_sizes` counts the consecutive hosts of each rack.
  RankTree(const HostLayout& layout, const std::vector<int>& rack_sizes, Shape shape);

  int levels() const { return static_cast<int>(heights_.size()) - 1; }
  int binary_levels() const { return static_cast<int>(binary_.size()) - 1; }
  int size() const { return nodes(0); }
  int hosts() const { return nodes(host_height_); }
  // Returns the height of the hosts, which is also the first level that uses the network.
  int host_height() const { return host_height_; }
  int rack_height() const { return rack_height_; }
  // Returns the most children of a node above the hosts. With one host, returns its rank count.
  int fan_out() const { return fan_out_; }
  bool has_two_halves() const { return hosts() > 1 && nodes(levels() - 1) == 2; }

  int nodes(int height) const { return static_cast<int>(At(height).first_rank.size()) - 1; }
  int NodeOf(int height, int rank) const;
  IndexRange RanksOf(int height, int node) const;
  IndexRange ChildrenOf(int height, int node) const;
  // Returns the ranks below the ancestor of `rank`.
  IndexRange SubtreeOf(int height, int rank) const { return RanksOf(height, NodeOf(height, rank)); }
  // Returns the number of racks that a node spans. Within a rack, returns the number of hosts.
  int WeightOf(int height, int node) const;
  SumOrder SumOrderOf(int height, int node) const;

  Path PathOf(int rank) const;
  // Returns the rank that `path` leads to from a node, with each position taken modulo the number
  // of children. A rank is its own counterpart in all of its ancestors.
  int Counterpart(int height, int node, const Path& path) const;

 private:
  struct Height {  // both lists end with the total
    std::vector<int> first_rank;
    std::vector<int> first_child;
    int binary_height = 0;
  };

  const Height& At(int height) const { return heights_[static_cast<std::size_t>(height)]; }
  void AddHeight(int binary_height);
  void AddLevels(int binary_levels, int units, Shape shape);

  std::vector<std::vector<int>> binary_;  // Height::first_rank of the binary tree
  std::vector<Height> heights_;
  int host_height_ = 0;
  int rack_height_ = 0;
  int fan_out_ = 0;
};

}  // namespace hora
