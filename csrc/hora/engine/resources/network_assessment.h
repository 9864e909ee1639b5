// Decides whether GPU tensors should leave this host through hora's transport instead of NCCL's.
// The decision record "GPU tensors use hora's transport on ordinary Ethernet" has the reasons.
#pragma once

#include <string>
#include <vector>

#include "hora/collectives/nccl/nccl_network.h"
#include "hora/net/socket/address.h"

namespace hora {

// The fastest link, per rank, on which staging is known to beat NCCL. On a faster one, staging is
// limited by its copies and its cipher, and NCCL could be faster although it sends more bytes.
inline constexpr int kMaxStagingMbitPerRank = 10'000;
// The cores that a rank keeps busy while it stages 10 Gbit/s. One of them launches the kernels, and
// the load of the others is proportional to the speed.
inline constexpr int kStagingCoresPerRankAt10Gbit = 4;

// The facts about one rank and its host.
struct HostNetwork {
  std::string backend = "tcp";                // HORA_BACKEND
  std::vector<std::string> own_interfaces{};  // those that hora's transport uses
  std::vector<std::string> interfaces{};      // all that are up and have an address
  int local_ranks = 1;                        // they share the links
  int cores = 1;                              // that this rank has for itself
  NcclHost nccl{};

  // Sets both lists of interfaces. `own` has the addresses of hora's transport.
  void FindInterfaces(const std::vector<SocketAddress>& own);
};

struct NetworkAssessment {
  bool favors_staging = false;
  bool nccl_uses_tcp = false;
  std::string reason;  // the facts behind favors_staging, as a clause for messages
};

// Reads files and loads NCCL's plugins, but measures nothing.
NetworkAssessment AssessNetwork(const HostNetwork& host);

}  // namespace hora
