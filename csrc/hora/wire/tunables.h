// Settings that must be the same on all ranks.
#pragma once

#include <cstdint>

namespace hora {

// Settings that may change while the job runs. The root sends new values with an agreement, so all
// ranks switch at the same operation.
struct Tuning {
  std::uint64_t fusion_threshold_bytes = 0;
  std::uint64_t chunk_bytes = 0;            // bytes per step through the shared windows
  std::uint64_t small_allreduce_bytes = 0;  // up to this size, every rank reduces all data
  std::uint64_t urgent_bytes = 0;           // up to this size, an operation preempts larger ones

  friend bool operator==(const Tuning&, const Tuning&) = default;
};

// Rank 0 sends these values to all ranks during rendezvous.
struct Tunables {
  Tuning tuning;  // initial values
  std::uint64_t window_bytes = 0;
  std::uint32_t cache_capacity = 0;
  std::int32_t tree_fan_out = 0;
  // 1: an average divides by all ranks of the set; 0: by those that have not joined.
  std::uint32_t join_divides_by_size = 0;
  std::uint32_t reserved = 0;

  friend bool operator==(const Tunables&, const Tunables&) = default;
};

}  // namespace hora
