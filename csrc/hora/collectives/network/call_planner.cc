#include "hora/collectives/network/call_planner.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/hierarchical/partition.h"

namespace hora {
namespace {

bool IsSmallBuffer(const RankTree& tree, std::uint64_t bytes) {
  const auto siblings = static_cast<std::uint64_t>(tree.fan_out() - 1);
  return bytes <= kSmallBufferBytes && bytes * siblings <= kSmallLevelBytes;
}

// Returns one of `chunks` almost equal parts, which begin at cache lines.
MemoryRange ChunkOfRange(MemoryRange range, std::uint64_t chunk, std::uint64_t chunks) {
  if (chunks == 1) return range;
  const std::uint64_t bytes = RoundUp(CeilDivide(range.size(), chunks), 64);
  const std::uint64_t begin = std::min(range.size(), chunk * bytes);
  return range.Sub(begin, std::min(bytes, range.size() - begin));
}

// Returns a stream of a call. For a stream that the rank may omit, only the size is valid.
MemoryRange StreamOrSize(std::vector<ByteStream>& streams, bool is_used, std::uint64_t bytes) {
  if (!is_used) return {nullptr, bytes};
  Check(streams.size() == 1 && streams[0].size() == bytes, "the stream has the agreed size");
  return MemoryRange(streams[0]);
}

}  // namespace

const SlicePlan& CallPlanner::Plans::WholeExchange() {
  if (whole_exchange_.empty()) whole_exchange_ = PlanWholeExchange(tree_, rank_);
  return whole_exchange_;
}

const SlicePlan& CallPlanner::Plans::ReduceScatter() {
  if (reduce_scatter_.empty()) reduce_scatter_ = PlanReduceScatter(tree_, rank_);
  return reduce_scatter_;
}

const SlicePlan& CallPlanner::Plans::LargeAllreduce() {
  if (large_allreduce_.empty()) large_allreduce_ = PlanLargeAllreduce(tree_, rank_);
  return large_allreduce_;
}

const SlicePlan& CallPlanner::Plans::LargeBroadcast(int root) {
  SlicePlan& plan = large_broadcasts_[tree_.NodeOf(tree_.host_height(), root)];
  if (plan.empty()) plan = PlanLargeBroadcast(tree_, rank_, root);
  return plan;
}

const RoutePlan& CallPlanner::Plans::RoutesToAll() {
  if (routes_to_all_.empty()) routes_to_all_ = PlanRoutes(tree_, rank_, {0, tree_.size()});
  return routes_to_all_;
}

const RoutePlan& CallPlanner::Plans::RouteTo(int root) {
  RoutePlan& plan = routes_[root];
  if (plan.empty()) plan = PlanRoutes(tree_, rank_, {root, root + 1});
  return plan;
}

CallPlanner::Plans& CallPlanner::TreePlans() {
  if (!tree_plans_) tree_plans_.emplace(layout_, rank_);
  return *tree_plans_;
}

CallPlanner::Plans& CallPlanner::PlansFor(const CollectiveCall& call) {
  Plans& plans = TreePlans();
  const OpKind kind = call.params.kind;
  const bool reduces = kind == OpKind::kAllreduce || kind == OpKind::kReducescatter;
  if (plans.tree().levels() == 1 || !reduces || !NeedsExactReduction(call)) return plans;
  if (!flat_plans_) flat_plans_.emplace(HostLayout({layout_.size()}), rank_);
  return *flat_plans_;
}

CallPart CallPlanner::MakePart(CallPart::Kind kind, const CollectiveCall& call,
                               std::uint64_t bytes) {
  CallPart part{.kind = kind, .bytes = bytes};
  if (bytes <= kMinChunkMessageBytes) return part;
  // The number of slices into which the first level between hosts divides a chunk.
  const RankTree& tree = PlansFor(call).tree();
  const int height = std::min(tree.host_height() + 1, tree.levels());
  auto slices = static_cast<std::uint64_t>(tree.size() / tree.nodes(height));
  const bool is_whole = kind == CallPart::Kind::kAllreduce || kind == CallPart::Kind::kBroadcast;
  if (is_whole && tree.hosts() == 2) slices /= 2;
  part.chunks =
      std::max(CeilDivide(bytes, std::min(slices * kMaxChunkMessageBytes, kMaxChunkBytes)),
               std::min(kPipelineChunks, bytes / (slices * kMinChunkMessageBytes)));
  return part;
}

void CallPlanner::Split(NetworkCall& network_call, std::vector<CallPart>& parts) {
  using Kind = CallPart::Kind;
  CollectiveCall& call = network_call.call;
  const bool is_rooted = network_call.rooted != NetworkCall::Rooted::kNone;
  const int root = is_rooted ? network_call.root : call.params.root_rank;
  Check(!is_rooted || (root >= 0 && root < layout_.size()), "the root rank is in range");
  const OpKind kind = call.params.kind;
  if (kind == OpKind::kJoin) return;
  if (kind == OpKind::kBarrier) return parts.push_back({.kind = Kind::kBarrier});
  if (kind == OpKind::kAlltoall) return parts.push_back({.kind = Kind::kAlltoall, .root = root});
  // CheckCall requires the output that a reduce may omit.
  if (!is_rooted || rank_ == root) CheckCall(call, rank_, layout_.size());
  if (kind == OpKind::kAllgather || kind == OpKind::kReducescatter) return SplitBlocks(call, parts);

  Check(call.bytes_per_rank.size() == 1, "the call has one size");
  const std::uint64_t bytes = call.bytes_per_rank[0];
  const bool broadcasts = kind == OpKind::kBroadcast;
  const Kind reduction = is_rooted ? Kind::kReduce : Kind::kAllreduce;
  CallPart& part =
      parts.emplace_back(MakePart(broadcasts ? Kind::kBroadcast : reduction, call, bytes));
  part.root = root;
  const bool has_input = broadcasts ? rank_ == root : !call.absent.Contains(rank_);
  part.input = StreamOrSize(call.inputs, has_input, bytes);
  part.output = StreamOrSize(call.outputs, !is_rooted || rank_ == root, bytes);
}

// A host exchanges its blocks with each of its siblings. If that is more than twice the size of all
// blocks, each of its blocks becomes a broadcast or a reduce, which spreads the traffic.
void CallPlanner::SplitBlocks(CollectiveCall& call, std::vector<CallPart>& parts) {
  using Kind = CallPart::Kind;
  const bool gathers = call.params.kind == OpKind::kAllgather;
  const auto bytes_of = [&](int begin, int end) {
    const auto sizes = call.bytes_per_rank.begin();
    return std::accumulate(sizes + begin, sizes + end, std::uint64_t{0});
  };
  const std::uint64_t total = bytes_of(0, layout_.size());
  const auto siblings = static_cast<std::uint64_t>(TreePlans().tree().fan_out() - 1);
  std::uint64_t remaining = total;
  RankSet skipped;
  for (int host = 0; layout_.hosts() > 1 && host < layout_.hosts(); ++host) {
    const std::uint64_t bytes = bytes_of(layout_.first_of(host), layout_.first_of(host + 1));
    if (bytes <= kMinChunkMessageBytes || bytes * siblings <= 2 * total) continue;
    remaining -= bytes;
    for (const int owner : layout_.ranks_of(host)) {
      const auto block = static_cast<std::size_t>(owner);
      if (call.bytes_per_rank[block] == 0) continue;
      skipped.Add(owner);
      CallPart& part = parts.emplace_back(
          MakePart(gathers ? Kind::kBroadcast : Kind::kReduce, call, call.bytes_per_rank[block]));
      part.root = owner;
      part.input = gathers ? StreamOrSize(call.inputs, owner == rank_, part.bytes)
                           : MemoryRange(call.inputs[block]);
      part.output = gathers ? MemoryRange(call.outputs[block])
                            : StreamOrSize(call.outputs, owner == rank_, part.bytes);
    }
  }
  CallPart& rest = parts.emplace_back(
      MakePart(gathers ? Kind::kAllgather : Kind::kReducescatter, call, remaining));
  rest.skipped = std::move(skipped);
}

void CallPlanner::Schedule(NetworkCall& call, const CallPart& part, std::uint64_t chunk,
                           ChunkSchedule& schedule) {
  Plans& plans = PlansFor(call.call);
  const ScheduleContext context{schedule, plans.tree(), rank_, call.call};
  const IndexRange all{0, layout_.size()};
  const IndexRange root{part.root, part.root + 1};
  switch (part.kind) {
    case CallPart::Kind::kBarrier:
      return ScheduleAllreduce(context, plans.WholeExchange(), {}, {});
    case CallPart::Kind::kAllreduce:
    case CallPart::Kind::kReduce:
    case CallPart::Kind::kBroadcast:
      return ScheduleBuffer(context, plans, part, chunk);
    case CallPart::Kind::kAllgather:
    case CallPart::Kind::kReducescatter:
      return ScheduleBlocks(context, plans, part, chunk);
    case CallPart::Kind::kAlltoall:
      if (call.rooted == NetworkCall::Rooted::kGather) {
        return ScheduleDirectAlltoall(context, all, root);
      }
      if (call.rooted == NetworkCall::Rooted::kScatter) {
        return ScheduleDirectAlltoall(context, root, all);
      }
      if (plans.tree().levels() == 1) return ScheduleDirectAlltoall(context, all, all);
      return ScheduleRoutedAlltoall(context, plans.RoutesToAll());
  }
}

void CallPlanner::ScheduleBuffer(const ScheduleContext& context, Plans& plans, const CallPart& part,
                                 std::uint64_t chunk) {
  const MemoryRange input = ChunkOfRange(part.input, chunk, part.chunks);
  const MemoryRange output = ChunkOfRange(part.output, chunk, part.chunks);
  const bool is_small = IsSmallBuffer(plans.tree(), part.bytes);
  if (part.kind == CallPart::Kind::kBroadcast) {
    if (is_small) return ScheduleAllgather(context, plans.RouteTo(part.root), input, {&output, 1});
    return ScheduleBroadcast(context, plans.LargeBroadcast(part.root), part.root, input, output);
  }
  if (part.kind == CallPart::Kind::kReduce) {
    if (is_small) return ScheduleReducescatter(context, plans.RouteTo(part.root), {input}, output);
    return ScheduleReduce(context, plans.ReduceScatter(), part.root, input, output);
  }
  Plans& tree_plans = TreePlans();
  if (&plans != &tree_plans && part.chunks == 1 &&
      part.bytes * static_cast<std::uint64_t>(layout_.size()) <= kGatheredOperandsBytes) {
    return ScheduleGatheredAllreduce(context, tree_plans.RoutesToAll(), input, output);
  }
  ScheduleAllreduce(context, is_small ? plans.WholeExchange() : plans.LargeAllreduce(), input,
                    output);
}

// A chunk contains the same fraction of every block.
void CallPlanner::ScheduleBlocks(const ScheduleContext& context, Plans& plans, const CallPart& part,
                                 std::uint64_t chunk) const {
  const bool gathers = part.kind == CallPart::Kind::kAllgather;
  CollectiveCall& call = context.call;
  const auto chunk_of = [&](ByteStream& stream, int owner) {
    if (part.skipped.Contains(owner)) return MemoryRange();
    return ChunkOfRange(MemoryRange(stream), chunk, part.chunks);
  };
  std::vector<MemoryRange> blocks;
  blocks.reserve(call.bytes_per_rank.size());
  for (ByteStream& stream : gathers ? call.outputs : call.inputs) {
    blocks.push_back(chunk_of(stream, static_cast<int>(blocks.size())));
  }
  const MemoryRange own = chunk_of(gathers ? call.inputs[0] : call.outputs[0], rank_);
  if (gathers) return ScheduleAllgather(context, plans.RoutesToAll(), own, blocks);
  ScheduleReducescatter(context, plans.RoutesToAll(), std::move(blocks), own);
}

}  // namespace hora
