// Collectives in a group of one rank, which reduce to local scaling and copying.
#pragma once

#include "hora/collectives/collective_backend.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {

// Returns the element-wise reduction that `call` specifies.
ReduceSpec SpecOf(const CollectiveCall& call);
// Reduces a single operand, that is, scales or copies it.
void ReduceSingleRank(ByteStream& input, ByteStream& output, const ReduceSpec& spec);
// Executes `call` in a group of one rank.
void RunSingleRank(CollectiveCall& call);

}  // namespace hora
