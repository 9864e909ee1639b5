// Chooses the algorithms of a call and divides it into chunks.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "hora/base/int_math.h"
#include "hora/collectives/network/collective_runner.h"
#include "hora/collectives/network/tree_algorithms.h"

namespace hora {

// A buffer is small if it fits in TCP's initial congestion window, and a rank sends at most
// kSmallLevelBytes per level when it sends the whole buffer to each sibling.
inline constexpr std::uint64_t kSmallBufferBytes = 12 * kKiB;
inline constexpr std::uint64_t kSmallLevelBytes = 64 * kKiB;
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
  MemoryRange input;
  MemoryRange output;
  RankSet skipped;  // allgather and reducescatter: the blocks that other parts transfer
};

// Owns the tree and the plans of one rank, and computes each on first use. Every choice depends
// only on values that are equal on all ranks. Not thread-safe.
class CallPlanner {
 public:
  CallPlanner(const HostLayout& layout, int rank) : layout_(layout), rank_(rank) {}

  // The parts refer to the streams of `call`.
  void Split(NetworkCall& call, std::vector<CallPart>& parts);
  void Schedule(NetworkCall& call, const CallPart& part, std::uint64_t chunk,
                ChunkSchedule& schedule);

 private:
  class Plans {
   public:
    Plans(const HostLayout& layout, int rank) : tree_(layout), rank_(rank) {}

    const RankTree& tree() const { return tree_; }
    const SlicePlan& WholeExchange();
    const SlicePlan& ReduceScatter();
    const SlicePlan& LargeAllreduce();
    const SlicePlan& LargeBroadcast(int root);
    const RoutePlan& RoutesToAll();
    const RoutePlan& RouteTo(int root);

   private:
    const RankTree tree_;
    const int rank_;
    SlicePlan whole_exchange_;
    SlicePlan reduce_scatter_;
    SlicePlan large_allreduce_;
    std::map<int, SlicePlan> large_broadcasts_;  // by the root's host
    RoutePlan routes_to_all_;
    std::map<int, RoutePlan> routes_;  // by root
  };

  Plans& TreePlans();
  Plans& PlansFor(const CollectiveCall& call);
  CallPart MakePart(CallPart::Kind kind, const CollectiveCall& call, std::uint64_t bytes);
  void SplitBlocks(CollectiveCall& call, std::vector<CallPart>& parts);
  void ScheduleBuffer(const ScheduleContext& context, Plans& plans, const CallPart& part,
                      std::uint64_t chunk);
  void ScheduleBlocks(const ScheduleContext& context, Plans& plans, const CallPart& part,
                      std::uint64_t chunk) const;

  const HostLayout& layout_;
  const int rank_;
  std::optional<Plans> tree_plans_;
  std::optional<Plans> flat_plans_;  // one level of all ranks, for exact reductions
};

}  // namespace hora
