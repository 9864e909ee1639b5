// The settings of host staging.
#pragma once

#include <cstddef>
#include <functional>

#include "hora/base/clock.h"
#include "hora/base/int_math.h"
#include "hora/collectives/preemption.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Below kHalvedAllreduceBytes, so that two hosts exchange their operands, which pack better than
// sums.
inline constexpr std::size_t kStagedChunkBytes = 2 * kMiB - 64;

struct StagingOptions {
  int rank = 0;                                  // rank in the inner backend
  RankMap global_ranks;                          // for errors
  std::size_t chunk_bytes = kStagedChunkBytes;   // a codec may use more; equal on all ranks
  Duration timeout = std::chrono::seconds(300);  // for copying one chunk
  std::function<Status()> abort_reason;          // non-OK once the group is aborted; may be empty
  PreemptionHooks preemption;                    // may be empty
};

}  // namespace hora
