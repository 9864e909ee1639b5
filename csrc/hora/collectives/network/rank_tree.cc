#include "hora/collectives/network/rank_tree.h"

#include <algorithm>
#include <bit>
#include <numeric>
#include <utility>

namespace hora {
namespace {

constexpr int kFanOutBits = std::countr_zero(unsigned{RankTree::kFanOut});

// Several levels over uneven racks would send some bytes through a third rack.
constexpr int kMaxFlatRacks = 7;

// Three units form one node, because halving them would load one of them with an eighth more.
int BinaryLevelsFor(int units) {
  return units <= 1 ? 0 : units <= 3 ? 1 : 1 + BinaryLevelsFor((units + 1) / 2);
}

// Halves ranges of units, given by their first units and the total, until all have one unit.
// Returns the ranges of each height, from the single units up to `firsts`.
std::vector<std::vector<int>> HalveRanges(std::vector<int> firsts) {
  int levels = 0;
  for (std::size_t i = 1; i < firsts.size(); ++i) {
    levels = std::max(levels, BinaryLevelsFor(firsts[i] - firsts[i - 1]));
  }
  std::vector<std::vector<int>> heights = {std::move(firsts)};
  for (; levels > 0; --levels) {
    const std::vector<int>& parents = heights.back();
    std::vector<int> lower;
    for (std::size_t i = 1; i < parents.size(); ++i) {
      const int units = parents[i] - parents[i - 1];
      const int children = levels == 1 ? units : BinaryLevelsFor(units) == levels ? 2 : 1;
      for (int c = 0; c < children; ++c) lower.push_back(parents[i - 1] + units * c / children);
    }
    lower.push_back(parents.back());
    heights.push_back(std::move(lower));
  }
  std::ranges::reverse(heights);
  return heights;
}

// Returns how many halvings the top level of a wide tree over `units` merges. All levels get about
// the same number, and zero means that one level suffices.
int TopLevelBits(int units) {
  const auto bits = static_cast<int>(std::bit_width(static_cast<unsigned>(units - 1)));
  const int levels = (bits + kFanOutBits - 1) / kFanOutBits;
  return levels <= 1 ? 0 : bits / levels;
}

int IndexOfRangeWith(const std::vector<int>& firsts, int value) {
  return static_cast<int>(std::ranges::upper_bound(firsts, value) - firsts.begin()) - 1;
}

IndexRange RangeAtIndex(const std::vector<int>& firsts, int index) {
  const auto i = static_cast<std::size_t>(index);
  return {firsts[i], firsts[i + 1]};
}

}  // namespace

RankTree::RankTree(const HostLayout& layout, const std::vector<int>& rack_sizes, Shape shape) {
  if (layout.size() > layout.hosts()) {
    std::vector<int>& ranks = binary_.emplace_back(static_cast<std::size_t>(layout.size()) + 1);
    std::iota(ranks.begin(), ranks.end(), 0);
    AddHeight(0);
    host_height_ = 1;
  }
  std::vector<int> first_hosts(rack_sizes.size() + 1);
  std::partial_sum(rack_sizes.begin(), rack_sizes.end(), first_hosts.begin() + 1);
  for (std::vector<int>& firsts : HalveRanges(first_hosts)) {
    for (int& first : firsts) first = layout.first_of(first);
    binary_.push_back(std::move(firsts));
  }
  const auto racks = static_cast<int>(rack_sizes.size());
  const Shape merged = shape == Shape::kBinary ? shape : Shape::kWide;
  AddHeight(host_height_);
  AddLevels(binary_levels() - host_height_, std::ranges::max(rack_sizes),
            racks == 1 ? shape : merged);
  rack_height_ = levels();

  std::vector<std::vector<int>> above_racks = HalveRanges({0, racks});
  for (std::size_t height = 1; height < above_racks.size(); ++height) {
    for (int& first : above_racks[height]) {
      first = layout.first_of(first_hosts[static_cast<std::size_t>(first)]);
    }
    binary_.push_back(std::move(above_racks[height]));
  }
  AddLevels(BinaryLevelsFor(racks), racks, racks <= kMaxFlatRacks ? Shape::kWide : merged);

  fan_out_ = layout.hosts() == 1 ? layout.size() : 0;
  for (int height = host_height_ + 1; height <= levels(); ++height) {
    for (int node = 0; node < nodes(height); ++node) {
      fan_out_ = std::max(fan_out_, ChildrenOf(height, node).size());
    }
  }
}

// Adds the heights that `shape` keeps of the next levels of the binary tree, which join `units`.
void RankTree::AddLevels(int binary_levels, int units, Shape shape) {
  if (binary_levels == 0) return;
  const int top = heights_.back().binary_height + binary_levels;
  const int bits = shape == Shape::kWide ? TopLevelBits(units) : 1;
  if (bits > 0) {
    AddLevels(binary_levels - bits, ((units - 1) >> bits) + 1,
              shape == Shape::kBinary ? shape : Shape::kWide);
  }
  AddHeight(top);
}

void RankTree::AddHeight(int binary_height) {
  Height height{.first_rank = binary_[static_cast<std::size_t>(binary_height)],
                .first_child = {},
                .binary_height = binary_height};
  if (!heights_.empty()) {
    for (const int rank : height.first_rank) {
      height.first_child.push_back(IndexOfRangeWith(heights_.back().first_rank, rank));
    }
  }
  heights_.push_back(std::move(height));
}

int RankTree::NodeOf(int height, int rank) const {
  return height == 0 ? rank : IndexOfRangeWith(At(height).first_rank, rank);
}

IndexRange RankTree::RanksOf(int height, int node) const {
  return RangeAtIndex(At(height).first_rank, node);
}

IndexRange RankTree::ChildrenOf(int height, int node) const {
  return RangeAtIndex(At(height).first_child, node);
}

int RankTree::WeightOf(int height, int node) const {
  if (height <= host_height_) return 1;
  const int unit = height < rack_height_ ? host_height_ : rack_height_;
  const IndexRange ranks = RanksOf(height, node);
  return NodeOf(unit, ranks.end - 1) - NodeOf(unit, ranks.begin) + 1;
}

SumOrder RankTree::SumOrderOf(int height, int node) const {
  const IndexRange ranks = RanksOf(height, node);
  SumOrder order{.first_level = At(height - 1).binary_height, .group_sizes = {}};
  for (int level = order.first_level; level < At(height).binary_height; ++level) {
    const std::vector<int>& children = binary_[static_cast<std::size_t>(level)];
    const std::vector<int>& parents = binary_[static_cast<std::size_t>(level) + 1];
    std::vector<int>& sizes = order.group_sizes.emplace_back();
    for (auto first = std::ranges::lower_bound(parents, ranks.begin); *first < ranks.end; ++first) {
      sizes.push_back(IndexOfRangeWith(children, first[1]) - IndexOfRangeWith(children, first[0]));
    }
  }
  return order;
}

RankTree::Path RankTree::PathOf(int rank) const {
  Path path{};
  int node = rank;
  for (int level = 0; level < levels(); ++level) {
    const int parent = NodeOf(level + 1, rank);
    path[static_cast<std::size_t>(level)] = node - ChildrenOf(level + 1, parent).begin;
    node = parent;
  }
  return path;
}

int RankTree::Counterpart(int height, int node, const Path& path) const {
  for (; height > 0; --height) {
    const IndexRange children = ChildrenOf(height, node);
    node = children.begin + path[static_cast<std::size_t>(height - 1)] % children.size();
  }
  return node;
}

}  // namespace hora
