// An algorithm turns each level of a plan into one stage of sends, receives and reductions.
//
// Example: the allreduce of the buffer abcd on the four ranks of the example in tree_plans.cc.
// "a01" is the sum of quarter a over ranks 0 and 1, and "A" its sum over all ranks. Rank 0 runs:
//
//   stage   peer     sends   receives   then has
//   1       rank 1   c0 d0   a1 b1      a01 b01
//   2       rank 2   b01     a23        A = a01 + a23
//   3       rank 2   A       B          A B
//   4       rank 1   A B     C D        A B C D
//
// Stages 1 and 2 are a reduce-scatter (ReduceSlices). Stages 3 and 4 are an allgather, which uses
// the same links in reverse (GatherSlices). The rank sends six quarters, as in a ring, but in four
// steps instead of six. A replicated last level merges stages 2 and 3: ranks 0 and 2 exchange their
// sums of ab, and both compute A and B.
//
// Every element is summed as (x0 + x1) + (x2 + x3). A wider tree receives all four operands in one
// stage, and SumChildren then adds them in that same order.
#include "hora/collectives/network/tree_algorithms.h"

#include <algorithm>
#include <utility>

#include "hora/base/int_math.h"
#include "hora/collectives/single_rank.h"

namespace hora {
namespace {

// Slices begin at multiples of this size, which every element size divides.
constexpr std::size_t kSliceUnitBytes = 64;

// Returns the reduction at one level of the binary tree. The first level applies the prescale
// factor, and the last level the postscale factor and the divisor. A float16 sum applies all at the
// first level, because its partial sums could otherwise overflow.
ReduceSpec SpecOfLevel(const ScheduleContext& context, int level) {
  ReduceSpec spec = SpecOf(context.call);
  const bool sums = spec.op == ReduceOp::kSum || spec.op == ReduceOp::kAverage;
  const int scaling_level =
      sums && spec.dtype == DType::kFloat16 ? 0 : context.tree.binary_levels() - 1;
  if (level != 0) spec.prescale = 1.0;
  if (level != scaling_level) {
    spec.postscale = 1.0;
    if (sums) spec.op = ReduceOp::kSum;
  }
  return spec;
}

bool KeepsSingleOperand(const ReduceSpec& spec) {
  return spec.op != ReduceOp::kAverage && spec.prescale == 1.0 && spec.postscale == 1.0;
}

// Returns whether the sum of a node is the operand of its only child.
template <class Level>
bool PassesThrough(const ScheduleContext& context, const Level& level) {
  return level.children == 1 && KeepsSingleOperand(SpecOfLevel(context, level.order.first_level));
}

// Adds the operands of a node's children as the binary tree does. Operands of absent ranks are
// empty. Overwrites `operands`.
void SumChildren(const ScheduleContext& context, const SumOrder& order,
                 std::vector<MemoryRange>& operands, MemoryRange to) {
  ChunkSchedule& schedule = context.schedule;
  int level = order.first_level;
  for (const std::vector<int>& sizes : order.group_sizes) {
    const ReduceSpec spec = SpecOfLevel(context, level++);
    const bool is_last = &sizes == &order.group_sizes.back();
    auto operand = operands.begin();
    auto sum = operands.begin();
    for (const int size : sizes) {
      if (size == 1 && !is_last && KeepsSingleOperand(spec)) {
        *sum++ = *operand++;
        continue;
      }
      for (const auto end = operand + size; operand != end; ++operand) {
        if (operand->size() > 0) schedule.AddOperand(*operand);
      }
      *sum = is_last ? to : schedule.Allocate(to.size());
      schedule.Reduce(spec, *sum++);
    }
  }
}

// Concatenates blocks in the order of their owners' slices, and stretches each slice over its
// block.
class BlockBuffer {
 public:
  BlockBuffer(ChunkSchedule& schedule, const std::vector<SliceOwner>& owners,
              std::span<const MemoryRange> blocks)
      : owners_(owners) {
    std::vector<std::span<std::byte>> segments;
    for (const SliceOwner& owner : owners) {
      const MemoryRange& block = blocks[static_cast<std::size_t>(owner.rank)];
      block.AppendTo(segments);
      offsets_.push_back(offsets_.back() + block.size());
    }
    memory_ = schedule.Keep(ByteStream(std::move(segments)));
  }

