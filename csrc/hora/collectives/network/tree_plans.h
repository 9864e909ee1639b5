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
  SumOrder order;
};
using SlicePlan = std::vector<SliceLevel>;

// The first rank of each host sums the host's operands. These ranks then exchange whole buffers.
SlicePlan PlanWholeExchange(const RankTree& tree, int rank);
// At each level, a node's ranks divide the buffer so that all racks own equal shares, and all
// hosts of a rack.
SlicePlan PlanReduceScatter(const RankTree& tree, int rank);
// The slice that a rank owns at the end of PlanReduceScatter.
struct SliceOwner {
  int rank = 0;
  BufferSlice slice;
};
std::vector<SliceOwner> PlanOwners(const RankTree& tree);  // in the order of the slices
// As PlanReduceScatter, but the two halves of a tree exchange their whole sums, which saves a step.
SlicePlan PlanLargeAllreduce(const RankTree& tree, int rank);

// The slices that a rank sends and then receives in one step of a broadcast.
struct BroadcastStep {
  std::vector<SliceLevel::Link> sends;
  std::vector<SliceLevel::Link> receives;
  bool forwards = false;  // the sends wait for the receives instead
};
using BroadcastPlan = std::vector<BroadcastStep>;

// In all methods, the root's host sends each byte once and receives nothing.
enum class BroadcastMethod : std::uint8_t {
  kTree,  // scatters along the tree to the other hosts, which then gather in reverse
  // Scatters directly, because in a binary tree some hosts would otherwise send the buffer twice.
  kScatter,
  kChain,  // passes the buffer from host to host, which takes the most steps and one peer
};
BroadcastPlan PlanLargeBroadcast(const RankTree& tree, int rank, int root, BroadcastMethod method);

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
  SumOrder order;
};
using RoutePlan = std::vector<RouteLevel>;

// Block i belongs to rank owners.begin + i.
RoutePlan PlanRoutes(const RankTree& tree, int rank, IndexRange owners);

}  // namespace hora
