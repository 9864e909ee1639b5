// Precondition checks shared by the collective backends.
#pragma once

#include "hora/collectives/collective_backend.h"

namespace hora {

// Throws InvariantError unless the streams of rank `self` in a group of `size` ranks have the sizes
// that `call` declares. A mismatch would cause an out-of-bounds write in an algorithm.
void CheckCall(const CollectiveCall& call, int self, int size);

// Returns whether the operation is on host memory and, for a reduction, has a CPU kernel.
bool SupportedOnCpu(const OpParams& params);

}  // namespace hora
