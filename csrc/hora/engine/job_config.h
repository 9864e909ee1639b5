// Derives job-wide options from one rank's Config.
#pragma once

#include <optional>
#include <string>

#include "hora/base/config.h"
#include "hora/engine/topology.h"
#include "hora/membership/job_group.h"
#include "hora/net/secure/channel.h"
#include "hora/wire/tunables.h"

namespace hora {

// Returns this rank's tunables. The rendezvous sends those of rank 0 to all ranks.
Tunables TunablesOf(const Config& config);

// Returns the options for forming a multi-host job. `store` is the rendezvous endpoint ("ip:port").
JobGroupOptions JobGroupOptionsOf(const Topology& topology, const Config& config,
                                  const std::string& store);
// Returns the security mode of data-plane connections, or nullopt if none is configured.
std::optional<SecurityMode> DataSecurityMode(const Config& config);

}  // namespace hora
