// The engine's configuration, read once from HORA_* environment variables. env_table.h has the
// defaults and valid values, and docs/variables.md describes each variable.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/env_table.h"
#include "hora/base/logging.h"
#include "hora/base/result.h"
#include "hora/base/shared_timeout.h"

namespace hora {

// An infinite timeout: longer than any job, but short enough that sums do not overflow.
inline constexpr Duration kNever = std::chrono::hours(24 * 365 * 10);

struct AutotuneConfig {
  bool enabled = env::kAutotune.default_value != 0;
  std::string log;  // file that rank 0 appends to; empty: no log
  int warmup_samples = env::kAutotuneWarmupSamples.default_value;
  int steps_per_sample = env::kAutotuneStepsPerSample.default_value;
  int max_samples = env::kAutotuneMaxSamples.default_value;
};

struct DataPlaneConfig {
  std::size_t fusion_threshold_bytes = env::kFusionThresholdBytes.default_value;
  std::size_t window_bytes = env::kWindowBytes.default_value;
  std::size_t chunk_bytes = env::kChunkBytes.default_value;  // 0: chosen by the number of ranks
  std::size_t small_allreduce_bytes = env::kSmallAllreduceBytes.default_value;
  std::size_t urgent_bytes = env::kUrgentBytes.default_value;
  std::size_t result_memory_bytes = env::kResultMemoryBytes.default_value;
  int threads = env::kThreads.default_value;  // 0: chosen by ThreadCount
  // These limit that choice. Set by the caller, not by the environment.
  int max_threads = std::numeric_limits<int>::max();
  int omp_threads = std::numeric_limits<int>::max();  // does not limit the network's threads
};

struct NetworkConfig {
  // Used between hosts. Ranks on one host use shared memory, unless the name starts with "flat-".
  std::string backend = env::kBackend.default_value;
  std::string control_plane = env::kControlPlane.default_value;
  // Empty: "auth" if all traffic stays on the loopback interface, otherwise "tls".
  std::string data_plane = env::kDataPlane.default_value;
  bool omits_zeros = env::kOmitZeros.default_value != 0;
  std::string plugin_directory;  // holds hora_gloo.so and the other plugins
  // A silent host fails after this time. The default of the variable applies only to elastic jobs.
  Duration heartbeat = Duration::max();

  bool flat() const { return backend.starts_with("flat-"); }
  std::string library() const { return flat() ? backend.substr(5) : backend; }
};

struct DeviceConfig {
  // See SelectGpuBackend. Must be the same on all ranks. Empty: the network decides.
  std::string backend = env::kGpuBackend.default_value;
  std::string nccl_library;  // empty: PyTorch's NCCL, or the system's
  std::size_t pinned_bytes = env::kPinnedMemoryBytes.default_value;  // cached for staging
  bool nccl_single_rank = env::kNcclSingleRank.default_value != 0;   // call NCCL even for one rank
  bool is_deterministic = env::kGpuDeterministic.default_value != 0;
  bool registers_buffers = env::kNcclRegisterBuffers.default_value != 0;
  bool requires_tls = false;  // HORA_DATA_PLANE=tls is set, so NCCL must not connect hosts
};

// Set by the caller, not by the environment, for an engine that serves a torch.distributed group.
struct GroupConfig {
  std::vector<int> global_ranks;  // for errors and logs; empty if equal to the group ranks
  bool is_torch_group = false;    // a group of torch.distributed, which has its own stall timeout
  std::string timeout_advice{};   // how to wait longer, if not by HORA_STALL_ABORT_SECONDS
};

struct Config {
  Duration stall_warning = env::kStallWarningSeconds.default_value();   // may be kNever
  SharedTimeout stall_abort = env::kStallAbortSeconds.default_value();  // may be kNever
  Duration start_timeout = env::kStartTimeoutSeconds.default_value();
  bool join_divides_by_size = env::kJoinDividesBySize.default_value != 0;
  std::uint32_t cache_capacity = env::kCacheCapacity.default_value;  // response cache entries
  int tree_fan_out = env::kTreeFanOut.default_value;
  LogLevel log_level = *ParseLogLevel(env::kLogLevel.default_value);
  DataPlaneConfig data_plane;
  NetworkConfig network;
  DeviceConfig device;
  AutotuneConfig autotune;
  GroupConfig group;

  using Lookup = std::function<std::optional<std::string>(const char* name)>;

  // On an invalid value, returns kInvalidArgument with the variable, value and allowed range.
  static Result<Config> From(const Lookup& lookup);
  static Result<Config> FromEnvironment();
};

}  // namespace hora
