// The ranks among which reports are collected.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "hora/membership/reporting/report_socket.h"
#include "hora/net/transport/transport.h"
#include "hora/shm/board.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// One rank's view of a rendezvous. All ranks are ranks of that rendezvous; `global_ranks` converts
// them to global ranks.
struct ReportingJob {
  std::uint32_t id = 0;  // equal on all ranks
  int rank = 0;
  HostLayout layout{};
  RankMap global_ranks{};
  std::vector<std::string> host_names{};   // indexed by host
  std::shared_ptr<Board> board{};          // has the pids of this host's ranks
  std::shared_ptr<Transport> transport{};  // may be null on a single host

  int host() const { return layout.host_of(rank); }
  const std::string& HostNameOf(int peer) const {
    return host_names[static_cast<std::size_t>(layout.host_of(peer))];
  }
  // These methods require a rank of this host.
  int PidOf(int peer) const { return board->presence(layout.local_of(peer)).pid.load(); }
  std::string SocketNameOf(int peer) const {
    return ReportSocketName(id, layout.size(), global_ranks.Of(peer), PidOf(peer));
  }
};

}  // namespace hora
