// Groups hosts into racks by the speed of the paths between them.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/clock.h"

namespace hora {

// A larger job needs labels, because the paths are measured one after the other.
inline constexpr int kMaxMeasuredHosts = 32;
// Noise seldom delays a transfer by this much, and the search has no time to repeat it often.
inline constexpr Duration kLongTransfer = std::chrono::milliseconds(50);

// The hosts that one host, the *pivot*, should compare, or those that it has found to be near.
struct NearHosts {
  std::uint64_t hosts = 0;  // a bit per host
  // The best values on any path so far.
  Duration round_trip = Duration::max();
  Duration transfer = Duration::max();
};

// The measurements from a pivot to another host. They return nullopt if they fail or time is up.
struct PathProbe {
  std::function<std::optional<Duration>(int host)> round_trip;
  std::function<std::optional<Duration>(int host)> transfer;  // of a fixed size
};

// Returns the candidates whose paths are not several times slower than the best path.
std::optional<NearHosts> FindNearHosts(NearHosts candidates, const PathProbe& probe);

// Returns the rack of each host. The first host without a rack becomes a pivot, for which
// `find_near` runs FindNearHosts. The result is empty unless at least two racks have several hosts.
// Returns nullopt if a measurement fails or the pivots disagree, so noise yields no wrong grouping.
std::optional<std::vector<int>> SearchRacks(
    int hosts, const std::function<std::optional<NearHosts>(int pivot, NearHosts)>& find_near);

// Returns a result of SearchRacks as a value of HORA_RACKS, in which later hosts form a further
// rack.
std::string ListOfRacks(const std::vector<int>& racks, const std::vector<std::string>& host_names);

}  // namespace hora
