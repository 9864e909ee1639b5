// A group with one thread and one NetworkBackend per rank, connected over loopback.
#pragma once

#include <functional>
#include <memory>
#include <utility>
#include <vector>

#include "collectives/backend_conformance.h"
#include "hora/collectives/network/network_backend.h"
#include "net/connection.h"
#include "support/loopback_transports.h"

namespace hora {

// Returns the options of each rank of a new group.
inline std::vector<EndpointWaiterOptions> ConnectRanks(int size, SecurityMode security_mode,
                                                       int threads = 1) {
  std::vector<EndpointWaiterOptions> ranks;
  for (auto& transport :
       LoopbackTransports(size, security_mode, kLongTimeout, /*omits_zeros=*/true, threads)) {
    ranks.push_back({.transport = std::move(transport),
                     .rank = static_cast<int>(ranks.size()),
                     .wait = WaitPolicy::For(size, UsableCores()),
                     .timeout = std::chrono::seconds(60)});
  }
  return ranks;
}

inline HostLayout SingleRankHosts(int hosts) {
  return HostLayout(std::vector<int>(static_cast<std::size_t>(hosts), 1));
}

inline void CloseTransport(const EndpointWaiterOptions& rank) {
  static_cast<TcpTransport&>(*rank.transport).Close(Duration::zero());
}

class TcpRanks final : public BackendGroup {
 public:
  using Adjust = std::function<void(EndpointWaiterOptions& options)>;

  explicit TcpRanks(const HostLayout& layout, SecurityMode security_mode = SecurityMode::kChecksum,
                    const Adjust& adjust = {}, int threads = 1)
      : options_(ConnectRanks(layout.size(), security_mode, threads)) {
    for (EndpointWaiterOptions& options : options_) {
      if (adjust) adjust(options);
      backends_.push_back(std::make_unique<NetworkBackend>(layout, options));
    }
  }
  explicit TcpRanks(int size, SecurityMode security_mode = SecurityMode::kChecksum,
                    const Adjust& adjust = {}, int threads = 1)
      : TcpRanks(SingleRankHosts(size), security_mode, adjust, threads) {}

  int size() const override { return static_cast<int>(backends_.size()); }
  NetworkBackend& backend(int rank) override { return *backends_[static_cast<std::size_t>(rank)]; }

  // Simulates the exit of the rank's process.
  void CloseSocketsOf(int rank) const { CloseTransport(options_[static_cast<std::size_t>(rank)]); }

 private:
  std::vector<EndpointWaiterOptions> options_;
  std::vector<std::unique_ptr<NetworkBackend>> backends_;
};

}  // namespace hora
