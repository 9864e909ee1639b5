// Two ranks as threads of one process that simulate two hosts.
#pragma once

#include <functional>
#include <memory>

#include "hora/shm/board.h"
#include "support/loopback_transports.h"

namespace hora {

// One of the two ranks, with its own board and transport.
struct RankOfTwo {
  int rank = 0;
  std::shared_ptr<Board> board;
  std::shared_ptr<TcpTransport> transport;

  Doorbell& bell() const { return board->flags(0).doorbell; }
  EndpointOptions WakingEndpoint() const {
    return {.context = 1, .wake = [board = board] { board->flags(0).doorbell.Wake(); }};
  }
};

inline void OnTwoHosts(const std::function<void(RankOfTwo&)>& body) {
  auto transports = LoopbackTransports(2);
  OnThreads(2, [&](int rank) {
    RankOfTwo self{rank, Board::Create({.size = 1, .window_bytes = 4096}).value(),
                   std::move(transports[static_cast<std::size_t>(rank)])};
    body(self);
  });
}

}  // namespace hora
