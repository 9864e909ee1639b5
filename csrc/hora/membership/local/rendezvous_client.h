// The client side of the local rendezvous, used by all ranks except rank 0.
#pragma once

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/membership/local/host_group.h"

namespace hora {

// Blocks until rank 0 completes the group, reports an error or disconnects, or until the deadline.
// Sends the key only to a process of the same user.
Result<HostGroup> JoinRendezvous(const HostGroupOptions& options, TimePoint deadline);

// Called by a process that cannot join, to fail a pending rendezvous with `error` on all ranks.
// Waits for rank 0 until the deadline at most.
Status PublishErrorToHostGroup(const std::string& rendezvous, const JobKey& key,
                               const Status& error, TimePoint deadline);

}  // namespace hora