  MemoryRange memory() const { return memory_; }
  std::size_t OffsetOf(std::uint32_t position) const {
    const auto end_of = [](const SliceOwner& owner) { return owner.slice.end; };
    const auto owner = std::ranges::upper_bound(owners_, position, {}, end_of);
    const auto index = static_cast<std::size_t>(owner - owners_.begin());
    if (owner == owners_.end()) return offsets_.back();
    const std::uint64_t units = (offsets_[index + 1] - offsets_[index]) / kSliceUnitBytes;
    const auto [begin, end] = owner->slice;
    return offsets_[index] + units * (position - begin) / (end - begin) * kSliceUnitBytes;
  }

 private:
  const std::vector<SliceOwner>& owners_;
  std::vector<std::size_t> offsets_ = {0};
  MemoryRange memory_;
};

// Addresses the slices of a buffer, of which `memory` holds the slice `held`.
class SlicedMemory {
 public:
  explicit SlicedMemory(MemoryRange whole) : memory_(whole), total_(whole.size()) {}
  explicit SlicedMemory(const BlockBuffer& blocks) : SlicedMemory(blocks.memory()) {
    blocks_ = &blocks;
  }

  std::size_t BytesOf(BufferSlice slice) const {
    return slice.empty() ? 0 : OffsetOf(slice.end) - OffsetOf(slice.begin);
  }
  MemoryRange operator[](BufferSlice slice) const {
    if (slice.empty()) return {};
    return memory_.Sub(OffsetOf(slice.begin) - first_, BytesOf(slice));
  }
  // Returns a view of another buffer of the same size, of which `memory` holds the slice `held`.
  SlicedMemory With(MemoryRange memory, BufferSlice held) const {
    SlicedMemory other = *this;
    other.memory_ = memory;
    other.first_ = OffsetOf(held.begin);
    return other;
  }
  // Returns whether a link needs a message. A call without bytes still synchronizes the ranks.
  bool IsSent(BufferSlice slice) const { return total_ == 0 || BytesOf(slice) > 0; }

 private:
  std::size_t OffsetOf(std::uint32_t position) const {
    if (blocks_ != nullptr) return blocks_->OffsetOf(position);
    const std::uint64_t units = CeilDivide(total_, kSliceUnitBytes);
    return std::min(total_, (units * position >> BufferSlice::kBits) * kSliceUnitBytes);
  }

