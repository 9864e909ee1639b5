// The staging of a call that cannot be divided into chunks.
#pragma once

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/staged/transfers.h"

namespace hora {

// Copies all inputs to the host, runs the call on `inner`, and copies all outputs back. If the pool
// has no room for the call, it runs in pageable memory, and only its copies pass through pinned
// chunks. Blocks and fails as StagedBackend describes.
Status StageWholeCall(CollectiveCall& call, CollectiveBackend& inner, StagingTransfers& transfers,
                      const StagingOptions& options);

}  // namespace hora
