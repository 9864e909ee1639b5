// Allreduce over shared memory.
#include <algorithm>
#include <span>
#include <vector>

#include "hora/collectives/chunks.h"
#include "hora/collectives/shm/algorithms.h"
#include "hora/collectives/shm/nontemporal_copy.h"
#include "hora/collectives/single_rank.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {
namespace {

// A contiguous part of a chunk.
struct Range {
  std::size_t begin = 0;
  std::size_t bytes = 0;

  std::size_t end() const { return begin + bytes; }
};

// Returns the rank's slice of a chunk. Slices end at cache lines, so no line has two writers.
Range SliceOf(int rank, int size, std::size_t chunk_bytes) {
  const auto boundary = [&](int r) -> std::size_t {
    if (r == size) return chunk_bytes;
    const std::size_t lines = (chunk_bytes + 63) / 64;
    return lines * static_cast<std::size_t>(r) / static_cast<std::size_t>(size) * 64;
  };
  return {boundary(rank), boundary(rank + 1) - boundary(rank)};
}

// An absent rank runs every step and reduces its slice, but copies nothing in, and no rank uses its
// window as an operand.
class Allreduce {
 public:
  Allreduce(StagingWindows& windows, ReduceState& state, CollectiveCall& call)
      : windows_(windows),
        state_(state),
        call_(call),
        some_absent_(!call.absent.empty()),
        input_(some_absent_ && call.absent.Contains(windows.self()) ? nullptr : &call.inputs[0]),
        output_(call.outputs[0]),
        spec_(SpecOf(call)),
        element_bytes_(SizeOf(call.params.dtype)),
        total_(call.bytes_per_rank[0]),
        large_(total_ >= kPrefetchMinBytes) {}

  Status Run() {
    if (windows_.size() == 1) return ShmReduceSingleRank(windows_.ranges(), call_);
    return IsSmall() ? RunOneShot() : RunTwoShot();
  }

 private:
  // Distance in chunks from the chunk being copied out to the next chunk to be copied in.
  static constexpr std::uint64_t kPrefetchDistance = 3;

  // With more ranks than this, the limit for RunOneShot applies to ranks × bytes.
  static constexpr std::uint64_t kRanksAtFullLimit = 4;

  // RunOneShot saves one synchronization, but each rank reads ranks × bytes, whereas RunTwoShot
  // transfers about 4 × bytes per rank for any number of ranks.
  bool IsSmall() const {
    return total_ <= state_.small_bytes && total_ <= windows_.window_bytes() &&
           total_ * static_cast<std::uint64_t>(windows_.size()) <=
               state_.small_bytes * kRanksAtFullLimit;
  }

  // A single step in which every rank reduces the windows of all ranks. No rank starts the next
  // call before it has finished this one, so `copied` alone releases the window.
  Status RunOneShot() {
    if (total_ == 0) return Status::Ok();
    const std::uint64_t step = windows_.Begin("allreduce", 1);
    if (Status status = windows_.Acquire(step); !status.ok()) return status;
    if (input_ != nullptr) input_->Gather(0, {windows_.Window(windows_.self(), step), total_});
    windows_.PublishCopied(step);
    windows_.PrefetchWindow(step + 1, total_);  // the next call is likely to have the same size
    if (Status status = windows_.AwaitCopied(step); !status.ok()) return status;
    std::size_t offset = 0;
    output_.ForEachSegment(0, total_, [&](std::span<std::byte> segment) {
      std::byte* const to = segment.data();
      Reduce(spec_, Operands(0, step, offset, nullptr), {&to, 1}, segment.size() / element_bytes_);
      offset += segment.size();
    });
    return Status::Ok();
  }

  // Rank r reduces slice r of every chunk and writes the result over the operands in all windows,
  // so each cache line moves between only two cores. The rank reads its own operand from the input
  // and writes its own result to the output, bypassing the window.
  //
  // Chunk k + 1 is copied in before chunk k is reduced, and chunk k - 1 is copied out afterwards,
  // so a rank that lags by less than one chunk delays no peer. A rank copies in step k + 1 only
  // after it has reduced step k - 1. It accesses its peers' windows only while it reduces.
  Status RunTwoShot() {
    if (total_ == 0) return Status::Ok();
    chunks_ = Chunks::Of(total_, windows_.chunk_bytes());
    first_step_ = windows_.Begin("allreduce", chunks_.count);
    Status status = CopyIn(0);
    for (std::uint64_t k = 0; status.ok() && k < chunks_.count; ++k) {
      if (k + 1 < chunks_.count) status = CopyIn(k + 1);
      if (status.ok()) status = ReduceSlice(k);
      if (status.ok() && k > 0) status = CopyOut(k - 1);
    }
    if (status.ok()) status = CopyOut(chunks_.count - 1);
    return status;
  }

  Status CopyIn(std::uint64_t k) {
    if (Status status = windows_.Acquire(first_step_ + k); !status.ok()) return status;
    if (input_ != nullptr) {
      ForEachPeerSlice(k, [&](std::size_t offset, std::span<std::byte> in_window) {
        windows_.ranges().Gather(*input_, offset, in_window);
      });
    }
    windows_.PublishCopied(first_step_ + k);
    return Status::Ok();
  }

