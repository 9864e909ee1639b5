// Broadcast over shared memory.
#include "hora/collectives/chunks.h"
#include "hora/collectives/shm/algorithms.h"

namespace hora {
namespace {

// The root never reads its peers' windows, so it may copy in a step as soon as its window is free.
Status Send(StagingWindows& windows, CollectiveCall& call, const Chunks& chunks,
            std::uint64_t first) {
  for (std::uint64_t k = 0; k < chunks.count; ++k) {
    if (Status status = windows.Acquire(first + k); !status.ok()) return status;
    const std::uint64_t offset = chunks.Offset(k);
    const std::size_t bytes = chunks.BytesAt(k);
    windows.ranges().Gather(call.inputs[0], offset,
                            {windows.Window(windows.self(), first + k), bytes});
    windows.PublishCopied(first + k);
    windows.ranges().Copy(call.inputs[0], call.outputs[0], offset, bytes, Stores::kCached);
  }
  return Status::Ok();
}

// The other ranks copy nothing in. They publish `reduced` for each step that they have read.
Status Receive(StagingWindows& windows, CollectiveCall& call, const Chunks& chunks,
               std::uint64_t first) {
  const int root = call.params.root_rank;
  for (std::uint64_t k = 0; k < chunks.count; ++k) {
    if (Status status = windows.AwaitCopied(root, first + k); !status.ok()) return status;
    const std::span<const std::byte> window{windows.Window(root, first + k), chunks.BytesAt(k)};
    windows.ranges().Scatter(call.outputs[0], chunks.Offset(k), window, StoresFor(chunks.total));
    windows.PublishReduced(first + k);
  }
  return Status::Ok();
}

}  // namespace

Status ShmBroadcast(StagingWindows& windows, CollectiveCall& call) {
  const Chunks chunks = windows.Split(call.bytes_per_rank[0]);
  const std::uint64_t first = windows.Begin("broadcast", chunks.count);
  return windows.self() == call.params.root_rank ? Send(windows, call, chunks, first)
                                                 : Receive(windows, call, chunks, first);
}

}  // namespace hora
