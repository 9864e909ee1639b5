// The Transport over authenticated TCP connections.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/net/acceptor.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"
#include "hora/net/transport/link_meter.h"
#include "hora/net/transport/transport.h"

namespace hora {

// When a link gets further connections.
struct StripingThresholds {
  // From this round trip, a long burst needs the windows of several connections.
  Duration round_trip = std::chrono::milliseconds(5);
  // The arguments of each link's FastLinkDetector. A rank also starts further threads once it has
  // received `parallel_burst_bytes` without a pause.
  std::size_t parallel_burst_bytes = 1u << 20;
  int parallel_lead = 4;
  // The arguments of the StripeBudget, which limits the descriptors of a process with many peers.
  // Each further thread raises the limit.
  int budget = 24;
  std::uint64_t half_life_bytes = 512u << 20;
  // A link that lacks stripes asks for them again whenever it has sent this many bytes.
  std::size_t retry_bytes = 16u << 20;
};

struct TcpTransportOptions {
  int rank = 0;
  std::vector<SocketAddress> bind;  // one address per interface, with port 0
  JobCredentials credentials;
  SecurityMode control = SecurityMode::kTls;
  SecurityMode data = SecurityMode::kTls;
  // A peer is silent if it is watched and sends nothing, or if its host acknowledges no data.
  Duration silence_warning = std::chrono::seconds(3);
  Duration heartbeat = Duration::max();  // a peer fails after this much silence
  Duration connect_timeout = std::chrono::seconds(60);
  // How long to retry after ECONNREFUSED, which can mean a temporary firewall rule or a dead peer.
  Duration refusal_timeout = std::chrono::seconds(5);
  StripingThresholds striping{};
  std::vector<SocketAddress> also_bind{};  // for peers that cannot reach `bind`
  bool omits_zeros = true;  // whether this end packs payloads; every end unpacks them
};

// Shared memory through which the ranks of one host pass large payloads.
struct SharedOutboxes {
  int first_rank = 0;  // the ranks of the host are consecutive
  // TcpTransport::kOutboxBytes per rank, zero-initialized and aligned to 64 bytes.
  std::vector<std::span<std::byte>> by_local_rank;
  std::shared_ptr<void> owner;  // keeps the memory mapped
};

// Owns the listeners, the connections and one thread, which connects, sends heartbeats, and moves
// data while no caller polls. On a fast network, further threads share the connections.
// Thread-safe. Only Close and the destructor wait for peers. A connection that ends or stalls is
// replaced without loss. A peer that fails stays failed, but the messages that arrived from it
// before can still be received.
class TcpTransport : public Transport {
 public:
  static constexpr std::size_t kOutboxBytes = (4u << 20) + 4096;

  // The destructor of the transport calls Close with a short timeout.
  static Result<std::shared_ptr<TcpTransport>> Listen(const TcpTransportOptions& options);

  // Returns the addresses of the listeners; `bind` comes first.
  virtual const std::vector<SocketAddress>& addresses() const = 0;

  // Returns the listeners, at which the caller may accept its own connections until Begin. A peer
  // whose connection is dropped then dials again.
  virtual Acceptor& AcceptorBeforeBegin() = 0;

  // Sets the addresses of all ranks. Call once, with a nonzero generation, before any message.
  // Connections from other generations are rejected. The host names are for warnings. A
  // connection that an interface cannot carry goes to the first of the alternatives that answers.
  virtual void Begin(std::uint64_t generation,
                     std::vector<std::vector<SocketAddress>> addresses_by_rank,
                     std::vector<std::string> hosts_by_rank = {},
                     std::vector<std::vector<SocketAddress>> alternatives_by_rank = {}) = 0;
  // Call once the job has started. Without a heartbeat timeout, a dial that reaches the connect
  // timeout then logs a warning and continues, so that each operation waits for its own timeout.
  virtual void EndStartup() = 0;
  // Lets up to `count` threads transfer at the same time, including the one that polls. Call once.
  virtual void UseThreads(int count) = 0;
  // Call on all ranks of the host before any of them sends a message to another.
  virtual void UseSharedMemory(SharedOutboxes outboxes) = 0;

  // The kernel resets the connections of a killed process that have unread data, which looks like a
  // fault of the network until the refusal timeout. This opens a connection that stays empty and
  // therefore ends normally, so that each of the two ranks detects the other's exit at once.
  virtual void OpenSentinel(int peer) = 0;

  // Returns what has arrived from each peer that has sent data.
  virtual std::vector<LinkTotals> Received() = 0;
  // Returns the shortest round trip of the control connection to `peer`; zero if there is none.
  virtual Duration RoundTripTo(int peer) = 0;

  // Delivers the messages that have been sent, and waits until the peers have read them, for at
  // most `timeout`. Pending and later operations then fail with kShutDown, here and at the peers.
  // Waits up to `linger` longer while data has not reached the host of its peer, as in an outage.
  virtual void Close(Duration timeout, Duration linger = {}) = 0;
  // Closes the descriptors that a forked child shares with its parent. Async-signal-safe. The child
  // must neither use nor destroy the transport.
  virtual void CloseInForkedChild() noexcept = 0;

 private:
  class Loop;
  class TcpEndpoint;
};

}  // namespace hora