  MemoryRange memory_;
  std::size_t total_;
  std::size_t first_ = 0;
  const BlockBuffer* blocks_ = nullptr;
};

// Receives and returns the operands of one level.
std::vector<MemoryRange> ReceiveSliceOperands(const ScheduleContext& context,
                                              const SliceLevel& level, const SlicedMemory& held) {
  ChunkSchedule& schedule = context.schedule;
  const RankSet& absent = context.call.absent;
  const std::size_t bytes = held.BytesOf(level.after);
  const std::size_t stride = RoundUp(bytes, kSliceUnitBytes);
  const BufferSlice kept = level.before.Intersect(level.after);
  // Unless slices nest, other ranks of the rank's own child hold a part of that child's operand.
  const bool nests = held.BytesOf(kept) == bytes;
  const MemoryRange scratch =
      schedule.Allocate(stride * static_cast<std::size_t>(level.children - (nests ? 1 : 0)));
  const auto operand_of = [&](int child) {
    const int slot = nests && child > level.own_child ? child - 1 : child;
    return held.With(scratch.Sub(stride * static_cast<std::size_t>(slot), bytes), level.after);
  };
  for (const SliceLevel::Link& link : level.receives) {
    if (!held.IsSent(link.slice) || absent.Contains(link.peer)) continue;
    schedule.Receive(link.peer, operand_of(link.child)[link.slice].ToStream());
  }
  if (bytes == 0) return {};
  std::vector<MemoryRange> operands(static_cast<std::size_t>(level.children));
  if (!nests) schedule.Copy(held[kept], operand_of(level.own_child)[kept]);
  for (int child = 0; child < level.children; ++child) {
    if (absent.Contains(child)) continue;  // the children of the only level are the ranks
    const bool is_held = nests && child == level.own_child;
    operands[static_cast<std::size_t>(child)] = (is_held ? held : operand_of(child))[level.after];
  }
  return operands;
}

// Leaves the result for the rank's last slice in `output`. Partial sums go to scratch memory.
void ReduceSlices(const ScheduleContext& context, const SlicePlan& plan, MemoryRange input,
                  const SlicedMemory& output) {
  ChunkSchedule& schedule = context.schedule;
  const bool contributes = !context.call.absent.Contains(context.rank);
  SlicedMemory held = output.With(input, BufferSlice::Whole());
  for (std::size_t k = 0; k < plan.size(); ++k) {
    const SliceLevel& level = plan[k];
    const bool is_last = k + 1 == plan.size();
    if (!PassesThrough(context, level)) {
      for (const SliceLevel::Link& link : level.sends) {
        if (!contributes || !held.IsSent(link.slice)) continue;
        if (level.replicated) {
          schedule.Send(link.peer, held[link.slice].ToStream());
        } else {
          schedule.SendStable(link.peer, held[link.slice]);
        }
      }
      std::vector<MemoryRange> operands = ReceiveSliceOperands(context, level, held);
      const std::size_t bytes = held.BytesOf(level.after);
      held = is_last ? output : held.With(schedule.Allocate(bytes), level.after);
      if (bytes > 0) SumChildren(context, level.order, operands, held[level.after]);
      // The output may be the input. Without replication, the result for a range proves that the
      // operand for that range has arrived.
      if (is_last && level.replicated && bytes > 0) schedule.AwaitSends();
    }
    schedule.EndStage();
  }
}

// Runs a level in reverse, for the receiving ranks that `needs` accepts.
template <class Needs>
void GatherSlices(const ScheduleContext& context, const SliceLevel& level,
                  const SlicedMemory& memory, Needs needs) {
  for (const SliceLevel::Link& link : level.receives) {
    if (!needs(link.peer) || !memory.IsSent(link.slice)) continue;
    context.schedule.SendStable(link.peer, memory[link.slice]);
  }
  for (const SliceLevel::Link& link : level.sends) {
    if (!needs(context.rank) || !memory.IsSent(link.slice)) continue;
    context.schedule.Receive(link.peer, memory[link.slice].ToStream());
  }
  context.schedule.EndStage();
}

template <class RangeOf>
ByteStream JoinBlocks(const RouteLevel::Link& link, RangeOf range_of) {
  std::vector<std::span<std::byte>> segments;
  for (const int block : link.blocks) range_of(static_cast<std::size_t>(block)).AppendTo(segments);
  return ByteStream(std::move(segments));
}

// Replaces the kept blocks by their sums over the level's children. The last level has `output`.
void ReduceBlocks(const ScheduleContext& context, const RouteLevel& level,
                  std::vector<MemoryRange>& blocks, const MemoryRange* output) {
  ChunkSchedule& schedule = context.schedule;
  const RankSet& absent = context.call.absent;
  for (const RouteLevel::Link& link : level.sends) {
    if (absent.Contains(context.rank)) break;
    schedule.Send(link.peer, JoinBlocks(link, [&](std::size_t block) { return blocks[block]; }));
  }
  if (level.kept.empty()) return;

  std::vector<std::size_t> offsets(blocks.size());
  std::size_t bytes = 0;
  for (const int block : level.kept) {
    offsets[static_cast<std::size_t>(block)] = bytes;
    bytes += blocks[static_cast<std::size_t>(block)].size();
  }
  const std::size_t stride = RoundUp(bytes, kSliceUnitBytes);
  const MemoryRange scratch = schedule.Allocate(stride * static_cast<std::size_t>(level.children));
  const auto slot_of = [&](int child, std::size_t block) {
    return scratch.Sub(stride * static_cast<std::size_t>(child) + offsets[block],
                       blocks[block].size());
  };
  for (const RouteLevel::Link& link : level.receives) {
    if (absent.Contains(link.peer)) continue;
    const auto slot = [&](std::size_t block) { return slot_of(link.child, block); };
    schedule.Receive(link.peer, JoinBlocks(link, slot));
  }
  std::vector<MemoryRange> operands;
  for (const int kept : level.kept) {
    const auto block = static_cast<std::size_t>(kept);
    if (blocks[block].size() == 0) continue;
    operands.assign(static_cast<std::size_t>(level.children), {});
    for (int child = 0; child < level.children; ++child) {
      if (absent.Contains(child)) continue;  // the children of the only level are the ranks
      operands[static_cast<std::size_t>(child)] =
          child == level.own_child ? blocks[block] : slot_of(child, block);
    }
    blocks[block] = output != nullptr ? *output : slot_of(level.own_child, block);
    SumChildren(context, level.order, operands, blocks[block]);
  }
}

}  // namespace

void ScheduleAllreduce(const ScheduleContext& context, const SlicePlan& plan, MemoryRange input,
                       MemoryRange output) {
  const SlicedMemory result(output);
  ReduceSlices(context, plan, input, result);
  for (auto level = plan.rbegin(); level != plan.rend(); ++level) {
    if (!level->replicated) GatherSlices(context, *level, result, [](int) { return true; });
  }
}

void ScheduleReduce(const ScheduleContext& context, const SlicePlan& plan, int root,
                    MemoryRange input, MemoryRange output) {
  const SlicedMemory result(context.rank == root ? output
                                                 : context.schedule.Allocate(input.size()));
  ReduceSlices(context, plan, input, result);
  for (int k = context.tree.levels() - 1; k >= 0; --k) {
    const IndexRange subtree = context.tree.SubtreeOf(k, root);
    GatherSlices(context, plan[static_cast<std::size_t>(k)], result,
                 [&](int rank) { return subtree.Contains(rank); });
  }
}

void ScheduleBroadcast(const ScheduleContext& context, const BroadcastPlan& plan, int root,
                       MemoryRange input, MemoryRange output) {
  ChunkSchedule& schedule = context.schedule;
  const SlicedMemory memory(context.rank == root ? input : output);
  for (const BroadcastStep& step : plan) {
    for (const SliceLevel::Link& link : step.receives) {
      if (memory.IsSent(link.slice)) schedule.Receive(link.peer, memory[link.slice].ToStream());
    }
    for (const SliceLevel::Link& link : step.sends) {
      if (!memory.IsSent(link.slice)) continue;
      schedule.SendStable(link.peer, memory[link.slice], step.forwards);
    }
    schedule.EndStage();
  }
  if (context.rank == root) schedule.Copy(input, output);
  schedule.EndStage();
}

void ScheduleReducescatter(const ScheduleContext& context, const RoutePlan& plan,
                           std::vector<MemoryRange> blocks, MemoryRange output) {
  for (std::size_t k = 0; k < plan.size(); ++k) {
    if (!PassesThrough(context, plan[k])) {
      ReduceBlocks(context, plan[k], blocks, k + 1 == plan.size() ? &output : nullptr);
    }
    context.schedule.EndStage();
  }
}

void ScheduleAllgather(const ScheduleContext& context, const RoutePlan& plan, MemoryRange input,
                       std::span<const MemoryRange> blocks) {
  ChunkSchedule& schedule = context.schedule;
  const std::vector<int>& owned = plan.back().kept;  // at most one block
  const std::size_t own = owned.empty() ? blocks.size() : static_cast<std::size_t>(owned[0]);
  const auto range_of = [&](std::size_t block) { return block == own ? input : blocks[block]; };
  for (auto level = plan.rbegin(); level != plan.rend(); ++level) {
    for (const RouteLevel::Link& link : level->receives) {
      schedule.Send(link.peer, JoinBlocks(link, range_of));
    }
    for (const RouteLevel::Link& link : level->sends) {
      schedule.Receive(link.peer, JoinBlocks(link, range_of));
    }
    schedule.EndStage();
  }
  if (!owned.empty()) schedule.Copy(input, blocks[own]);
  schedule.EndStage();
}

void ScheduleReducescatter(const ScheduleContext& context, BlockSlices slices,
                           std::span<const MemoryRange> blocks, MemoryRange output) {
  const BlockBuffer buffer(context.schedule, slices.owners, blocks);
  ReduceSlices(context, slices.plan, buffer.memory(),
               SlicedMemory(buffer).With(output, slices.plan.back().after));
}

void ScheduleAllgather(const ScheduleContext& context, BlockSlices slices, MemoryRange input,
                       std::span<const MemoryRange> blocks) {
  const BlockBuffer buffer(context.schedule, slices.owners, blocks);
  context.schedule.Copy(input, blocks[static_cast<std::size_t>(context.rank)]);
  context.schedule.EndStage();
  for (auto level = slices.plan.rbegin(); level != slices.plan.rend(); ++level) {
    GatherSlices(context, *level, SlicedMemory(buffer), [](int) { return true; });
  }
}

void ScheduleGatheredAllreduce(const ScheduleContext& context, const RoutePlan& plan,
                               MemoryRange input, MemoryRange output) {
  ChunkSchedule& schedule = context.schedule;
  const RankSet& absent = context.call.absent;
  const std::size_t bytes = output.size();
  std::vector<MemoryRange> operands(static_cast<std::size_t>(context.tree.size()));
  const MemoryRange scratch = schedule.Allocate(bytes * operands.size());
  for (std::size_t rank = 0; rank < operands.size(); ++rank) {
    if (!absent.Contains(static_cast<int>(rank))) operands[rank] = scratch.Sub(rank * bytes, bytes);
  }
  ScheduleAllgather(context, plan, absent.Contains(context.rank) ? MemoryRange() : input, operands);
  for (const MemoryRange& operand : operands) {
    if (operand.size() > 0) schedule.AddOperand(operand);
  }
  schedule.Reduce(SpecOf(context.call), output);
  schedule.AwaitSends();
  schedule.EndStage();
}

}  // namespace hora
