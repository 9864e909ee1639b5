// The staging of allreduces and broadcasts in chunks, whose copies and transfers overlap.
#pragma once

#include <cstddef>
#include <deque>
#include <functional>
#include <vector>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/staged/transfers.h"
#include "hora/collectives/tensor_sections.h"

namespace hora {

// Each chunk is copied to the host, processed by one call of the inner backend, and copied back.
// As many chunks are in flight as StagingTransfers has memory for, also of different operations.
// The chunks pass each stage in order, and their boundaries depend only on sizes that are equal on
// all ranks. The ranks therefore make the same inner calls in the same order, whatever their timing
// and memory, and the oldest chunk of the group runs on every rank.
//
// Borrows its arguments. While it is not empty, nothing else may use them. Not thread-safe. Only
// Advance blocks. After a failure, only Cancel may be called.
class ChunkPipeline {
 public:
  ChunkPipeline(CollectiveBackend& inner, StagingTransfers& transfers,
                const StagingOptions& options)
      : inner_(inner), transfers_(transfers), options_(options) {}
  ~ChunkPipeline() { Cancel(); }
  ChunkPipeline(const ChunkPipeline&) = delete;
  ChunkPipeline& operator=(const ChunkPipeline&) = delete;

  // Returns whether each chunk of the output depends only on the same chunk of the inputs.
  static bool Supports(const OpParams& params);

  bool empty() const { return operations_.empty(); }
  // Adds an operation, which runs after `ready` and after the work already on call.stream.
  Status Start(CollectiveCall call, std::vector<EventPool::Lease> ready);
  // Starts the copies and inner calls that can start. Then waits until one chunk has passed a
  // stage, or until `should_return`.
  Status Advance(const std::function<bool()>& should_return);
  // Returns whether all results of the oldest operation are being copied to the device.
  bool is_oldest_finished() const;
  // Removes that operation, and makes its stream wait for the copies.
  Status FinishOldest();
  // Removes all operations, and makes their streams wait for the copies in flight.
  void Cancel();

 private:
  struct Operation {
    CollectiveCall call;
    std::vector<EventPool::Lease> ready;
    std::vector<SectionGroup> chunks;  // only those of a compressed allreduce list their sections
    bool writes_output = true;         // false on the root of a broadcast in place
    std::size_t begun = 0;             // chunks that have had an area
    std::size_t finished = 0;
    EventPool::Lease written;  // follows the last copy to the device
  };
  struct Chunk {
    Operation* operation;
    const SectionGroup* part;
    StagingArea* area;

    std::span<std::byte> memory() const { return {area->memory.get(), part->bytes}; }
  };

  Status CopyOperands();
  Result<bool> StartCopiedChunks();
  Status AwaitInnerCall(const std::function<bool()>& should_return, bool awaits_copy);
  Status CopyResult(const Chunk& chunk);
  CollectiveCall InnerCallOf(const Chunk& chunk) const;

  CollectiveBackend& inner_;
  StagingTransfers& transfers_;
  const StagingOptions& options_;
  // All three are ordered from the oldest.
  std::deque<Operation> operations_;
  std::deque<Chunk> copying_;  // to the host
  std::deque<Chunk> running_;  // in the pipeline of the inner backend
};

// Returns a host call with the parameters of `call`, but without its streams and sizes.
CollectiveCall MakeHostCall(const CollectiveCall& call);
// Returns whether the call reads the inputs of `rank`.
bool Contributes(const CollectiveCall& call, int rank);

}  // namespace hora
