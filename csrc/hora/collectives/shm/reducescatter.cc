// Reducescatter over shared memory.
#include <algorithm>

#include "hora/base/int_math.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/shm/algorithms.h"
#include "hora/collectives/single_rank.h"

namespace hora {
namespace {

// Minimum average size of a window's parts. Smaller parts would be mostly padding.
constexpr std::size_t kMinPartBytes = 128;

// In each step, a window holds one part per destination, sized in proportion to that destination's
// total, so all destinations finish in the last step and no window space is wasted. Rank d reduces
// part d in rank order directly into its output; its own operand bypasses the window.
//
// Parts start at cache lines. If a window is too small for one part per rank, the destinations are
// served in several rounds.
class Reducescatter {
 public:
  Reducescatter(StagingWindows& windows, ReduceState& state, CollectiveCall& call)
      : windows_(windows),
        state_(state),
        call_(call),
        output_(call.outputs[0]),
        spec_(SpecOf(call)),
        element_bytes_(SizeOf(call.params.dtype)) {}

  Status Run() {
    if (windows_.size() == 1) return ShmReduceSingleRank(windows_.ranges(), call_);
    const auto ranks_per_round =
        static_cast<int>(std::max<std::size_t>(windows_.window_bytes() / kMinPartBytes, 1));
    Status status;
    for (int first = 0; status.ok() && first < windows_.size(); first += ranks_per_round) {
      status = RunRound(first, std::min(first + ranks_per_round, windows_.size()));
    }
    return status;
  }

 private:
  // Every rank, destination or not, copies in at every step. A rank copies in step k + 1 only after
  // it has reduced step k - 1, so publishing `copied` releases the peers' windows of step k - 1.
  Status RunRound(int first_rank, int last_rank) {
    Partition(first_rank, last_rank);
    first_step_ = windows_.Begin("reducescatter", steps_);
    Status status;
    if (steps_ > 0) status = CopyIn(0);
    for (std::uint64_t k = 0; status.ok() && k < steps_; ++k) {
      if (k + 1 < steps_) status = CopyIn(k + 1);
      if (status.ok()) status = ReduceOwn(k);
    }
    return status;
  }

  // One destination's chunks and the offset of its part in a window.
  struct Part {
    int rank = 0;
    std::size_t begin = 0;
    Chunks chunks;
  };

  // Chooses the step count and the parts for destinations [first_rank, last_rank). The first
  // attempt ignores alignment; the second reserves space for it.
  void Partition(int first_rank, int last_rank) {
    std::uint64_t total = 0;
    std::uint64_t destinations = 0;
    for (int rank = first_rank; rank < last_rank; ++rank) {
      const std::uint64_t bytes = BytesFor(rank);
      total += bytes;
      destinations += bytes > 0 ? 1 : 0;
    }
    steps_ = 0;
    parts_.clear();
    if (total == 0) return;
    const std::uint64_t capacity = std::min<std::uint64_t>(
        std::max<std::uint64_t>(windows_.ChunkBytesFor(total), destinations * kMinPartBytes),
        windows_.window_bytes());
    if (PartitionInto(CeilDivide(total, capacity), first_rank, last_rank) <= capacity) return;
    PartitionInto(CeilDivide(total, capacity - destinations * 64), first_rank, last_rank);
  }

  // Returns the number of window bytes that the parts occupy.
  std::size_t PartitionInto(std::uint64_t steps, int first_rank, int last_rank) {
    parts_.clear();
    steps_ = 0;
    std::size_t begin = 0;
    for (int rank = first_rank; rank < last_rank; ++rank) {
      const std::uint64_t bytes = BytesFor(rank);
      if (bytes == 0) continue;
      const std::uint64_t part_bytes = CeilDivide(CeilDivide(bytes, steps), 64) * 64;
      const Chunks chunks{CeilDivide(bytes, part_bytes), static_cast<std::size_t>(part_bytes),
                          bytes};
      parts_.push_back({rank, begin, chunks});
      begin += chunks.bytes;
      steps_ = std::max(steps_, chunks.count);
    }
    return begin;
  }

  Status CopyIn(std::uint64_t k) {
    if (Status status = windows_.Acquire(first_step_ + k); !status.ok()) return status;
    std::byte* const window = windows_.Window(windows_.self(), first_step_ + k);
    for (const Part& part : parts_) {
      const std::size_t bytes = part.chunks.BytesAt(k);
      if (part.rank == windows_.self() || bytes == 0) continue;
      windows_.ranges().Gather(call_.inputs[static_cast<std::size_t>(part.rank)],
                               part.chunks.Offset(k), {window + part.begin, bytes});
    }
    windows_.PublishCopied(first_step_ + k);
    return Status::Ok();
  }

  Status ReduceOwn(std::uint64_t k) {
    const auto part = std::ranges::find(parts_, windows_.self(), &Part::rank);
    if (part == parts_.end() || part->chunks.BytesAt(k) == 0) return Status::Ok();
    if (Status status = windows_.AwaitCopied(first_step_ + k); !status.ok()) return status;
    const auto self = static_cast<std::size_t>(windows_.self());
    const auto reduce = [&](int thread, const Piece& piece) {
      std::vector<const std::byte*>& sources = state_.Of(thread).sources;
      for (int rank = 0; rank < windows_.size(); ++rank) {
        sources[static_cast<std::size_t>(rank)] =
            windows_.Window(rank, first_step_ + k) + part->begin + piece.offset;
      }
      sources[self] = piece.from;
      Reduce(spec_, sources, {&piece.to, 1}, piece.bytes / element_bytes_);
    };
    windows_.ranges().ForEachPiece(call_.inputs[self], output_, part->chunks.Offset(k),
                                   part->chunks.BytesAt(k), windows_.size(), reduce);
    return Status::Ok();
  }

  std::uint64_t BytesFor(int rank) const {
    return call_.bytes_per_rank[static_cast<std::size_t>(rank)];
  }

  StagingWindows& windows_;
  ReduceState& state_;
  CollectiveCall& call_;
  ByteStream& output_;
  const ReduceSpec spec_;
  const std::size_t element_bytes_;
  std::vector<Part> parts_;  // one per destination that receives data in this round
  std::uint64_t steps_ = 0;
  std::uint64_t first_step_ = 0;
};

}  // namespace

Status ShmReducescatter(StagingWindows& windows, ReduceState& state, CollectiveCall& call) {
  return Reducescatter(windows, state, call).Run();
}

}  // namespace hora
