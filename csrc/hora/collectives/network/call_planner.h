// Chooses the algorithms of a call and divides it into chunks.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "hora/base/int_math.h"
#include "hora/collectives/network/collective_runner.h"
#include "hora/collectives/network/tree_algorithms.h"

namespace hora {

// A buffer is small if it fits in TCP's initial congestion window, and a rank sends at most
// kSmallLevelBytes per level when it sends the whole buffer to each sibling.
inline constexpr std::uint64_t kSmallBufferBytes = 12 * kKiB;
inline constexpr std::uint64_t kSmallLevelBytes = 64 * kKiB;
// Up to this size, a call follows the wide tree, because its steps cost more than its bytes.
inline constexpr std::uint64_t kWideTreeBytes = 256 * kKiB;
// From this size per host, a call follows the binary tree, which keeps the fewest connections busy.
inline constexpr std::uint64_t kBinaryTreeBytesPerHost = 32 * kKiB;
// From this size per host, filling a chain of all hosts takes a small part of a broadcast.
inline constexpr std::uint64_t kChainBytesPerHost = 1536 * kKiB;
inline constexpr std::uint64_t kChainChunksPerHop = 64;
// The root of a broadcast connects to all hosts only up to this number.
inline constexpr int kMaxScatterHosts = 32;
// From this size, each of two hosts adds one half of an allreduce. That takes a second step, but
// halves the sums, and no operand is overwritten before it has arrived.
inline constexpr std::uint64_t kHalvedAllreduceBytes = 2 * kMiB;
// Up to this size of all operands together, an exact allreduce gathers them on every rank.
inline constexpr std::uint64_t kGatheredOperandsBytes = 256 * kKiB;
// The size of a chunk's messages between hosts. A call uses smaller messages to get
// kPipelineChunks chunks, whose steps overlap.
inline constexpr std::uint64_t kMinChunkMessageBytes = 64 * kKiB;
inline constexpr std::uint64_t kMaxChunkMessageBytes = 256 * kKiB;
inline constexpr std::uint64_t kMaxChunkBytes = 8 * kMiB;
inline constexpr std::uint64_t kPipelineChunks = 4;

// The part of a call that one algorithm runs. Most calls have one part.
struct CallPart {
  enum class Kind : std::uint8_t {
    kBarrier,
    kAllreduce,
    kReduce,
    kBroadcast,
    kAllgather,
    kReducescatter,
    kAlltoall,
  };

  Kind kind = Kind::kBarrier;
  std::uint64_t bytes = 0;  // of the buffer, or of all blocks; 0 for an alltoall
  std::uint64_t chunks = 1;
  int root = -1;
  RankTree::Shape shape = RankTree::Shape::kWide;
  BroadcastMethod method = BroadcastMethod::kTree;
  bool is_halved = false;  // see kHalvedAllreduceBytes
  MemoryRange input;
  MemoryRange output;
  RankSet skipped;  // allgather and reducescatter: the blocks that other parts transfer

  // Returns the bytes of one chunk that count against the runner's window.
  std::uint64_t window_bytes() const { return bytes / chunks / (is_halved ? 2 : 1); }
};

// Owns the trees and the plans of one rank, and computes each on first use. Every choice depends
// only on values that are equal on all ranks. Not thread-safe.
class CallPlanner {
 public:
  // The arguments are those of RankTree, and must outlive the planner.
  CallPlanner(const HostLayout& layout, const std::vector<int>& rack_sizes, int rank)
      : layout_(layout), rack_sizes_(rack_sizes), rank_(rank) {}

  // The parts refer to the streams of `call`.
  void Split(NetworkCall& call, std::vector<CallPart>& parts);
  void Schedule(NetworkCall& call, const CallPart& part, std::uint64_t chunk,
                ChunkSchedule& schedule);

 private:
  class Plans {
   public:
    Plans(RankTree tree, int rank) : tree_(std::move(tree)), rank_(rank) {}

    const RankTree& tree() const { return tree_; }
    const SlicePlan& WholeExchange();
    const SlicePlan& ReduceScatter();
    BlockSlices SlicesOfBlocks();
    const SlicePlan& LargeAllreduce();
    const BroadcastPlan& LargeBroadcast(int root, BroadcastMethod method);
    const RoutePlan& RoutesToAll();
    const RoutePlan& RouteTo(int root);

   private:
    const RankTree tree_;
    const int rank_;
    SlicePlan whole_exchange_;
    SlicePlan reduce_scatter_;
    std::vector<SliceOwner> owners_;
    SlicePlan large_allreduce_;
    std::map<std::pair<int, BroadcastMethod>, BroadcastPlan> large_broadcasts_;  // by root
    RoutePlan routes_to_all_;
    std::map<int, RoutePlan> routes_;  // by root
  };

  RankTree::Shape ShapeFor(std::uint64_t bytes) const;
  Plans& TreePlans(RankTree::Shape shape = RankTree::Shape::kWide);
  Plans& PlansFor(const CollectiveCall& call, const CallPart& part);
  CallPart MakePart(CallPart::Kind kind, const CollectiveCall& call, std::uint64_t bytes);
  void SplitBlocks(CollectiveCall& call, std::vector<CallPart>& parts);
  void ScheduleBuffer(const ScheduleContext& context, Plans& plans, const CallPart& part,
                      std::uint64_t chunk);
  void ScheduleBlocks(const ScheduleContext& context, Plans& plans, const CallPart& part,
                      std::uint64_t chunk) const;

  const HostLayout& layout_;
  const std::vector<int>& rack_sizes_;
  const int rank_;
  std::array<std::optional<Plans>, 3> tree_plans_;  // by shape
  std::optional<Plans> flat_plans_;                 // one level of all ranks, for exact reductions
};

}  // namespace hora
