#include "hora/engine/job_config.h"

#include <algorithm>

#include "hora/membership/bootstrap/endpoint.h"

namespace hora {

Tunables TunablesOf(const Config& config) {
  return {.tuning = {.fusion_threshold_bytes = config.data_plane.fusion_threshold_bytes,
                     .chunk_bytes =
                         std::min(config.data_plane.chunk_bytes, config.data_plane.window_bytes),
                     .small_allreduce_bytes = config.data_plane.small_allreduce_bytes,
                     .urgent_bytes = config.data_plane.urgent_bytes},
          .window_bytes = config.data_plane.window_bytes,
          .cache_capacity = config.cache_capacity,
          .tree_fan_out = config.tree_fan_out,
          .join_divides_by_size = config.join_divides_by_size ? 1u : 0u};
}

std::optional<SecurityMode> DataSecurityMode(const Config& config) {
  const std::string& mode = config.network.data_plane;
  if (mode.empty()) return std::nullopt;
  return mode == "tls" ? SecurityMode::kTls : SecurityMode::kChecksum;
}

JobGroupOptions JobGroupOptionsOf(const Topology& topology, const Config& config,
                                  const std::string& store) {
  return {.rank = topology.rank,
          .size = topology.size,
          .local_rank = topology.local_rank,
          .local_size = topology.local_size,
          .store = store,
          .security = {.control = bootstrap::ControlSecurityMode(config),
                       .data = DataSecurityMode(config)},
          .omits_zeros = config.network.omits_zeros,
          .backend = config.network.backend,
          .tunables = TunablesOf(config),
          .timeouts = {.start = config.start_timeout, .heartbeat = config.network.heartbeat}};
}

}  // namespace hora
