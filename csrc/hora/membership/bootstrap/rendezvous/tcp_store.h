// The bootstrap store at MASTER_ADDR:MASTER_PORT, for torchrun and for ranks started by hand.
#pragma once

#include <memory>
#include <string>

#include "hora/base/clock.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"
#include "hora/membership/bootstrap/rendezvous/monitor.h"

namespace hora::bootstrap {

// Returns the store without connecting to it. Fails if a variable is invalid.
//
// Rank 0 serves the port until all ranks have arrived, unless torchrun or this process already
// serves it. The waits fail with kPeerFailed after `timeout`; a CancellationScope ends them.
Result<std::shared_ptr<BootstrapStore>> OpenTcpStore(const Environment& environment,
                                                     Duration timeout);

// Asks a TCPStore over a new connection. Each rank but rank 0 has appended " RANK" to `key`. An
// empty `key` means that rank 0 has not arrived.
MissingRanks FindMissingAtTcpStore(const std::string& host, int port, const std::string& key,
                                   int size);

}  // namespace hora::bootstrap
