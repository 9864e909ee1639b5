// Zero-copy allreduce: each rank reduces its slice directly in the symmetric memory of all ranks.
#pragma once

#include "hora/collectives/shm/algorithms.h"

namespace hora {

// Runs an allreduce that has an InPlacePlan. If all ranks have the same nonzero digest, the plan's
// ranges are reduced in place and the other tensors through the windows. Otherwise the whole batch
// uses the windows. plan.done reports which, and is equal on all ranks. Blocks and fails like the
// other algorithms, and yields to urgent work between chunks.
Status ShmAllreduceInPlace(StagingWindows& windows, ReduceState& state, CollectiveCall& call);

}  // namespace hora
