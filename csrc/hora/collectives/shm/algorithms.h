// Shared-memory collective algorithms, one per source file. ShmBackend validates the call first.
// All ranks pass equal parameters and sizes, so they all compute the same steps.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/shm/staging_windows.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {

// The arguments of one thread's call of Reduce.
struct ReduceArguments {
  std::vector<const std::byte*> sources;  // operands in rank order
  std::vector<std::byte*> destinations;   // by rank
};

// State that reductions reuse across calls to avoid allocations.
struct ReduceState {
  ReduceState(int size, int threads)
      : by_thread(static_cast<std::size_t>(threads),
                  {std::vector<const std::byte*>(static_cast<std::size_t>(size)),
                   std::vector<std::byte*>(static_cast<std::size_t>(size))}) {}

  ReduceArguments& Of(int thread) { return by_thread[static_cast<std::size_t>(thread)]; }

  std::vector<ReduceArguments> by_thread;
  std::uint64_t small_bytes = kDefaultSmallBytes;
};

// Runs the allreduce or reducescatter of a board with one rank, which only scales and copies.
Status ShmReduceSingleRank(ParallelRanges& ranges, CollectiveCall& call);

Status ShmAllreduce(StagingWindows& windows, ReduceState& state, CollectiveCall& call);
Status ShmReducescatter(StagingWindows& windows, ReduceState& state, CollectiveCall& call);
Status ShmAllgather(StagingWindows& windows, CollectiveCall& call);
Status ShmAlltoall(StagingWindows& windows, CollectiveCall& call);
Status ShmBroadcast(StagingWindows& windows, CollectiveCall& call);

// Runs an allreduce that has an InPlacePlan. If all ranks have the same nonzero digest, the plan's
// ranges are reduced in place and the other tensors through the windows. Otherwise the whole batch
// uses the windows. plan.done, equal on all ranks, is true in the first case. Blocks and fails like
// the other algorithms, and yields to urgent work between chunks.
Status ShmAllreduceInPlace(StagingWindows& windows, ReduceState& state, CollectiveCall& call);

}  // namespace hora
