// Allgather over shared memory.
#include <algorithm>
#include <span>

#include "hora/collectives/chunks.h"
#include "hora/collectives/shm/algorithms.h"

namespace hora {
namespace {

class Allgather {
 public:
  Allgather(StagingWindows& windows, CollectiveCall& call)
      : windows_(windows),
        call_(call),
        longest_(windows.Split(*std::ranges::max_element(call.bytes_per_rank))),
        stores_(StoresFor(call.total_bytes())),
        first_step_(windows.Begin("allgather", longest_.count)) {}

  // Every rank advances its `copied` flag at every step, even with no data left, which releases the
  // windows that it has read. Step k + 1 is copied in only after step k - 1 has been read.
  Status Run() {
    Status status;
    if (longest_.count > 0) status = CopyIn(0);
    for (std::uint64_t k = 0; status.ok() && k < longest_.count; ++k) {
      if (k + 1 < longest_.count) status = CopyIn(k + 1);
      if (status.ok()) status = ReadPeers(k);
    }
    return status;
  }

 private:
  // Returns the number of bytes that `rank` contributes to step k.
  std::size_t BytesOf(int rank, std::uint64_t k) const {
    Chunks own = longest_;
    own.total = call_.bytes_per_rank[static_cast<std::size_t>(rank)];
    return own.BytesAt(k);
  }

  Status CopyIn(std::uint64_t k) {
    const int self = windows_.self();
    const std::size_t bytes = BytesOf(self, k);
    if (bytes > 0) {
      if (Status status = windows_.Acquire(first_step_ + k); !status.ok()) return status;
      windows_.ranges().Gather(call_.inputs[0], longest_.Offset(k),
                               {windows_.Window(self, first_step_ + k), bytes});
    }
    windows_.PublishCopied(first_step_ + k);
    ByteStream& own_output = call_.outputs[static_cast<std::size_t>(self)];
    windows_.ranges().Copy(call_.inputs[0], own_output, longest_.Offset(k), bytes, stores_);
    return Status::Ok();
  }

  // Starts at the next rank, so that the ranks do not all read the same window at once.
  Status ReadPeers(std::uint64_t k) {
    for (int i = 1; i < windows_.size(); ++i) {
      const int rank = (windows_.self() + i) % windows_.size();
      const std::size_t bytes = BytesOf(rank, k);
      if (bytes == 0) continue;
      if (Status status = windows_.AwaitCopied(rank, first_step_ + k); !status.ok()) return status;
      ByteStream& output = call_.outputs[static_cast<std::size_t>(rank)];
      const std::span<const std::byte> window{windows_.Window(rank, first_step_ + k), bytes};
      windows_.ranges().Scatter(output, longest_.Offset(k), window, stores_);
    }
    return Status::Ok();
  }

  StagingWindows& windows_;
  CollectiveCall& call_;
  const Chunks longest_;  // chunks of the largest contribution
  const Stores stores_;
  const std::uint64_t first_step_;
};

}  // namespace

Status ShmAllgather(StagingWindows& windows, CollectiveCall& call) {
  return Allgather(windows, call).Run();
}

}  // namespace hora
