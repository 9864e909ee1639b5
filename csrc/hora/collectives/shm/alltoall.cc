// Alltoall over shared memory.
#include <algorithm>
#include <numeric>
#include <span>

#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/shm/algorithms.h"

namespace hora {
namespace {

// Returns the largest number of bytes that any rank sends to its peers.
std::uint64_t MaxSendBytes(const CollectiveCall& call) {
  const auto size = static_cast<std::size_t>(call.size);
  std::uint64_t longest = 0;
  for (std::size_t from = 0; from < size; ++from) {
    const auto row = std::span(call.bytes_per_rank).subspan(from * size, size);
    const auto all = std::accumulate(row.begin(), row.end(), std::uint64_t{0});
    longest = std::max(longest, all - row[from]);
  }
  return longest;
}

// The send buffer of rank s is the concatenation of its data for ranks s + 1, s + 2, … (modulo
// size). Step k transfers chunk k of every send buffer. Windows are full even with uneven splits,
// so the step count is minimal for the largest sender; a step lasts as long as its busiest receiver
// needs. With even splits, each window has one reader at a time.
class Alltoall {
 public:
  Alltoall(StagingWindows& windows, CollectiveCall& call)
      : windows_(windows),
        call_(call),
        size_(windows.size()),
        chunks_(windows.Split(MaxSendBytes(call))),
        stores_(StoresFor(TotalBytes(call.outputs))),
        first_step_(windows.Begin("alltoall", chunks_.count)) {
    for (int distance = 1; distance < size_; ++distance) {
      begins_.push_back(BeginAt(SourceAt(distance), distance));
    }
  }

  // As in allgather, every rank publishes `copied` at every step, even with no data left, and step
  // k + 1 is copied in only after step k - 1 has been read. So `copied` releases the windows.
  Status Run() {
    Status status;
    if (chunks_.count > 0) status = CopyIn(0);
    CopyOwn();
    for (std::uint64_t k = 0; status.ok() && k < chunks_.count; ++k) {
      if (k + 1 < chunks_.count) status = CopyIn(k + 1);
      if (status.ok()) status = ReadPeers(k);
    }
    return status;
  }

 private:
  struct Range {
    std::uint64_t begin = 0;
    std::uint64_t end = 0;
  };

  std::uint64_t BytesFromTo(int from, int to) const {
    return call_.bytes_per_rank[static_cast<std::size_t>(from) * static_cast<std::size_t>(size_) +
                                static_cast<std::size_t>(to)];
  }
  int SourceAt(int distance) const { return (windows_.self() + size_ - distance) % size_; }
  int TargetAt(int distance) const { return (windows_.self() + distance) % size_; }

  // Returns the offset, in the send buffer of `from`, of the data for the rank at `distance`.
  std::uint64_t BeginAt(int from, int distance) const {
    std::uint64_t begin = 0;
    for (int i = 1; i < distance; ++i) begin += BytesFromTo(from, (from + i) % size_);
    return begin;
  }

  // Returns the intersection of [begin, begin + bytes) of a send buffer with chunk k.
  Range InChunk(std::uint64_t k, std::uint64_t begin, std::uint64_t bytes) const {
    const std::uint64_t chunk = chunks_.Offset(k);
    return {std::max(begin, chunk), std::min(begin + bytes, chunk + chunks_.BytesAt(k))};
  }

  Status CopyIn(std::uint64_t k) {
    const std::uint64_t step = first_step_ + k;
    bool acquired = false;
    std::uint64_t begin = 0;
    for (int distance = 1; distance < size_; ++distance) {
      const int target = TargetAt(distance);
      const std::uint64_t bytes = BytesFromTo(windows_.self(), target);
      const Range part = InChunk(k, begin, bytes);
      if (part.begin < part.end) {
        if (!acquired) {
          if (Status status = windows_.Acquire(step); !status.ok()) return status;
          acquired = true;
        }
        windows_.ranges().Gather(call_.inputs[static_cast<std::size_t>(target)], part.begin - begin,
                                 InWindow(windows_.self(), k, part));
      }
      begin += bytes;
    }
    windows_.PublishCopied(step);
    return Status::Ok();
  }

  Status ReadPeers(std::uint64_t k) {
    for (int distance = 1; distance < size_; ++distance) {
      const int source = SourceAt(distance);
      const std::uint64_t begin = begins_[static_cast<std::size_t>(distance - 1)];
      const Range part = InChunk(k, begin, BytesFromTo(source, windows_.self()));
      if (part.begin >= part.end) continue;
      if (Status status = windows_.AwaitCopied(source, first_step_ + k); !status.ok())
        return status;
      ByteStream& output = call_.outputs[static_cast<std::size_t>(source)];
      windows_.ranges().Scatter(output, part.begin - begin, InWindow(source, k, part), stores_);
    }
    return Status::Ok();
  }

  std::span<std::byte> InWindow(int rank, std::uint64_t k, Range part) const {
    return {windows_.Window(rank, first_step_ + k) + (part.begin - chunks_.Offset(k)),
            static_cast<std::size_t>(part.end - part.begin)};
  }

  void CopyOwn() {
    const auto self = static_cast<std::size_t>(windows_.self());
    ByteStream& own = call_.inputs[self];
    windows_.ranges().Copy(own, call_.outputs[self], 0, own.size(), stores_);
  }

  StagingWindows& windows_;
  CollectiveCall& call_;
  const int size_;
  const Chunks chunks_;  // chunks of the largest send buffer
  const Stores stores_;
  const std::uint64_t first_step_;
  // Offsets of this rank's data in the send buffers of the sources at distance 1, 2, …
  std::vector<std::uint64_t> begins_;
};

}  // namespace

Status ShmAlltoall(StagingWindows& windows, CollectiveCall& call) {
  return Alltoall(windows, call).Run();
}

}  // namespace hora
