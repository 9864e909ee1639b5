#include "hora/collectives/network/rank_tree.h"

#include <algorithm>
#include <cstdint>
#include <numeric>
#include <utility>

namespace hora {
namespace {

std::int64_t IntegerPower(int base, int exponent) {
  std::int64_t power = 1;
  for (int i = 0; i < exponent; ++i) power *= base;
  return power;
}

// Returns the number of children of a node with `levels` levels above its hosts. A divisor of
// `hosts` is preferred: equal subtrees give every rank one peer per sibling.
int ChooseChildCount(int hosts, int levels) {
  int balanced = 1;
  while (IntegerPower(balanced + 1, levels) <= hosts) ++balanced;
  const auto fits = [&](int children) {
    return children * IntegerPower(RankTree::kMaxFanOut, levels - 1) >= hosts;
  };
  for (int children = balanced; children >= 2 && fits(children); --children) {
    if (hosts % children == 0) return children;
  }
  return fits(balanced) ? balanced : balanced + 1;
}

int IndexOfRangeWith(const std::vector<int>& firsts, int value) {
  return static_cast<int>(std::ranges::upper_bound(firsts, value) - firsts.begin()) - 1;
}

IndexRange RangeAtIndex(const std::vector<int>& firsts, int index) {
  const auto i = static_cast<std::size_t>(index);
  return {firsts[i], firsts[i + 1]};
}

}  // namespace

RankTree::RankTree(const HostLayout& layout) {
  int network_levels = 0;
  while (IntegerPower(kMaxFanOut, network_levels) < layout.hosts()) ++network_levels;
  fan_out_ = layout.hosts() == 1 ? layout.size() : 0;

  // The first host of each node, from the root down to the hosts.
  std::vector<std::vector<int>> first_hosts = {{0, layout.hosts()}};
  for (int levels = network_levels; levels > 0; --levels) {
    const std::vector<int>& parents = first_hosts.back();
    std::vector<int> firsts;
    for (std::size_t parent = 0; parent + 1 < parents.size(); ++parent) {
      const int hosts = parents[parent + 1] - parents[parent];
      const int children = ChooseChildCount(hosts, levels);
      fan_out_ = std::max(fan_out_, children);
      for (int c = 0; c < children; ++c) firsts.push_back(parents[parent] + hosts * c / children);
    }
    firsts.push_back(layout.hosts());
    first_hosts.push_back(std::move(firsts));
  }

  if (layout.size() > layout.hosts()) {
    std::vector<int> ranks(static_cast<std::size_t>(layout.size()) + 1);
    std::iota(ranks.begin(), ranks.end(), 0);
    AddHeight(std::move(ranks));
    host_height_ = 1;
  }
  for (; !first_hosts.empty(); first_hosts.pop_back()) {
    for (int& first : first_hosts.back()) first = layout.first_of(first);
    AddHeight(std::move(first_hosts.back()));
  }
}

void RankTree::AddHeight(std::vector<int> first_rank) {
  std::vector<int> first_child;
  if (!heights_.empty()) {
    for (const int rank : first_rank) {
      first_child.push_back(IndexOfRangeWith(heights_.back().first_rank, rank));
    }
  }
  heights_.push_back({std::move(first_rank), std::move(first_child)});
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

int RankTree::HostsOf(int height, int node) const {
  if (height <= host_height_) return 1;
  const IndexRange ranks = RanksOf(height, node);
  return NodeOf(host_height_, ranks.end - 1) - NodeOf(host_height_, ranks.begin) + 1;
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
