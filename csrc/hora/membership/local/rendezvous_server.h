// The server side of the local rendezvous, run by rank 0.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/local/host_group.h"
#include "hora/membership/local/rendezvous_message.h"

namespace hora {

// Owns the accepted connections and the board until the group is complete. Call Form once, on one
// thread. Connections that have not yet sent the key are limited in number, and can
// neither fail nor delay the group. An authenticated peer with a different size or version, or with
// a duplicate rank, fails the group at once on all ranks, since waiting cannot fix that. The group
// also fails if an error reporter (a peer that has the key but no rank) sends an error.
class RendezvousServer {
 public:
  RendezvousServer(const HostGroupOptions& options, std::uint64_t generation);

  Result<HostGroup> Form(TimePoint deadline);

 private:
  enum class Stage : std::uint8_t { kUnauthenticated, kErrorReporter, kWelcomed, kReady, kClosed };
  struct Connection {
    UniqueFd fd;
    PeerIdentity identity;
    TimePoint hello_deadline;
    Stage stage = Stage::kUnauthenticated;
    int rank = -1;
    MessageReader reader;
    Hello hello;
    LocalRendezvousMessage message;

    int pid() const { return identity.pid; }
    bool is_member() const { return stage == Stage::kWelcomed || stage == Stage::kReady; }
  };

  Status Serve(TimePoint deadline);  // until all ranks are ready
  bool Wait(TimePoint deadline);     // returns true if the listener is readable
  bool HasCapacity() const;
  Status Accept();
  Status Advance(Connection& connection);
  Status HandleHello(Connection& connection);
  Status CheckAdmission(const Connection& connection) const;
  Status CheckUnclaimed(const Connection& connection);
  void SendWelcome(Connection& connection);
  void FailAll(const Status& cause);
  bool AllRanksReady() const;
  Status TimeoutError() const;
  HostGroup Complete();

  const HostGroupOptions& options_;
  const std::uint64_t generation_;
  std::shared_ptr<Board> board_;
  std::vector<Connection> connections_;
  int rejected_ = 0;             // connections without the key
  std::string last_disconnect_;  // describes the last rank that left before the group was complete
};

}  // namespace hora
