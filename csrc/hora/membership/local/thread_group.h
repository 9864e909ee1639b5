// A host group whose ranks are threads of one process.
#pragma once

#include <vector>

#include "hora/membership/local/host_group.h"

namespace hora {

// Returns one group per rank. The groups share one Board object and have no peer sockets, because
// threads cannot die separately. Throws InvariantError if the board cannot be created.
std::vector<HostGroup> MakeThreadGroup(int size, const Tunables& tunables);

}  // namespace hora