  Status ReduceSlice(std::uint64_t k) {
    if (Status status = windows_.AwaitCopied(first_step_ + k); !status.ok()) return status;
    const Range slice = SliceOf(windows_.self(), windows_.size(), chunks_.BytesAt(k));
    const auto reduce = [&](int thread, const Piece& piece) {
      const std::size_t at = slice.begin + piece.offset;
      const std::byte* const own = input_ != nullptr ? piece.from : nullptr;
      Reduce(spec_, Operands(thread, first_step_ + k, at, own),
             Results(thread, first_step_ + k, at, piece.to), piece.bytes / element_bytes_);
    };
    windows_.ranges().ForEachPiece(input_ != nullptr ? *input_ : output_, output_,
                                   chunks_.Offset(k) + slice.begin, slice.bytes, windows_.size(),
                                   reduce);
    windows_.PublishReduced(first_step_ + k);
    return Status::Ok();
  }

  Status CopyOut(std::uint64_t k) {
    if (Status status = windows_.AwaitReduced(first_step_ + k); !status.ok()) return status;
    ForEachPeerSlice(k, [&](std::size_t offset, std::span<std::byte> in_window) {
      ParallelRanges& ranges = windows_.ranges();
      if (large_ && !InPlaceAt(offset)) {
        return ranges.Scatter(output_, offset, in_window, Stores::kCached);
      }
      const std::size_t bytes = in_window.size();
      const auto next = InputToPrefetch(offset + kPrefetchDistance * chunks_.bytes, bytes);
      ranges.ForEachPiece(output_, output_, offset, bytes, 1, [&](int, const Piece& piece) {
        CopyWithPrefetch(piece.to, in_window.data() + piece.offset, piece.bytes,
                         next.subspan(std::min(piece.offset, next.size())));
      });
    });
    return Status::Ok();
  }

  // An out-of-place output is uncached; plain memcpy fills its cache lines without reading them.
  bool InPlaceAt(std::size_t offset) {
    return input_ != nullptr &&
           input_->FirstSegment(offset, 1).data() == output_.FirstSegment(offset, 1).data();
  }

  // Returns the contiguous prefix of [offset, offset + bytes) of a large input.
  std::span<const std::byte> InputToPrefetch(std::size_t offset, std::size_t bytes) {
    if (!large_ || offset >= total_) return {};
    return input_->FirstSegment(offset, bytes);
  }

  // Visits the parts of this rank's window before and after its own slice, with their offsets.
  template <class Visit>
  void ForEachPeerSlice(std::uint64_t k, Visit&& visit) {
    std::byte* const window = windows_.Window(windows_.self(), first_step_ + k);
    const std::size_t bytes = chunks_.BytesAt(k);
    const Range own = SliceOf(windows_.self(), windows_.size(), bytes);
    for (const Range part : {Range{0, own.begin}, Range{own.end(), bytes - own.end()}}) {
      if (part.bytes == 0) continue;
      visit(chunks_.Offset(k) + part.begin, std::span(window + part.begin, part.bytes));
    }
  }

  // Returns the present ranks' operands at `offset` in the windows; for this rank, `own` if set.
  std::span<const std::byte* const> Operands(int thread, std::uint64_t step, std::size_t offset,
                                             const std::byte* own) {
    std::vector<const std::byte*>& sources = state_.Of(thread).sources;
    std::size_t count = 0;
    for (int rank = 0; rank < windows_.size(); ++rank) {
      if (some_absent_ && call_.absent.Contains(rank)) continue;
      const bool from_own = own != nullptr && rank == windows_.self();
      sources[count++] = from_own ? own : windows_.Window(rank, step) + offset;
    }
    return std::span(sources).first(count);
  }

  // Returns the destinations at `offset` in the peers' windows, and `own` for this rank.
  std::span<std::byte* const> Results(int thread, std::uint64_t step, std::size_t offset,
                                      std::byte* own) {
    std::vector<std::byte*>& destinations = state_.Of(thread).destinations;
    for (int rank = 0; rank < windows_.size(); ++rank) {
      std::byte* const to = rank == windows_.self() ? own : windows_.Window(rank, step) + offset;
      destinations[static_cast<std::size_t>(rank)] = to;
    }
    return destinations;
  }

  StagingWindows& windows_;
  ReduceState& state_;
  CollectiveCall& call_;
  const bool some_absent_;
  ByteStream* const input_;  // null if this rank is absent
  ByteStream& output_;
  const ReduceSpec spec_;
  const std::size_t element_bytes_;
  const std::uint64_t total_;
  const bool large_;
  Chunks chunks_;
  std::uint64_t first_step_ = 0;
};

}  // namespace

Status ShmReduceSingleRank(ParallelRanges& ranges, CollectiveCall& call) {
  const ReduceSpec spec = SpecOf(call);
  ByteStream& input = call.inputs[0];
  ranges.ForEachPiece(input, call.outputs[0], 0, input.size(), 1, [&](int, const Piece& piece) {
    const std::byte* const from = piece.from;
    Reduce(spec, {&from, 1}, {&piece.to, 1}, piece.bytes / SizeOf(spec.dtype));
  });
  return Status::Ok();
}

Status ShmAllreduce(StagingWindows& windows, ReduceState& state, CollectiveCall& call) {
  return Allreduce(windows, state, call).Run();
}

}  // namespace hora
