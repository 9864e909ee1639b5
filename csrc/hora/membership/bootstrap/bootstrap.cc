#include "hora/membership/bootstrap/bootstrap.h"

#include <utility>

#include "hora/membership/bootstrap/secrets.h"

namespace hora::bootstrap {

RankTopology PlaceRank(int rank, const HostLayout& layout) {
  const int own_host = layout.host_of(rank);
  RankTopology topology{.rank = rank,
                        .size = layout.size(),
                        .local_rank = layout.local_of(rank),
                        .local_size = layout.size_of(own_host)};
  for (int host = 0; host < layout.hosts(); ++host) {
    if (layout.size_of(host) <= topology.local_rank) continue;
    ++topology.cross_size;
    if (host < own_host) ++topology.cross_rank;
  }
  return topology;
}

Bootstrap SingleRankBootstrap(std::string launcher) {
  Bootstrap bootstrap;
  bootstrap.topology = PlaceRank(0, HostLayout());
  bootstrap.endpoint.credentials.key = NewJobKey();
  bootstrap.launcher = std::move(launcher);
  return bootstrap;
}

}  // namespace hora::bootstrap
