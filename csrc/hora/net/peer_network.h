// Opens authenticated channels between this rank and the ranks of other hosts.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"

namespace hora {

struct PeerNetworkOptions {
  int rank = 0;
  SocketAddress bind;  // the chosen interface; port 0
  JobCredentials credentials;
  SecurityMode control = SecurityMode::kTls;  // or kMac
  SecurityMode data = SecurityMode::kTls;     // or kChecksum
};

// Owns the listener and the network thread, which accepts connections, runs handshakes and watches
// descriptors. That thread never takes a lock that is held across a wait. Thread-safe.
class PeerNetwork {
 public:
  static Result<std::unique_ptr<PeerNetwork>> Open(PeerNetworkOptions options);
  ~PeerNetwork();

  int rank() const;
  const SocketAddress& address() const;  // the listener's address

  // Sets the ranks' addresses. Connections from other generations are rejected. Call once.
  void Begin(std::uint64_t generation, std::vector<SocketAddress> addresses);

  // Returns a channel to `peer`, which must make the matching call; the higher rank dials. Errors
  // name the peer, its address and the reason.
  Result<Channel> Connect(int peer, const ChannelId& channel_id, TimePoint deadline);

  // Makes a waiting Connect call `check` about once a second, on the caller's thread, and fail if
  // `check` fails. Null removes the check. Must not be called concurrently with Connect.
  void SetAbortCheck(std::function<Status()> check);

  // Calls `ready` on the network thread when `fd` is readable, until Unwatch returns. After each
  // call the watch is disabled until Rearm. `ready` must not block or call Unwatch.
  void Watch(int fd, std::function<void()> ready);
  void Rearm(int fd);
  void Unwatch(int fd);
  // Calls `tick` on the network thread about every `period`, until Tick(period, nullptr) returns or
  // the network is destroyed. `tick` must not block or call Tick.
  void Tick(Duration period, std::function<void()> tick);

  // Closes the descriptors that a forked child shares with its parent. Async-signal-safe.
  void CloseInForkedChild() noexcept;

 private:
  class Loop;
  explicit PeerNetwork(std::unique_ptr<Loop> loop);
  std::unique_ptr<Loop> loop_;
};

}  // namespace hora
