#include "hora/membership/bootstrap/bootstrap.h"

#include <algorithm>
#include <cstddef>
#include <map>
#include <utility>

#include "hora/membership/bootstrap/secrets.h"

namespace hora::bootstrap {

std::vector<int> HostsOfRanks(const std::vector<int>& sizes, const std::vector<int>& hosts) {
  std::vector<int> of_ranks;
  for (std::size_t run = 0; run < sizes.size(); ++run) {
    of_ranks.insert(of_ranks.end(), static_cast<std::size_t>(sizes[run]),
                    run < hosts.size() ? hosts[run] : static_cast<int>(run));
  }
  return of_ranks;
}

RankTopology PlaceRank(int rank, const std::vector<int>& hosts) {
  const int own_host = hosts[static_cast<std::size_t>(rank)];
  std::map<int, int> sizes;
  for (const int host : hosts) ++sizes[host];
  RankTopology topology{
      .rank = rank,
      .size = static_cast<int>(hosts.size()),
      .local_rank = static_cast<int>(std::count(hosts.begin(), hosts.begin() + rank, own_host)),
      .local_size = sizes[own_host]};
  for (const auto& [host, size] : sizes) {
    if (size <= topology.local_rank) continue;
    ++topology.cross_size;
    if (host < own_host) ++topology.cross_rank;
  }
  return topology;
}

Bootstrap SingleRankBootstrap(std::string launcher) {
  Bootstrap bootstrap;
  bootstrap.topology = PlaceRank(0, {0});
  bootstrap.endpoint.credentials.key = NewJobKey();
  bootstrap.launcher = std::move(launcher);
  return bootstrap;
}

}  // namespace hora::bootstrap
