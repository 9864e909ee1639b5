// The bootstrap store for ranks of mpirun or srun on hosts that may share no directory.
//
// Rank 0 starts a store server with a one-time secret, and broadcasts its address and that secret
// through the launcher's service. The ranks then exchange the records and the key over TLS.
#pragma once

#include <memory>
#include <string>
#include <string_view>

#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"

namespace hora::bootstrap {

// Blocks until all ranks have called it. Returns null if the launcher has no service that works.
// `job` and `rank_variable` are for the RendezvousMonitor. `timeout` also covers the store's waits.
// Not thread-safe.
Result<std::shared_ptr<BootstrapStore>> OpenPmiStore(
    const Environment& environment, std::string_view launcher, const std::string& job,
    const std::string& rank_variable, const RankTopology& topology, Duration timeout);

}  // namespace hora::bootstrap
