// Gives the NCCL operations of overlapping groups one order on all ranks.
#pragma once

#include <cstdint>
#include <string>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/preemption.h"
#include "hora/cuda/launch_lock.h"
#include "hora/tensor/rank_map.h"

namespace hora {

struct LaunchGroup {
  int rank = 0;  // group rank
  int size = 1;
  RankMap global_ranks;
  std::string name;            // the group's name in messages
  std::uint64_t priority = 0;  // equal on all ranks of the group, and different between groups
  Duration timeout{};
  PreemptionHooks preemption;  // optional
};

// Returns once every rank of the group holds the launch lock of its GPU. Two groups with a common
// rank therefore never launch at the same time, and all ranks see them in the same order.
//
// Collective over `host`, a backend for host memory. An error is fatal to the group and leaves the
// lock released. After group.timeout it is kStalled, and names a rank whose lock is unavailable.
// Logs the same as a warning after 10 s, because the timeout may be disabled.
Status AcquireOnAllRanks(LaunchLock& lock, DeviceRuntime& runtime, CollectiveBackend& host,
                         const LaunchGroup& group);

}  // namespace hora
