#include "hora/engine/thread_count.h"

#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <limits>
#include <sstream>

#include "hora/base/cgroup.h"
#include "hora/base/wait.h"

namespace hora {

int CpuBudget::OwnCores() const {
  return quota ? static_cast<int>(std::min<double>(cores, *quota / local_ranks)) : cores;
}

int OmpThreadLimit() {
  const char* const value = std::getenv("OMP_NUM_THREADS");
  int threads = 0;  // the first entry of a list such as "4,2"
  if (value != nullptr) std::istringstream(value) >> threads;
  return threads > 0 ? threads : std::numeric_limits<int>::max();
}

int NetworkThreadCount(const DataPlaneConfig& config, const CpuBudget& budget) {
  if (config.threads > 0) return config.threads;
  return std::max(std::min({budget.OwnCores(), config.max_threads, kMaxDefaultThreads}), 1);
}

int ThreadCount(const DataPlaneConfig& config, const CpuBudget& budget) {
  const int threads = NetworkThreadCount(config, budget);
  return config.threads > 0 ? threads : std::min(threads, config.omp_threads);
}

std::size_t WindowBytesForThreads(const DataPlaneConfig& config, int local_ranks) {
  const int online = static_cast<int>(sysconf(_SC_NPROCESSORS_ONLN));
  const int threads = ThreadCount(config, {.cores = std::min(UsableCores(), online / local_ranks),
                                           .local_ranks = local_ranks,
                                           .quota = CpuQuota()});
  const auto scale = static_cast<std::size_t>(std::min(threads, kMaxDefaultThreads));
  return std::min<std::size_t>(config.window_bytes * scale, env::kWindowBytes.high);
}

}  // namespace hora
