// The links of a TcpTransport, and the queue of their connections that can transfer.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/net/transport/peer_link.h"
#include "hora/net/transport/silence_detector.h"
#include "hora/net/transport/tcp_transport.h"

namespace hora {

// Owns the links, which it creates on first use, and the contexts. No call waits for a peer. The
// transport's lock guards the table.
class LinkTable {
 public:
  // A transfer that has begun. Its thread calls connection->Transfer() without the lock.
  struct Transfer {
    PeerLink* link = nullptr;
    FrameConnection* connection = nullptr;
    bool is_bulk = false;
  };

  LinkTable(const TcpTransportOptions& options, UniqueFd epoll);
  LinkTable(const LinkTable&) = delete;
  LinkTable& operator=(const LinkTable&) = delete;

  LinkResources& resources() { return resources_; }
  void SetAddresses(const std::vector<std::vector<SocketAddress>>& addresses_by_rank,
                    std::vector<std::string> hosts_by_rank);
  void EndStartup() { redials_ = !limits_.has_timeout(); }
  void UseThreads(int count);

  // These methods implement those of Endpoint.
  TransportContext& OpenContext(EndpointOptions options);
  std::unique_ptr<TransportContext> CloseContext(TransportContext& context);
  void Send(int peer, OutgoingMessage message);
  void Receive(TransportContext& context, int peer, const MessageTag& tag, PostedReceive receive);
  void Cancel(TransportContext& context, std::uint64_t operation);
  void Retire(TransportContext& context, std::uint64_t operation);
  void Watch(TransportContext& context, int peer);
  std::uint64_t WindowBytes() const;

  // See TcpTransport.
  std::vector<LinkTotals> Received() const;
  Duration RoundTripTo(int peer);
  void OpenSentinel(int peer) { Connect(peer, control_plane_).DialSentinel(); }

  void HandleConnections(Connector::Results results);
  // A thread that waits for the next events must set `mutes`, or a connection that another thread
  // is using would wake it again and again.
  void HandleEvents(const ConnectionKey& key, std::uint32_t epoll_events, bool mutes = false);
  // Returns whether BeginTransfer has work that epoll will not report.
  bool has_work() const { return !active_.empty() || !ready_.empty(); }
  // Begins the transfer of the next connection that has work and no thread, if there is one.
  // Until it has run the transfer, the caller may use only the const methods.
  std::optional<Transfer> BeginTransfer();
  void EndTransfer(const Transfer& transfer);
  std::size_t ready_connections() const { return ready_.size(); }
  // Returns whether one thread has proved too slow for the network.
  bool is_parallel() const { return is_parallel_; }
  // Returns how many further threads could begin a long transfer now; zero unless is_parallel().
  int CountWaitingTransfers() const;
  void PrepareLinks();  // queues the connections that have got work

  Duration HeartbeatPeriod() const;  // zero if no heartbeats are needed
  // Sends the heartbeats, replaces stalled connections, and warns about or fails silent peers.
  void Tick();

  void BeginClose() { is_closing_ = true; }
  bool is_closing() const { return is_closing_; }
  // Says goodbye to the peers whose messages have left. Returns true once all links have ended.
  bool AdvanceClose();
  bool HasUndeliveredData() const;
  void EndClose();

 private:
  struct Entry {
    std::unique_ptr<PeerLink> link;
    bool is_active = false;
    std::unique_ptr<SilenceDetector> silence;  // set together with `link`
  };
  struct PeerAddress {
    SocketAddress first;
    std::size_t interfaces = 0;
  };

  Status CheckPeer(int peer) const;
  Entry& EntryOf(int peer, Plane plane);
  PeerLink& LinkTo(int peer, Plane plane);
  PeerLink& Connect(int peer, Plane plane);
  PeerLink* SiblingOf(const PeerLink& link);  // the link to the same peer on the other plane
  void Activate(PeerLink& link);
  void Settle(PeerLink& link);
  void FailPeer(PeerLink& link, Status cause);
  bool HasResponded(PeerLink& link);
  void CheckSilence(PeerLink& link);
  std::string HostOf(int peer) const;

  const Plane control_plane_;
  const std::size_t interfaces_;
  const SilenceLimits limits_;
  LinkResources resources_;
  std::vector<PeerAddress> addresses_;
  std::vector<std::string> hosts_;  // by rank; may be empty
  std::vector<Entry> entries_;      // by peer and plane
  std::vector<PeerLink*> links_;    // those that exist
  std::vector<PeerLink*> active_;   // those that have changed since their last Prepare
  std::deque<PeerLink::Ready> ready_;
  std::size_t busy_bytes_ = 0;  // received since the queue was last empty
  bool is_parallel_ = false;
  bool redials_ = false;  // a dial that times out starts again
  bool is_closing_ = false;
};

}  // namespace hora
