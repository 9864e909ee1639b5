// Two ranks as threads of one process that simulate two hosts.
#pragma once

#include <functional>
#include <memory>
#include <stdexcept>
#include <vector>

#include "hora/net/peer_network.h"
#include "hora/shm/board.h"
#include "support/loopback.h"

namespace hora {

// One of the two ranks, with its own board and network.
struct RankOfTwo {
  int rank = 0;
  std::shared_ptr<Board> board;
  std::shared_ptr<PeerNetwork> network;

  Channel Connect(ChannelId::Kind kind) const {
    auto channel = network->Connect(1 - rank, {.kind = kind}, In(std::chrono::seconds(20)));
    if (!channel) throw std::runtime_error(channel.error().ToString());
    return std::move(*channel);
  }
};

inline void OnTwoHosts(const std::function<void(RankOfTwo&)>& body) {
  std::vector<RankOfTwo> ranks;
  std::vector<SocketAddress> addresses;
  for (int rank = 0; rank < 2; ++rank) {
    const PeerNetworkOptions options{.rank = rank,
                                     .bind = Loopback(),
                                     .credentials = SampleCredentials(),
                                     .control = SecurityMode::kMac,
                                     .data = SecurityMode::kChecksum};
    ranks.push_back({rank, Board::Create({.size = 1, .window_bytes = 4096}).value(),
                     PeerNetwork::Open(options).value()});
    addresses.push_back(ranks.back().network->address());
  }
  for (const RankOfTwo& each : ranks) each.network->Begin(1, addresses);
  OnThreads(2, [&](int rank) {
    RankOfTwo self = std::move(ranks[static_cast<std::size_t>(rank)]);
    body(self);
  });
}

}  // namespace hora
