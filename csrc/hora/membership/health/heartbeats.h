// Detects failed hosts with heartbeats, and propagates aborts between hosts.
#pragma once

#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/thread_annotations.h"
#include "hora/membership/health/heartbeat_message.h"
#include "hora/net/peer_network.h"
#include "hora/net/secure/channel.h"
#include "hora/shm/board.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Connects the first rank of each host to its neighbors in the tree of hosts, and sends several
// heartbeats per `timeout`. If a neighbor is silent for longer than `timeout`, or disconnects
// without a shutdown message, aborts the board with a kPeerFailed error that names the neighbor. An
// abort of one board is forwarded to all hosts with its original cause.
//
// Runs on the network thread, which never takes the GIL. BroadcastAbort and SendShutdown are
// thread-safe and do not block.
class Heartbeats {
 public:
  struct Neighbor {
    int rank = -1;     // global
    std::string host;  // for error messages
    Channel channel;
  };

  // `network` must outlive this object.
  Heartbeats(Duration timeout, std::vector<Neighbor> neighbors, std::shared_ptr<Board> board,
             PeerNetwork& network, RankMap names = {});
  ~Heartbeats();

  // Sends the board's abort status to the neighbors. Only the first call has an effect.
  void BroadcastAbort();
  // Notifies the neighbors that the coming disconnect is intentional.
  void SendShutdown();

 private:
  struct Connection;

  void OnTick();
  void Receive(Connection& connection);
  bool Handle(Connection& connection, const HeartbeatMessage& message);
  void FailNeighbor(Connection& connection, const std::string& symptom);
  void Send(Connection& connection, const HeartbeatMessage& message);  // requires mutex_

  const RankMap names_;  // global ranks, for errors
  const Duration timeout_;
  const std::shared_ptr<Board> board_;
  PeerNetwork& network_;
  std::vector<std::unique_ptr<Connection>> connections_;
  std::mutex mutex_;  // held while sending
  bool abort_sent_ HORA_GUARDED_BY(mutex_) = false;
  bool shutdown_sent_ HORA_GUARDED_BY(mutex_) = false;
};

}  // namespace hora
