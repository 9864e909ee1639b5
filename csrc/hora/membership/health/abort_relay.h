// Aborts a group when one of its hosts fails, and forwards aborts between its hosts.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/mutex.h"
#include "hora/net/transport/transport.h"
#include "hora/shm/board.h"

namespace hora {

// Links the first rank of each host to its neighbors in the tree of hosts. If the transport fails a
// neighbor, aborts the board with a kPeerFailed error that names the neighbor. An abort of one
// board reaches all hosts with its original cause.
//
// Works in the transport's callbacks, so it needs neither the GIL nor a thread of the group.
// Thread-safe; never blocks.
class AbortRelay {
 public:
  struct Neighbor {
    int peer = -1;     // the rank in the transport
    int name = -1;     // the global rank
    std::string host;  // for error messages
  };

  // `on_abort` is called after this object has aborted the board, and must not block.
  AbortRelay(Transport& transport, std::uint64_t context, std::vector<Neighbor> neighbors,
             std::shared_ptr<Board> board, std::function<void()> on_abort);

  // Connects to the neighbors and starts the heartbeats. Aborts are received before that too.
  void Watch();
  // Sends the board's abort status to the neighbors, unless that has been done. On return, the
  // transport has the messages, so closing it delivers them.
  void BroadcastAbort();

 private:
  void OnWake();
  void FailNeighbor(int peer, const std::string& symptom);
  void AbortBoard(int origin, const Status& cause);

  const std::vector<Neighbor> neighbors_;
  const std::shared_ptr<Board> board_;
  const std::function<void()> on_abort_;
  std::atomic<bool> has_begun_sending_{false};
  std::atomic<bool> has_sent_{false};
  Mutex message_mutex_;
  std::vector<std::byte> message_;  // written once, under message_mutex_
  // The callbacks use this pointer, because they may run until the owner's destructor returns.
  Endpoint* endpoint_ = nullptr;
  std::unique_ptr<Endpoint> owner_;
};

}  // namespace hora
