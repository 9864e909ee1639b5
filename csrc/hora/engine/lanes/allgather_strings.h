// Allgather of short strings directly on a lane's backend, without negotiation.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/result.h"
#include "hora/collectives/collective_backend.h"

namespace hora {

// Returns the strings of all `size` ranks, which may contain any bytes and are truncated to
// `max_bytes` (equal on all ranks). Collective; blocks and fails like CollectiveBackend::Execute.
Result<std::vector<std::string>> AllgatherStringsOnLane(CollectiveBackend& backend, int rank,
                                                        int size, std::string_view local,
                                                        std::size_t max_bytes);

}  // namespace hora
