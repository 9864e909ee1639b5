// The data-plane interface: a backend transfers and reduces the bytes of a negotiated batch.
#pragma once

#include <cstdint>
#include <numeric>
#include <string_view>
#include <vector>

#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/collectives/in_place_plan.h"
#include "hora/cuda/device_runtime.h"
#include "hora/tensor/byte_stream.h"
#include "hora/wire/request.h"
#include "hora/wire/tunables.h"

namespace hora {

// One fused batch. `params` (its shape is ignored) and `bytes_per_rank` are equal on all ranks; the
// streams are this rank's own memory. Sizes are 64-bit everywhere.
struct CollectiveCall {
  OpParams params;
  int size = 1;  // number of participating ranks
  // allgather: bytes that each rank contributes. reducescatter: bytes that each rank receives.
  // alltoall: bytes that rank s sends to rank d, at index s · size + d. Otherwise one entry.
  std::vector<std::uint64_t> bytes_per_rank;
  // reducescatter and alltoall: one stream per destination rank. Otherwise one stream, which a
  // broadcast reads only on the root.
  std::vector<ByteStream> inputs;
  // allgather and alltoall: one stream per source rank. Otherwise one stream. For allreduce and
  // broadcast, the output may alias the input (in place); no other overlap is allowed.
  std::vector<ByteStream> outputs;
  // allreduce: ranks that take part and receive the result, but contribute no operand. Their inputs
  // are ignored and may be omitted.
  RankSet absent;
  int divisor = 1;  // for ReduceOp::kAverage
  // Whether the batch has several tensors, even if adjacent in memory. Equal on all ranks.
  bool fused = false;
  // Compressed allreduce with error feedback: one float per element, which the compressing backend
  // reads and updates. Otherwise empty.
  ByteStream residuals;
  // Adasum and compressed allreduce: size of each tensor in the batch, in order. Dot products and
  // the blocks of a codec are per tensor, so that fusion does not change them. A fused allreduce on
  // a GPU may have the sizes too, to align each tensor in the fusion buffer.
  std::vector<std::uint64_t> tensor_bytes;
  // allreduce without absent ranks: the memory that could be reduced in place, where input and
  // output alias. Set on all ranks or on none. A backend may ignore the plan.
  InPlacePlan* in_place = nullptr;
  // Device memory only: the collective runs after the work already on this stream, and before any
  // work enqueued later.
  DeviceStream stream;

  std::uint64_t total_bytes() const {
    return std::reduce(bytes_per_rank.begin(), bytes_per_rank.end());
  }
};

// Up to this size, reducing the whole batch on every rank is cheaper than a second synchronization.
inline constexpr std::size_t kDefaultSmallBytes = 4u << 10;

class CallPipeline;

class CollectiveBackend {
 public:
  virtual ~CollectiveBackend() = default;
  virtual std::string_view name() const = 0;
  virtual bool Supports(const OpParams& params) const = 0;

  // Returns whether an alltoall needs the sizes of all pairs of ranks in bytes_per_rank. If not,
  // the caller leaves that table empty, because it grows with the square of the group size.
  virtual bool NeedsAlltoallTable() const { return true; }

  // Applies `tuning` from the next call on. All ranks must pass the same values.
  virtual void Retune(const Tuning& tuning) = 0;

  // Runs one batch. All ranks must execute the same batches in the same order, from one thread at a
  // time. Blocks until this rank's part is done and its memory may be reused (for device memory: in
  // the order of call.stream). A non-OK status is fatal for the group, because the ranks are out of
  // sync; its message names the ranks that this rank waited for.
  virtual Status Execute(CollectiveCall& call) = 0;

  // Starts the batch as one chain of pipeline(), instead of executing it. Returns false if the
  // batch needs Execute, which requires an empty pipeline. The answer is the same on all ranks.
  virtual bool TryStart(const CollectiveCall& /*call*/) { return false; }
  virtual CallPipeline* pipeline() { return nullptr; }  // null if all batches need Execute
};

}  // namespace hora
