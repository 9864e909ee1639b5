// Finds the process that listens on a local port, for error messages.
#pragma once

#include <string>

#include "hora/net/socket/address.h"

namespace hora {

// Returns "process 4711 (python3) listens there", or a command that finds the process if this user
// cannot see it. Scans /proc, so use it on error paths only.
std::string DescribePortOwner(const SocketAddress& address);

}  // namespace hora
