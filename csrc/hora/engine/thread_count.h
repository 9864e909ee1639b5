// The numbers of threads for a rank's large transfers, copies and reductions.
#pragma once

#include <cstddef>
#include <optional>

#include "hora/base/config.h"

namespace hora {

// The default limit. More threads would be bound by the bandwidth of the memory or the network.
inline constexpr int kMaxDefaultThreads = 16;

// The CPU resources of one rank.
struct CpuBudget {
  int cores = 1;                // in the rank's affinity mask, divided by the ranks that share them
  int local_ranks = 1;          // the ranks that share the quota
  std::optional<double> quota;  // the cgroup's limit, in cores

  int OwnCores() const;  // `cores`, limited by the rank's share of the quota
};

// Returns the program's own limit, OMP_NUM_THREADS, or the largest int if that is unset or invalid.
int OmpThreadLimit();

// Returns the threads for transfers between hosts: HORA_THREADS if it is set, and otherwise the
// cores of the budget, limited by the rank's share of the quota, config.max_threads and
// kMaxDefaultThreads. The result is at least 1.
int NetworkThreadCount(const DataPlaneConfig& config, const CpuBudget& budget);

// Returns the threads for copies and reductions within a host. The default is also limited by
// config.omp_threads.
int ThreadCount(const DataPlaneConfig& config, const CpuBudget& budget);

// Returns the size of a window: config.window_bytes for each thread, so that a step has enough work
// for all threads. The board is sized before the ranks know each other's affinity masks, so this
// function assumes that they divide the host evenly.
std::size_t WindowBytesForThreads(const DataPlaneConfig& config, int local_ranks);

}  // namespace hora
