// The algorithms between hosts. Each one builds the schedule of one rank for one chunk.
//
// All reductions add in the order of the binary tree, so they give the same bits.
#pragma once

#include <span>
#include <vector>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/network/chunk_schedule.h"
#include "hora/collectives/network/rank_tree.h"
#include "hora/collectives/network/tree_plans.h"

namespace hora {

// The arguments of every algorithm.
struct ScheduleContext {
  ChunkSchedule& schedule;
  const RankTree& tree;
  int rank;
  CollectiveCall& call;
};

// A reduce-scatter along `plan`, then an allgather in reverse. Without bytes, it is a barrier.
// Absent ranks require a tree of one level.
void ScheduleAllreduce(const ScheduleContext& context, const SlicePlan& plan, MemoryRange input,
                       MemoryRange output);
// A reduce-scatter along `plan`, then a gather. Only the root uses `output`.
void ScheduleReduce(const ScheduleContext& context, const SlicePlan& plan, int root,
                    MemoryRange input, MemoryRange output);
// Only the root uses `input`.
void ScheduleBroadcast(const ScheduleContext& context, const BroadcastPlan& plan, int root,
                       MemoryRange input, MemoryRange output);

// Reduces each block to its owner. With one block, it is a reduce along the tree.
void ScheduleReducescatter(const ScheduleContext& context, const RoutePlan& plan,
                           std::vector<MemoryRange> blocks, MemoryRange output);
// Sends each block from its owner to all ranks. With one block, it is a broadcast along the tree.
void ScheduleAllgather(const ScheduleContext& context, const RoutePlan& plan, MemoryRange input,
                       std::span<const MemoryRange> blocks);
// As the two above, but along the slices of a reduce-scatter, whose last slices stand for the
// blocks of their owners. Unlike whole blocks, slices divide evenly among subtrees of different
// sizes.
struct BlockSlices {
  const SlicePlan& plan;
  const std::vector<SliceOwner>& owners;
};
void ScheduleReducescatter(const ScheduleContext& context, BlockSlices slices,
                           std::span<const MemoryRange> blocks, MemoryRange output);
void ScheduleAllgather(const ScheduleContext& context, BlockSlices slices, MemoryRange input,
                       std::span<const MemoryRange> blocks);
// An allgather of all operands, which every rank then reduces in rank order.
void ScheduleGatheredAllreduce(const ScheduleContext& context, const RoutePlan& plan,
                               MemoryRange input, MemoryRange output);

// Sends every block directly from the ranks in `senders` to those in `receivers`.
void ScheduleDirectAlltoall(const ScheduleContext& context, IndexRange senders,
                            IndexRange receivers);
// Sends the blocks of up to kMaxRoutedBlockBytes in bundles along `plan`, and others directly.
inline constexpr std::size_t kMaxRoutedBlockBytes = 1024;
void ScheduleRoutedAlltoall(const ScheduleContext& context, const RoutePlan& plan);

}  // namespace hora
