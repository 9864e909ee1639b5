// Collectives in a group of one rank, which only scale and copy locally.
#pragma once

#include "hora/collectives/collective_backend.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {

// Returns the element-wise reduction that `call` specifies.
ReduceSpec SpecOf(const CollectiveCall& call);
void RunSingleRank(CollectiveCall& call);

}  // namespace hora
