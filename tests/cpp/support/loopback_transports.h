// The transports of several ranks in one process, connected over the loopback interface.
#pragma once

#include <memory>
#include <vector>

#include "hora/net/transport/tcp_transport.h"
#include "support/loopback.h"

namespace hora {

// With several `threads`, the transports use them from the first burst, however slow the machine
// is.
inline std::vector<std::shared_ptr<TcpTransport>> LoopbackTransports(
    int size, SecurityMode data = SecurityMode::kChecksum,
    Duration heartbeat = std::chrono::seconds(60), bool omits_zeros = true, int threads = 1) {
  std::vector<std::shared_ptr<TcpTransport>> transports;
  std::vector<std::vector<SocketAddress>> addresses;
  for (int rank = 0; rank < size; ++rank) {
    transports.push_back(TcpTransport::Listen({.rank = rank,
                                               .bind = {Loopback()},
                                               .credentials = SampleCredentials(),
                                               .control = SecurityMode::kTls,
                                               .data = data,
                                               .heartbeat = heartbeat,
                                               .striping = {.parallel_lead = 0},
                                               .omits_zeros = omits_zeros})
                             .value());
    transports.back()->UseThreads(threads);
    addresses.push_back(transports.back()->addresses());
  }
  for (const auto& each : transports) each->Begin(1, addresses);
  return transports;
}

}  // namespace hora
