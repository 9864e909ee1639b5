// The server side of the local rendezvous, run by rank 0.
#pragma once

#include <cstdint>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/membership/local/host_group.h"

namespace hora {

// Blocks until the group is complete, or until the deadline. Connections that have not yet sent the
// key are limited in number, and can neither fail nor delay the group. An authenticated peer with a
// different size or version, or with a duplicate rank, fails the group at once on all ranks, since
// waiting cannot fix that. The group also fails if an error reporter (a peer that has the key but
// no rank) sends an error.
Result<HostGroup> ServeRendezvous(const HostGroupOptions& options, std::uint64_t generation,
                                  TimePoint deadline);

}  // namespace hora
