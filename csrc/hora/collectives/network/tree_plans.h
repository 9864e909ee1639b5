// The peers of one rank at each level of a RankTree, and the data that it exchanges with them.
// Plans do not depend on the size of a call, so a group computes each plan once.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

#include "hora/collectives/network/rank_tree.h"

namespace hora {

// A part of a buffer, in units of 2^-kBits of its size.
struct BufferSlice {
  static constexpr int kBits = 24;
  static constexpr BufferSlice Whole() { return {0, 1u << kBits}; }

  std::uint32_t begin = 0;
  std::uint32_t end = 0;

  bool empty() const { return begin >= end; }
  BufferSlice Intersect(BufferSlice other) const {
    return {std::max(begin, other.begin), std::min(end, other.end)};
  }
};

// One level of a reduction of one buffer. The rank holds `before` of its own child's sum, and
// computes `after` of the parent's sum. An allgather runs the level in reverse.
struct SliceLevel {
  struct Link {
    int peer = 0;
    int child = 0;  // the position of the child that contains the peer
    BufferSlice slice;
  };

  int children = 0;
  int own_child = 0;
  BufferSlice before;
  BufferSlice after;
  bool replicated = false;  // every child computes the whole sum, so no allgather is necessary
  std::vector<Link> sends;
  std::vector<Link> receives;
};
using SlicePlan = std::vector<SliceLevel>;

// The first rank of each host sums the host's operands. These ranks then exchange whole buffers.
SlicePlan PlanWholeExchange(const RankTree& tree, int rank);
// At each level, a node's ranks divide the buffer so that all hosts own equal shares.
SlicePlan PlanReduceScatter(const RankTree& tree, int rank);
// As PlanReduceScatter, but two hosts exchange their whole sums, which saves a step.
SlicePlan PlanLargeAllreduce(const RankTree& tree, int rank);
// As PlanReduceScatter, but the hosts that have the data already own no share. The root's host
// therefore sends each byte once and receives nothing.
SlicePlan PlanLargeBroadcast(const RankTree& tree, int rank, int root);

// One level of the routes of blocks to their owners. Within each node, a block is held by its
// owner's counterpart. An allgather follows the routes in reverse.
struct RouteLevel {
  struct Link {
    int peer = 0;
    int child = 0;            // the position of the child that contains the peer
    std::vector<int> blocks;  // ascending
  };

  int children = 0;
  int own_child = 0;
  std::vector<int> kept;  // the blocks that the rank holds before and after this level
  std::vector<Link> sends;
  std::vector<Link> receives;
};
using RoutePlan = std::vector<RouteLevel>;

// Block i belongs to rank owners.begin + i.
RoutePlan PlanRoutes(const RankTree& tree, int rank, IndexRange owners);

}  // namespace hora
