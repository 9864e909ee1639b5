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

std::uint64_t CountChunks(const CallPart& part, const RankTree& tree) {
  // The number of slices into which the first level between hosts divides a chunk.
  const int height = std::min(tree.host_height() + 1, tree.levels());
  auto slices = static_cast<std::uint64_t>(tree.size() / tree.nodes(height));
  const bool is_whole =
      part.kind == CallPart::Kind::kAllreduce || part.kind == CallPart::Kind::kBroadcast;
  const bool is_chain = part.method == BroadcastMethod::kChain;
  if (is_chain || (is_whole && tree.hosts() == 2 && !part.is_halved)) {
    slices = static_cast<std::uint64_t>(tree.size() / tree.hosts());
  }
  if (is_chain && tree.hosts() > 2) {
    // The last chunk reaches the end of the chain after the root has finished.
    const auto hops = static_cast<std::uint64_t>(tree.hosts() - 2);
    const std::uint64_t message = std::clamp(part.bytes / (kChainChunksPerHop * hops * slices),
                                             kMinChunkMessageBytes / 2, kMaxChunkMessageBytes);
    return CeilDivide(part.bytes, slices * message);
  }
  // Each further level must wait for a whole message before it can send.
  const std::uint64_t message = kMaxChunkMessageBytes / (tree.levels() > height ? 2 : 1);
  return std::max(CeilDivide(part.bytes, std::min(slices * message, kMaxChunkBytes)),
                  std::min(kPipelineChunks, part.bytes / (slices * kMinChunkMessageBytes)));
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

BlockSlices CallPlanner::Plans::SlicesOfBlocks() {
  if (owners_.empty()) owners_ = PlanOwners(tree_);
  return {ReduceScatter(), owners_};
}

const SlicePlan& CallPlanner::Plans::LargeAllreduce() {
  if (large_allreduce_.empty()) large_allreduce_ = PlanLargeAllreduce(tree_, rank_);
  return large_allreduce_;
}

const BroadcastPlan& CallPlanner::Plans::LargeBroadcast(int root, BroadcastMethod method) {
  BroadcastPlan& plan = large_broadcasts_[{root, method}];
  if (plan.empty()) plan = PlanLargeBroadcast(tree_, rank_, root, method);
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

RankTree::Shape CallPlanner::ShapeFor(std::uint64_t bytes) const {
  using enum RankTree::Shape;
  if (bytes <= kWideTreeBytes) return kWide;
  const auto hosts = static_cast<std::uint64_t>(layout_.hosts());
  return bytes >= hosts * kBinaryTreeBytesPerHost ? kBinary : kHalves;
}

CallPlanner::Plans& CallPlanner::TreePlans(RankTree::Shape shape) {
  std::optional<Plans>& plans = tree_plans_[static_cast<std::size_t>(shape)];
  if (!plans) plans.emplace(RankTree(layout_, rack_sizes_, shape), rank_);
  return *plans;
}

CallPlanner::Plans& CallPlanner::PlansFor(const CollectiveCall& call, const CallPart& part) {
  Plans& plans = TreePlans(part.shape);
  const bool reduces = TraitsOf(call.params.kind).reduces;
  if (plans.tree().binary_levels() == 1 || !reduces || !NeedsExactReduction(call)) return plans;
  if (!flat_plans_) {
    flat_plans_.emplace(RankTree(HostLayout({layout_.size()}), {1}, part.shape), rank_);
  }
  return *flat_plans_;
}

CallPart CallPlanner::MakePart(CallPart::Kind kind, const CollectiveCall& call,
                               std::uint64_t bytes) {
  CallPart part{.kind = kind, .bytes = bytes, .shape = ShapeFor(bytes)};
  if (kind == CallPart::Kind::kBroadcast && part.shape == RankTree::Shape::kBinary) {
    if (bytes >= static_cast<std::uint64_t>(layout_.hosts()) * kChainBytesPerHost) {
      part.method = BroadcastMethod::kChain;
    } else if (rack_sizes_.size() <= 2 && layout_.hosts() <= kMaxScatterHosts) {
      part.method = BroadcastMethod::kScatter;
    } else {  // among more racks, kScatter would send some bytes twice from the root's
      part.shape = RankTree::Shape::kWide;
    }
  }
  part.is_halved = kind == CallPart::Kind::kAllreduce && bytes >= kHalvedAllreduceBytes &&
                   PlansFor(call, part).tree().hosts() == 2;
  if (bytes > kMinChunkMessageBytes) part.chunks = CountChunks(part, PlansFor(call, part).tree());
  return part;
}

void CallPlanner::Split(NetworkCall& network_call, std::vector<CallPart>& parts) {
  using Kind = CallPart::Kind;
  CollectiveCall& call = network_call.call;
  const bool is_rooted = network_call.rooted != NetworkCall::Rooted::kNone;
  const int root = is_rooted ? network_call.root : call.params.root_rank;
  Check(!is_rooted || (root >= 0 && root < layout_.size()), "the root rank is in range");
  const bool has_output = !is_rooted || rank_ == root;
  const auto check_call = [&] {
    // CheckCall requires the output that a reduce may omit.
    if (has_output) CheckCall(call, rank_, layout_.size());
  };
  const auto add_whole_call = [&](Kind kind, bool has_input) {
    Check(call.bytes_per_rank.size() == 1, "the call has one size");
    const std::uint64_t bytes = call.bytes_per_rank[0];
    CallPart& part = parts.emplace_back(MakePart(kind, call, bytes));
    part.root = root;
    part.input = StreamOrSize(call.inputs, has_input, bytes);
    part.output = StreamOrSize(call.outputs, has_output, bytes);
  };
  switch (call.params.kind) {
    case OpKind::kAllreduce:
      check_call();
      return add_whole_call(is_rooted ? Kind::kReduce : Kind::kAllreduce,
                            /*has_input=*/!call.absent.Contains(rank_));
    case OpKind::kBroadcast:
      check_call();
      return add_whole_call(Kind::kBroadcast, /*has_input=*/rank_ == root);
    case OpKind::kAllgather:
    case OpKind::kReducescatter:
      check_call();
      return SplitBlocks(call, parts);
    case OpKind::kAlltoall:
      return parts.push_back({.kind = Kind::kAlltoall, .root = root});
    case OpKind::kBarrier:
      return parts.push_back({.kind = Kind::kBarrier});
    case OpKind::kJoin:
      return;
  }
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
  Plans& plans = PlansFor(call.call, part);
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
    return ScheduleBroadcast(context, plans.LargeBroadcast(part.root, part.method), part.root,
                             input, output);
  }
  if (part.kind == CallPart::Kind::kReduce) {
    if (is_small) return ScheduleReducescatter(context, plans.RouteTo(part.root), {input}, output);
    return ScheduleReduce(context, plans.ReduceScatter(), part.root, input, output);
  }
  if (flat_plans_ && &plans == &*flat_plans_ && part.chunks == 1 &&
      part.bytes * static_cast<std::uint64_t>(layout_.size()) <= kGatheredOperandsBytes) {
    return ScheduleGatheredAllreduce(context, TreePlans().RoutesToAll(), input, output);
  }
  if (part.is_halved) return ScheduleAllreduce(context, plans.ReduceScatter(), input, output);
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
  if (part.bytes > kMinChunkMessageBytes) {
    if (gathers) return ScheduleAllgather(context, plans.SlicesOfBlocks(), own, blocks);
    return ScheduleReducescatter(context, plans.SlicesOfBlocks(), blocks, own);
  }
  if (gathers) return ScheduleAllgather(context, plans.RoutesToAll(), own, blocks);
  ScheduleReducescatter(context, plans.RoutesToAll(), std::move(blocks), own);
}

}  // namespace hora
